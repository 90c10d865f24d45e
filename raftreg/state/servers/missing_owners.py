"""Records the *missing owners* of a zone: the projects that can't log in there, and so can't use its copies.

A short list is part of the zone's health report. A long list arrives in pages (`raftreg.model.owner_pages`), and has a
row for each project.
"""

from __future__ import annotations

from itertools import islice
from typing import NamedTuple

from raftreg.model.owner_pages import END, POSITION_BYTES, OwnerRange, position_of
from raftreg.state.context import Context
from raftreg.state.encoding.tables import SERVERS, View
from raftreg.state.limits import OWNERS_MAX
from raftreg.state.servers import rows

_ROWS = SERVERS + b"l"
_ALL_POSITIONS = OwnerRange(first=0, end=END)


class Difference(NamedTuple):
    """The keys of the rows that a health report adds and removes. With `has_more`, further rows must be removed."""

    added: list[bytes]
    removed: list[bytes]
    has_more: bool


def prefix(zone: str) -> bytes:
    return _ROWS + zone.encode() + b"\x00"


def _position_key(zone: str, position: int) -> bytes:
    return prefix(zone) + position.to_bytes(POSITION_BYTES + 1, "big")  # END needs the further byte


def _key(zone: str, project: str) -> bytes:
    return _position_key(zone, position_of(project)) + rows.project_scope(project)


def can_log_in(view: View, zone: str, project: str | None) -> bool:
    """Return whether the project can log in to the zone, as far as the zone has reported."""
    if project in rows.health_report_of(view, zone)["owners"]:
        return False
    return project is None or view.get(_key(zone, project)) is None


def compare(view: View, zone: str, owners: list[str], covered: OwnerRange | None) -> Difference:
    """Compare the zone's rows with a page of `owners`. A report that is no page (`covered` is None) needs no rows."""
    wanted = {_key(zone, project) for project in owners} if covered else set()
    covered = covered or _ALL_POSITIONS
    stored = view.scan(_position_key(zone, covered["first"]), _position_key(zone, covered["end"]))
    outdated = list(islice((key for key, _ in stored if key not in wanted), OWNERS_MAX + 1))
    added = sorted(key for key in wanted if view.get(key) is None)
    return Difference(added, outdated[:OWNERS_MAX], len(outdated) > OWNERS_MAX)


def store(ctx: Context, zone: str, difference: Difference) -> None:
    """Add and remove the zone's rows, and schedule a re-evaluation of the servers of their projects."""
    for key in difference.added:
        ctx.put(key, b"")
    for key in difference.removed:
        ctx.delete(key)
    scope_start = len(_position_key(zone, 0))
    for key in (*difference.added, *difference.removed):
        ctx.put(rows.WORK + key[scope_start:], b"")


def has_rows(view: View, zone: str) -> bool:
    return view.first_key(prefix(zone)).startswith(prefix(zone))
