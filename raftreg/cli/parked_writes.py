"""Finds the zones that have parked writes, for `raftreg status` and `raftreg zone show`.

Zones report the number with their heartbeats, and only the leader keeps these reports.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping
from typing import Any

from raftreg import errors
from raftreg.client.client import Client
from raftreg.client.endpoints import Endpoint
from raftreg.client.requests import Attempt
from raftreg.protocol import wire
from raftreg.service.human_values import counted

ParkedWrites = dict[str, int | None]
"""The number of parked writes by zone. It is None for a zone that has not reported to the present leader."""

_RESPONSE_MAX_S = 10.0
# How long a new leader gets to receive a heartbeat of each live zone.
_REPORTS_WAIT_S = 3.0
_POLL_S = 0.25
_PRINTED_MAX = 10


async def query(registry: Client, statuses: Mapping[str, Any]) -> ParkedWrites | None:
    """Ask the leader for the zones' parked writes, or return None if no leader responds.

    `statuses` has the peers' status documents by URL. Retired zones are left out, and in a large cloud also healthy
    ones.
    """
    leaders = {url: status for url, status in statuses.items() if isinstance(status, dict) and _leads(status)}
    if not leaders:
        return None
    leader = Endpoint(max(leaders, key=lambda url: leaders[url]["term"]))
    deadline = time.monotonic() + _REPORTS_WAIT_S
    while True:
        attempt = Attempt("GET", f"{wire.PREFIX}/activity", None, None, dict(registry.headers))
        try:
            activity = await registry.once(attempt, leader, _RESPONSE_MAX_S)
        except errors.RegistryError:
            return None
        zones = [zone for zone in activity["zones"] if not zone["retired"]]
        if time.monotonic() > deadline or all(zone["report"] or not zone["live"] for zone in zones):
            return {zone["zone"]: zone["report"] and zone["report"]["parked"] for zone in zones}
        await asyncio.sleep(_POLL_S)


def _leads(status: Mapping[str, Any]) -> bool:
    return bool(status["role"] == "leader")


def describe(parked: ParkedWrites) -> list[str]:
    """Return a line for each of the first zones that have parked writes."""
    lines = [
        f"zone {zone} has {counted(count, 'parked write')}: run `zonegw parked list` there"
        for zone, count in parked.items()
        if count
    ]
    if len(lines) > _PRINTED_MAX:
        lines[_PRINTED_MAX:] = [f"and {counted(len(lines) - _PRINTED_MAX, 'more zone')} with parked writes"]
    return lines
