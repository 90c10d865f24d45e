"""`raftreg image history`: shows who created, shared, changed or deleted an image."""

from __future__ import annotations

import argparse

from raftreg.cli.connection import Commands, add_command, call_registry, format_time, print_result
from raftreg.service.printing import printable
from raftreg.state.schema import Act

_SENTENCES = {
    "created": "created with visibility {}",
    "uploaded": "data uploaded",
    "visibility": "made {}",
    "owner": "given to project {}",
    "shared": "shared with project {}",
    "member": "membership: {}",
    "unshared": "no longer shared with project {}",
    "changed": "changed: {}",
}


def add(verbs: Commands) -> None:
    parser = add_command(
        verbs,
        "history",
        "show who created, shared, changed or deleted an image",
        _history,
        description="It also works for a deleted image, for at least 400 days (limits.history_keep_s). The times show "
        "when the registry received each write. Look for a request's ID in the log of the zone's gateway.",
    )
    parser.add_argument("image", metavar="IMAGE", help="the image's number or UUID")


def _history(arguments: argparse.Namespace) -> int:
    found = call_registry(arguments, lambda client: client.image_history(arguments.image))
    lines = [f"image {found['number']} ({found['uuid'] or 'deleted'})"]
    if not found["acts"] or found["acts"][0]["act"] != "created":
        lines.append("Earlier history entries are no longer stored.")
    for act in found["acts"]:
        lines += ["", *_lines(act)]
    return print_result(arguments, found, *map(printable, lines))


def _lines(act: Act) -> list[str]:
    """Format one entry of an image's history. Each detail gets its own line, since two IDs don't fit in 80 columns."""
    lines = [f"{format_time(act['time'])}  {_SENTENCES.get(act['act'], act['act']).format(act['detail'] or '?')}"]
    values = {
        "user": act["user"],
        "project": act["project"],
        "zone": act["zone"],
        "certificate": act["certificate"],
        "request": act["request_id"],
        "more": f"{act['more']} further actions of this kind until {format_time(act['until'])}"
        if act["until"]
        else None,
    }
    return lines + [f"  {name:<12}{value}" for name, value in values.items() if value]
