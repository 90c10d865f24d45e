"""`zonegw data incomplete`: finds backups and other images that are active, but empty or truncated."""

import argparse
from typing import Any

from zonegw.cli.connection import Commands, add_verb, call_gateway, format_time, show

_DESCRIPTION = """\
List active images that are empty, and backups, snapshots and shelved images that don't match their disk format.

They can result from a truncated retry of an upload that Glance or an older gateway accepted. Nothing changes in the
gateway, which must be running. Run it in each zone. A raw image that lacks its beginning is found only if its size is
impossible for its server's disk. The exit status is 1 if an image is listed, or if the command fails.
"""
# The lists of images, with their headings.
_KINDS = {
    "incomplete": "Incomplete: these can't restore a server. Back up their servers again, or upload them again:",
    "suspect": "Suspect: these are incomplete, unless the flavor's disk is 0 or the hypervisor packs raw snapshots. "
    "Back up their servers again, and boot an image before you delete it:",
    "unreadable": "Not checked, because their data can't be read now (see `zonegw status`):",
}


def add(verbs: Commands) -> None:
    text = "list active backups and other images that are empty or don't match their disk format"
    add_verb(verbs, "incomplete", text, _list, description=_DESCRIPTION)


def _list(arguments: argparse.Namespace) -> int:
    totals: dict[str, Any] = {**{kind: [] for kind in _KINDS}, "checked": 0, "elsewhere": 0}
    query: str | None = ""
    while query is not None:
        page = call_gateway(arguments, "GET", f"/data/incomplete{query}")
        totals = {name: so_far + page[name] for name, so_far in totals.items()}
        query = f"?after={page['next']}" if page["next"] else None
    lines = []
    for kind, heading in _KINDS.items():
        if totals[kind]:
            lines += [heading, *map(_line, totals[kind])]
    lines.append(
        f"images checked: {totals['checked']}; " + ", ".join(f"{kind}: {len(totals[kind])}" for kind in _KINDS)
    )
    if totals["elsewhere"]:
        lines.append(f"not checked: {totals['elsewhere']} whose data are in other zones; run this command there too")
    show(arguments, totals, *lines)
    return int(any(totals[kind] for kind in _KINDS))


def _line(row: dict[str, Any]) -> str:
    server = f" of server {row['server']!r}" if row["server"] else ""
    origin = f"project {row['owner']}, zone {row['zone']}, {format_time(row['created_us'])}"
    return f"  {row['image']} {row['name']!r}{server}, {origin}: {row['why']}"
