"""Lists the unreachable zones, for commands whose output may be incomplete because of them."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import TypedDict

from raftreg.cli.connection import format_time
from raftreg.service.human_values import counted
from raftreg.state.schema import Zone

# Limits for JSON and for text, since thousands of zones may be unreachable. `raftreg zone list` shows all.
_LISTED_MAX = 100
_PRINTED_MAX = 10


class UnreachableZone(TypedDict):
    zone: str
    since: int


class UnreachableZones(TypedDict):
    """The number of unreachable zones, and a list of up to `_LISTED_MAX` of them. Retired zones don't count."""

    count: int
    zones: list[UnreachableZone]


def find_unreachable(zones: Mapping[str, Zone], first: Collection[str] = ()) -> UnreachableZones:
    """Return the unreachable zones, longest outage first. Zones named in `first` precede all others."""
    away = [zone for zone in zones.values() if not zone["live"] and "retired" not in zone]
    away.sort(key=lambda zone: (zone["zone"] not in first, zone["since"]))
    return {"count": len(away), "zones": [{"zone": row["zone"], "since": row["since"]} for row in away[:_LISTED_MAX]]}


def describe_unreachable(away: UnreachableZones) -> list[str]:
    lines = [
        f"zone {zone['zone']} has been unreachable since {format_time(zone['since'])}"
        for zone in away["zones"][:_PRINTED_MAX]
    ]
    if more := away["count"] - len(lines):
        lines.append(f"and {counted(more, 'more zone')}: see `raftreg zone list`")
    if lines:
        lines.append(
            "The registry doesn't know the later backups of an unreachable zone, and that zone's copies can't be read "
            "now."
        )
    return lines
