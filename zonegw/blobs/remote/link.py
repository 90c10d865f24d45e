"""The routes to other zones' image data, and this process's memory of slow, unreachable and corrupt sources."""

import logging
import time
from collections import defaultdict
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
from zonegw.blobs.remote.client import InterzoneClient
from zonegw.blobs.remote.expected import Copy
from zonegw.blobs.remote.responses import NotThere
from zonegw.blobs.remote.streams import Streams
from zonegw.config.limits import MIB, Limits
from zonegw.errors import DataUnavailable, NotFound, ZoneAway
from zonegw.stores.interface import DataStore, is_key

logger = logging.getLogger(__name__)

# A slow zone is tried last for this long. Then one pull spends `store_probe_max_s` to see whether it is still slow.
_SLOW_S = 60.0


@dataclass(slots=True)
class Link:
    """This process's access to other zones' image data, with a ranking of the sources by their recent behaviour.

    `client` connects to their gateways. `shared` lists, by zone, the stores that this gateway reads directly.
    """

    client: InterzoneClient
    shared: dict[str, list[DataStore]]
    bandwidth: Bandwidth
    limits: Limits
    streams: defaultdict[str, Streams] = field(default_factory=lambda: defaultdict(Streams))
    # Until when slow zones and corrupt copies are tried last; until when new pulls skip unreachable zones.
    _demoted_until: dict[str | Copy, float] = field(default_factory=dict)
    _unreachable_until: dict[str, float] = field(default_factory=dict)

    def in_order(self, sources: Sequence[Copy], *, is_new: bool) -> list[Copy]:
        """Return the sources in the order to try them, with recently slow zones and corrupt copies last.

        A pull that `is_new` skips zones that were just unreachable, and gets ZoneAway if no source is left.
        """
        now = time.monotonic()
        self._demoted_until = {source: until for source, until in self._demoted_until.items() if until > now}
        usable = [source for source in sources if not is_new or self._unreachable_until.get(source.zone, 0) <= now]
        if not usable:
            zones = " and ".join(sorted({f"zone {source.zone}" for source in sources}))
            raise ZoneAway(f"{zones} could not be reached a moment ago")
        return sorted(
            usable, key=lambda source: (self._demoted_until.get(source, 0), self._demoted_until.get(source.zone, 0))
        )

    def was_slow(self, zone: str) -> bool:
        return self._demoted_until.get(zone, 0) > time.monotonic()

    def note_slow(self, zone: str) -> None:
        self._demoted_until[zone] = time.monotonic() + _SLOW_S

    def note_unreachable(self, zones: Iterable[str]) -> None:
        self._unreachable_until |= dict.fromkeys(zones, time.monotonic() + self.limits.zone_away_keep_s)

    def note_response(self, zone: str) -> None:
        self._unreachable_until.pop(zone, None)

    def distrust(self, uuid: str, source: Copy) -> None:
        logger.error(
            "the received data of image %s don't match its digest; they most likely came from zone %s",
            uuid,
            source.zone,
        )
        self._demoted_until[source] = time.monotonic() + self.limits.fetch_outage_max_s


# All reads of a store share the bounds of one pack store.
_pack_store_of: Callable[[Any], PackStore | None] = lru_cache(64)(PackStore.of)


async def from_shared_store(
    store: DataStore, source: Copy, size: int, wanted: list[ranges.Range]
) -> AsyncGenerator[bytes]:
    """Yield byte ranges of a copy directly from another zone's `store`, without using that zone's gateway.

    Raises NotThere if the store lacks the data, or can't be read.
    """
    data = None
    key = source.key
    try:
        if keys.is_valid(key) and await store.size(keys.name_of(key)) == size:
            data = Data.in_store(store, keys.name_of(key), size)
        elif is_key(key):
            packs = _pack_store_of(store)
            manifest = await Manifest.open(packs, key) if packs else None
            if manifest:
                data = Data.in_chunks(manifest)
        if data is not None:
            async with aclosing(ranges.read(data, wanted, MIB)) as pieces:
                async for piece in pieces:
                    yield piece
            return
    except (NotFound, DataUnavailable, OSError) as error:
        logger.warning("store %s of zone %s can't be read directly: %s", store.name, source.zone, error)
    raise NotThere(f"store {store.name} of zone {source.zone} lacks the data or can't be read")
