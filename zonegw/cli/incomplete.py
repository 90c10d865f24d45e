"""`zonegw data incomplete`: finds backups that are active, but that no server can come back from."""

import argparse
from typing import Any

from zonegw.cli.connection import Commands, add_verb, ask, moment, show

_DESCRIPTION = """\
List the active images that are empty, and the backups, snapshots and shelved images that can't be their format.

Glance and releases before 0.3.0 accepted the rest of a file when Nova repeated a failed upload. Nothing changes in the
gateway, which must be running. Run it in each zone. The exit status is 1 if an image is listed. A raw image that lacks
its beginning is found only if its size is impossible for its server's disk.
"""
_ADVICE = (
    "No server can come back from these images. Back up each server again, and then delete its incomplete images. "
    "Restore a shelved server from an earlier backup."
)


def add(verbs: Commands) -> None:
    text = "list active backups and other images that are empty or can't be their format"
    add_verb(verbs, "incomplete", text, _list, description=_DESCRIPTION)


def _list(arguments: argparse.Namespace) -> int:
    found: dict[str, Any] = {"incomplete": [], "unreadable": [], "checked": 0, "elsewhere": 0}
    query: str | None = ""
    while query is not None:
        page = ask(arguments, "GET", f"/data/incomplete{query}")
        found = {name: so_far + page[name] for name, so_far in found.items()}
        query = page["next"] and f"?after={page['next']}"
    incomplete, unreadable = found["incomplete"], found["unreadable"]
    lines = [*map(_line, incomplete), *([_ADVICE] if incomplete else []), *map(_line, unreadable)]
    lines.append(f"backups and snapshots checked: {found['checked']}; incomplete images: {len(incomplete)}")
    if unreadable:
        lines.append(f"not checked: {len(unreadable)} whose data can't be read now; see `zonegw status`")
    if found["elsewhere"]:
        lines.append(f"not checked: {found['elsewhere']} whose data are in other zones; run this command there too")
    show(arguments, found, *lines)
    return 1 if incomplete or unreadable else 0


def _line(row: dict[str, Any]) -> str:
    server = f" of server {row['server']!r}" if row["server"] else ""
    return f"{row['image']} {row['name']!r}{server}, project {row['owner']}, {moment(row['created_us'])}: {row['why']}"
