"""The zones that are away, for commands whose figures can't include what happens there."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import TypedDict

from raftreg.cli.connection import moment
from raftreg.service.typed_values import counted
from raftreg.state.schema import Zone

# Thousands of zones may be away at once. `raftreg zone list` has all.
_LISTED_MAX = 100
_PRINTED_MAX = 10


class AwayZone(TypedDict):
    zone: str
    since: int


class Away(TypedDict):
    """How many zones are away, and the first of them. A retired zone is not away."""

    count: int
    zones: list[AwayZone]


def away_of(zones: Mapping[str, Zone], first: Collection[str] = ()) -> Away:
    """Those in `first` come first, then those that have been away longest."""
    away = [zone for zone in zones.values() if not zone["live"] and "retired" not in zone]
    away.sort(key=lambda zone: (zone["zone"] not in first, zone["since"]))
    return {"count": len(away), "zones": [{"zone": one["zone"], "since": one["since"]} for one in away[:_LISTED_MAX]]}


def away_lines(away: Away) -> list[str]:
    lines = [
        f"zone {one['zone']} has been unreachable since {moment(one['since'])}" for one in away["zones"][:_PRINTED_MAX]
    ]
    if more := away["count"] - len(lines):
        lines.append(f"and {counted(more, 'more zone')}: see `raftreg zone list`")
    if lines:
        lines.append(
            "The registry doesn't know the later backups of an unreachable zone, and that zone's copies can't be read "
            "now."
        )
    return lines
