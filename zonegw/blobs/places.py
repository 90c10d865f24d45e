"""Detects which of this zone's data stores are the same physical storage (*place*) as a store of another zone.

A Ceph pool is identified by its cluster's fsid and its name, and a store on the separate disks of a group by zone and
store name. Any other store is identified by the content of its object `store.id`, which the first gateway to find it
missing writes. The registry collects these IDs.
"""

import asyncio
import hashlib
import logging
from collections.abc import AsyncIterator, Callable, Collection, Mapping
from contextlib import suppress
from typing import Protocol
from uuid import uuid4

from raftreg.model import recovery_points
from raftreg.service.problems import Problem
from raftreg.service.workers import WHEN_WOKEN, Due, Worker
from zonegw.blobs.mounts import IDENTITY_FILE
from zonegw.blobs.stores import OwnStores
from zonegw.config.gateway import Config
from zonegw.config.stores import FilesystemConfig
from zonegw.database import schema
from zonegw.database.store import Store, Txn
from zonegw.errors import GatewayError, RegistryAway, RegistryRefused
from zonegw.records import Place, Position
from zonegw.stores.filesystem import FilesystemStore
from zonegw.stores.interface import DataStore, Identified, placed

logger = logging.getLogger(__name__)

# Two zones may both write the missing object. The later write wins, so each zone reads it only after this time.
_SETTLE_S = 1.0
_IDENTITY_MAX_BYTES = 4096
_UNKNOWN = ""


class PlacesLink(Protocol):
    @property
    def slack_s(self) -> int: ...

    def on_position(self, listener: Callable[[Position, float], None]) -> None: ...

    async def set_places(
        self, places: Mapping[str, list[str] | None], others: list[str]
    ) -> dict[str, dict[str, Place]]: ...


def shared(txn: Txn) -> dict[str, dict[str, Place]]:
    """Return the storage IDs, by zone and store, of the zones that share storage, as the registry last reported them.

    They are saved locally, so that restoring a server needs no registry.
    """
    return txn.row(schema.SHARED_PLACES) or {}


class Places:
    """Identifies the physical storage behind this zone's data stores, to detect stores that zones have in common.

    Its worker reports the IDs to the registry, and keeps the IDs of other zones up to date.
    """

    def __init__(self, config: Config, store: Store, own: OwnStores, registry: PlacesLink) -> None:
        self._store = store
        self._own = own
        self._registry = registry
        self._limits = config.limits
        entries = (entry for entry in config.stores if isinstance(entry, FilesystemConfig) and entry.zone is None)
        self._further = {entry.name: len(entry.more_directories) for entry in entries}
        self._ids: dict[str, list[str] | None] = dict.fromkeys(own.offered)
        self._zones: dict[str, dict[str, Place]] = {}
        self._turn = asyncio.Lock()
        self._wake = asyncio.Event()
        # Whether a heartbeat has succeeded since the worker's last step, and whether its next step waits for one.
        self._has_heartbeat = False
        self._awaits_heartbeat = False
        self.problem = Problem("shared stores", logger, self._describe_problem, of_leader=True)
        registry.on_position(self._note_heartbeat)

    def _note_heartbeat(self, _position: Position, _age_s: float) -> None:
        self._has_heartbeat = True
        if self._awaits_heartbeat:
            self._wake.set()

    def is_same(self, store: str, zone: str, other: str) -> bool | None:
        """Return whether this zone's `store` and the store `other` of `zone` are the same storage; None if unknown."""
        if (zone, other) == (self._own.zone, store):
            return True
        ours = self._known(self._own.zone, store)
        theirs = self._known(zone, other)
        if (ours & theirs) - {_UNKNOWN}:
            return True
        return None if _UNKNOWN in ours | theirs else False

    def _known(self, zone: str, store: str) -> set[str]:
        place = self._zones.get(zone, {}).get(store)
        return {_UNKNOWN} if place is None else set(place["ids"])

    def shared_with(self, store: str) -> tuple[str, str] | None:
        """Return (zone, store name) if another zone is known to use the same storage as `store` for its own data;
        otherwise None.
        """
        others = ((zone, places) for zone, places in self._zones.items() if zone != self._own.zone)
        used = ((zone, name) for zone, places in others for name, place in places.items() if place["is_used"])
        return next((other_store for other_store in used if self.is_same(store, *other_store)), None)

    def _describe_problem(self) -> str | None:
        rivals = {store: other_store for store in self._own.offered if (other_store := self.shared_with(store))}
        if not rivals:
            return None
        pairs = "; ".join(
            f"store {store} is also store {name} of zone {zone}" for store, (zone, name) in rivals.items()
        )
        return (
            f"{pairs}. A copy there doesn't count as a copy in another zone, and the search for orphans skips it. "
            "Leave each store to "
            'one zone, and add zone = "THAT ZONE" to its [[stores]] entry in the others; if one store is only a copy '
            f"of the other, add a line to its {IDENTITY_FILE} (docs/guide/regions.md)"
        )

    def worker(self) -> Worker:
        """Return the worker that identifies this zone's stores, and exchanges the IDs with the registry."""
        return Worker(self._report_after_heartbeat, wake=self._wake)

    async def _report_after_heartbeat(self) -> Due:
        """Send the IDs of this zone's physical storage to the registry, if a heartbeat has succeeded since last time.

        Without a heartbeat, wait until the next heartbeat wakes the worker.
        """
        self._awaits_heartbeat = not self._has_heartbeat
        self._has_heartbeat = False
        if self._awaits_heartbeat:
            return WHEN_WOKEN
        with suppress(RegistryAway, RegistryRefused):  # not `retry_on`: the delay depends on the cloud's size
            await self.report(anew=True)
        return Due(self._limits.zones_refresh_s * (1 + self._registry.slack_s))

    async def report(self, *, anew: bool = False) -> None:
        """Determine the missing IDs of the physical storage behind this zone's stores, or all with `anew`, and send
        them to the registry.
        """
        async with self._turn:
            await asyncio.gather(*(self._identify(name) for name, ids in self._ids.items() if anew or ids is None))
        await self.exchange()

    async def exchange(self, zones: Collection[str] = ()) -> None:
        """Send the IDs of this zone's physical storage to the registry, and get those of `zones` and of the zones that
        share storage.

        Raises RegistryAway, RegistryRefused.
        """
        self._zones = await self._registry.set_places(dict(self._ids), sorted(zones))
        sharing = {zone: self._zones[zone] for zone in recovery_points.zones_sharing_storage(self._zones)}
        if sharing != shared(self._store.read()):
            with self._store.transaction() as txn:
                txn.set_row(schema.SHARED_PLACES, sharing)

    async def _identify(self, name: str) -> None:
        """Determine the IDs of the physical storage behind one store. If the store doesn't respond, keep the old IDs:
        its health check reports the failure.
        """
        store = self._own.get(name)
        try:
            async with asyncio.timeout(self._limits.store_idle_max_s):
                if not self._own.is_shared(name):  # the gateways of a group, each with a directory of its own
                    identities = [f"{self._own.zone}/{name}".encode()]
                elif isinstance(store, Identified):
                    identities = [(await store.identity()).encode()]
                elif isinstance(store, FilesystemStore) and store.is_absent:
                    return
                else:
                    further = (placed(IDENTITY_FILE, str(n + 1)) for n in range(self._further.get(name, 0)))
                    identities = [
                        await _read_or_create_marker(store, object_name) for object_name in (IDENTITY_FILE, *further)
                    ]
        except (GatewayError, OSError) as error:  # TimeoutError is one
            logger.info("can't read the ID of store %s to detect shared storage, will retry: %s", name, error)
        else:
            self._ids[name] = [
                hashlib.sha256(identity).hexdigest()[:32] if identity else _UNKNOWN for identity in identities
            ]


async def _read_or_create_marker(store: DataStore, name: str) -> bytes:
    """Return the content of the store's ID object `name`, and create it first if it is missing; b"" if that fails."""

    async def body() -> AsyncIterator[bytes]:
        yield new

    if await store.size(name) is None:
        new = f"{uuid4()}\n".encode()
        try:
            await store.write(name, body(), len(new))
        except GatewayError as error:
            logger.info("the ID object %s can't be written to store %s: %s", name, store.name, error)
            return b""
        await asyncio.sleep(_SETTLE_S)
    size = min(await store.size(name) or 0, _IDENTITY_MAX_BYTES)
    return b"".join([piece async for piece in store.read(name, 0, size)]) if size else b""
