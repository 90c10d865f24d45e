"""Reports images that zones hold but a restored registry lacks. Zones send their counts with their heartbeats."""

from __future__ import annotations

import asyncio
import math
import time

from raftreg import errors
from raftreg.client.client import Client
from raftreg.state.servers.rows import NOT_COMPARED

# A zone learns of a retirement, and reports its progress, well within this time.
_PROGRESS_MAX_S = 30
# Time to wait for the count of a zone that has just compared its copies. It comes with one of the next heartbeats.
_HEARTBEATS_S = 3
_ZONES_SHOWN_MAX = 20

Counts = dict[str, int | None]
"""The number of images that the restored registry lacks, by the zone that holds them.

None means that the zone has not compared its copies with the registry since the restore.
"""


async def counts(client: Client, without: str | None = None) -> Counts | None:
    """Count, by zone, the images that zones hold and the restored registry lacks. The zone `without` is skipped.

    The counts come from the console's overview, which has at most 500 zones. Returns None if the registry was never
    restored, or the counts are unavailable.
    """
    try:
        activity = (await client.request("GET", "overview"))["activity"]
    except errors.Unavailable:
        return None
    if activity is None or activity["epoch"] == 1:
        return None
    by_zone: Counts = {}
    for zone in activity["zones"]:
        if zone["zone"] == without or zone["retired"]:
            continue
        count = (zone["report"] or {}).get("unregistered_images")
        if count or zone.get("problem") == NOT_COMPARED:
            by_zone[zone["zone"]] = count or None
    return by_zone


async def wait_for_registration(client: Client, retired: str) -> Counts:
    """Wait while the zones other than `retired` make progress in registering the images that a restore has lost.

    Returns the number of images that are still unregistered, by zone.
    """
    fewest = (math.inf, math.inf)
    deadline = 0.0
    last_pending_at = time.monotonic()
    while (by_zone := await counts(client, retired)) is not None:
        now = time.monotonic()
        zones_not_compared = list(by_zone.values()).count(None)
        images_left = sum(filter(None, by_zone.values()))
        left = (zones_not_compared, images_left)
        if left < fewest:
            fewest = left
            deadline = now + _PROGRESS_MAX_S
        if by_zone:
            last_pending_at = now
        if now >= min(deadline, last_pending_at + _HEARTBEATS_S):
            return by_zone
        await asyncio.sleep(0.5)
    return {}


def notes(by_zone: Counts) -> list[str]:
    return [
        f"Not counted: the copies in zone {zone}, which has not compared them with the restored registry yet."
        if count is None
        else f"Not counted: zone {zone} holds images that the registry has lost ({count}). `zonegw server restore` "
        "there uses them, and `zonegw status` says how to register them again."
        for zone, count in list(by_zone.items())[:_ZONES_SHOWN_MAX]
    ]
