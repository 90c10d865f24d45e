"""Finds out whether cached data could be fetched again, so that the cache evicts last what may be the only copy.

Zones are probed only when the cache is about to evict, or its disk is short of space. A zone that was never probed
counts as reachable.
"""

import asyncio
import math
import time
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from enum import Enum, auto

from zonegw.blobs.cache.cached_images import CachedImages
from zonegw.database.quarantine import skip_bad_record
from zonegw.errors import GatewayError

# The most zones that are asked for one image. A base image may have a copy in many.
_ZONES_MAX = 3
# The images that are looked up between two pauses, in a few milliseconds.
_STEP_IMAGES = 100


class Elsewhere(Enum):
    """The state of the copies that a cached file's image has in data stores."""

    REACHABLE = auto()
    # All are in unreachable zones or are marked as lost, or the catalogue lacks the image.
    IN_DOUBT = auto()
    # The image has lost the location from which the file was fetched, and has no other active one.
    NONE = auto()


class OtherCopies:
    """Tells for each cached file whether its image has a reachable copy, by the catalogue and by probes of other zones.

    `reaches(zone)` is the probe, and `zone` is this gateway's own zone. The results of a probe are reused for `keep_s`.
    """

    def __init__(
        self, images: CachedImages, zone: str, reaches: Callable[[str], Awaitable[bool]], keep_s: float
    ) -> None:
        self._images = images
        self._zone = zone
        self._reaches = reaches
        self._keep_s = keep_s
        self._unreachable: set[str] = set()
        self._probes: dict[str, asyncio.Task[None]] = {}
        self._refreshed_at = -math.inf

    def of(self, key: str) -> Elsewhere:
        """Return what is known of the other copies of the data that are cached under `key`."""
        known = self._images.by_key(key)
        if known is None:  # a file without a record is never served
            return Elsewhere.REACHABLE
        with skip_bad_record(f"cached image {known.uuid}"), suppress(GatewayError):
            if not self._unreachable.issuperset(self._holders(known.uuid)):
                return Elsewhere.REACHABLE
            if self._images.awaits_rescue(known):
                return Elsewhere.NONE
        return Elsewhere.IN_DOUBT

    def _holders(self, uuid: str) -> list[str]:
        """Return the first zones that have an active copy of the image, beginning with this zone."""
        image = self._images.find(uuid)
        active = (location for location in (image["locations"] if image else ()) if location["status"] == "active")
        zones = dict.fromkeys(location["zone"] for location in active if location["zone"])
        return sorted(zones, key=lambda zone: zone != self._zone)[:_ZONES_MAX]

    async def probe(self, uuids: Iterable[str]) -> None:
        """Probe the zones that have copies of these images, and wait for all results."""
        if probes := await self._start_probes(uuids):
            await asyncio.wait(probes.values())

    async def is_in_reachable_zone(self, uuid: str) -> bool:
        """Probe the other zones that have copies of an image, and return whether any of them responds."""
        await self.probe([uuid])
        return bool({*self._holders(uuid)} - {self._zone} - self._unreachable)

    async def refresh(self) -> None:
        """Probe the zones that have copies of the cached images, unless the last results are recent.

        A client may be waiting, so this doesn't wait for a zone that was unreachable before.
        """
        if time.monotonic() >= self._refreshed_at + self._keep_s:
            await self._start_probes(known.uuid for known in self._images.all() if known.key and not known.pinned)
            self._refreshed_at = time.monotonic()
        if awaited := [probe for zone, probe in self._probes.items() if zone not in self._unreachable]:
            await asyncio.wait(awaited)

    async def _start_probes(self, uuids: Iterable[str]) -> dict[str, asyncio.Task[None]]:
        zones = set[str]()
        for count, uuid in enumerate(uuids, 1):
            with skip_bad_record(f"cached image {uuid}"), suppress(GatewayError):
                zones.update(self._holders(uuid))
            if count % _STEP_IMAGES == 0:
                await asyncio.sleep(0)
        zones.discard(self._zone)
        for zone in zones - self._probes.keys():
            self._probes[zone] = asyncio.create_task(self._probe_zone(zone))
        return {zone: self._probes[zone] for zone in zones}

    async def _probe_zone(self, zone: str) -> None:
        try:
            is_reachable = await self._reaches(zone)
        except GatewayError:
            is_reachable = False
        finally:
            del self._probes[zone]
        if is_reachable:
            self._unreachable.discard(zone)
        else:
            self._unreachable.add(zone)

    async def close(self) -> None:
        probes = list(self._probes.values())
        for probe in probes:
            probe.cancel()
        await asyncio.gather(*probes, return_exceptions=True)
