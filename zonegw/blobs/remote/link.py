"""The link: the ways to the data of other zones, and what this process remembers of their answers."""

import logging
import time
from collections.abc import AsyncGenerator, Callable, Iterable, Sequence
from contextlib import aclosing
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Any

from zonegw.blobs import keys
from zonegw.blobs.data import Data
from zonegw.blobs.dedup.manifest import Manifest
from zonegw.blobs.dedup.pack_store import PackStore
from zonegw.blobs.remote import ranges
from zonegw.blobs.remote.bandwidth import Bandwidth
from zonegw.blobs.remote.client import InterzoneClient, NotThere
from zonegw.blobs.remote.expected import Copy
from zonegw.config.limits import MIB, Limits
from zonegw.errors import DataUnavailable, NotFound, ZoneAway
from zonegw.stores.interface import DataStore, is_key

logger = logging.getLogger(__name__)

# So long a zone that was slow is asked last. Then one pull loses `store_probe_max_s` to see whether it still is.
_SLOW_S = 60.0


@dataclass(slots=True)
class Link:
    """`client` reaches the gateways of other zones; `shared` has by zone the stores that are read directly."""

    client: InterzoneClient
    shared: dict[str, list[DataStore]]
    bandwidth: Bandwidth
    limits: Limits
    # Until when slow zones and copies with wrong bytes are asked last, and silent zones by no new pull.
    _last: dict[str | Copy, float] = field(default_factory=dict)
    _silent: dict[str, float] = field(default_factory=dict)

    def in_order(self, sources: Sequence[Copy], *, is_new: bool) -> list[Copy]:
        """The sources to ask. Raises ZoneAway for a pull that `is_new` if all were silent a moment ago."""
        now = time.monotonic()
        self._last = {source: until for source, until in self._last.items() if until > now}
        if not (asked := [at for at in sources if not is_new or self._silent.get(at.zone, 0) <= now]):
            zones = " and ".join(sorted({f"zone {at.zone}" for at in sources}))
            raise ZoneAway(f"{zones} could not be reached a moment ago")
        return sorted(asked, key=lambda at: (self._last.get(at, 0), self._last.get(at.zone, 0)))

    def was_slow(self, zone: str) -> bool:
        return self._last.get(zone, 0) > time.monotonic()

    def note_slow(self, zone: str) -> None:
        self._last[zone] = time.monotonic() + _SLOW_S

    def note_silent(self, zones: Iterable[str]) -> None:
        self._silent |= dict.fromkeys(zones, time.monotonic() + self.limits.zone_away_keep_s)

    def note_answer(self, zone: str) -> None:
        self._silent.pop(zone, None)

    def distrust(self, uuid: str, source: Copy) -> None:
        logger.error("other data came than image %s has, most likely from zone %s", uuid, source.zone)
        self._last[source] = time.monotonic() + self.limits.fetch_outage_max_s


# All reads of a store share the bounds of one pack store.
_pack_store_of: Callable[[Any], PackStore | None] = lru_cache(64)(PackStore.of)


async def from_shared_store(
    store: DataStore, source: Copy, size: int, wanted: list[ranges.Range]
) -> AsyncGenerator[bytes]:
    """Ranges of the data, if this store of their zone has them with that size. Raises NotThere."""
    data = None
    key = source.key
    try:
        if keys.is_valid(key) and await store.size(keys.name_of(key)) == size:
            data = Data.in_store(store, keys.name_of(key), size)
        elif is_key(key) and (packs := _pack_store_of(store)) and (manifest := await Manifest.open(packs, key)):
            data = Data.in_chunks(manifest)
        if data is not None:
            async with aclosing(ranges.read(data, wanted, MIB)) as pieces:
                async for piece in pieces:
                    yield piece
            return
    except (NotFound, DataUnavailable, OSError) as error:
        logger.warning("store %s of zone %s can't be read directly: %s", store.name, source.zone, error)
    raise NotThere(f"store {store.name} of zone {source.zone} can't give the data")
