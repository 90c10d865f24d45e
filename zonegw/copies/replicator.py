"""Works through the backlog of copies that replication rules require in this zone (`database.replicas`).

It runs at the zone's leader. A *series* is the backups of one server, or one project's images that name no server. A
series is copied oldest first, so that each image can reuse the chunks of the previous one. A *source* is the set of
zones that have the data. Sources are served round-robin, and an unreachable source costs only an occasional attempt. A
failing image doesn't block other images.
"""

import asyncio
import logging
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from functools import partial
from math import inf

from raftreg.service.backoff import Backoff
from raftreg.service.problems import Problem
from raftreg.service.workers import Due, Worker
from zonegw.copies.copier import Copier
from zonegw.copies.retention_limits import RetentionLimits
from zonegw.database import replicas, schema
from zonegw.database.catalogue import Catalogue, key_of
from zonegw.database.quarantine import skip_bad_record
from zonegw.database.replicas import SERIES_BYTES, SOURCE_BYTES
from zonegw.database.store import Store, Txn, uuid_text
from zonegw.errors import GatewayError, RegistryAway, RegistryRefused, ZoneDown
from zonegw.records import Image
from zonegw.sync.uplink import Uplink

logger = logging.getLogger(__name__)

# The total matches the copier's limit. A source that stops responding holds its slots for minutes, so it gets only
# half.
_RUNNING_MAX = 8
_PER_SOURCE_MAX = 4
# How many series with new images are remembered for each source. The next round finds the others.
_FRESH_MAX = 1024
_RETRY_MAX_S = 60.0
# A large backlog whose copies fail immediately must not use up the CPU.
_FAILURE_PAUSE_S = 0.1
_POLL_S = 0.5


@dataclass(slots=True)
class _Source:
    """The scheduling state of the pending copies that come from the same source zones.

    A *round* visits each series of images, such as one server's backups, in this part of the backlog. `round_at` is
    when the next round is due, and `visited` is the series that the current round has reached. `fresh` holds series
    that may have new images.
    """

    prefix: bytes
    backoff: Backoff
    round_at: float = 0.0
    visited: bytes | None = None
    fresh: dict[bytes, None] = field(default_factory=dict)
    running: set[bytes] = field(default_factory=set)
    is_down: bool = False

    def next_series(self, read: Txn) -> bytes | None:
        """Return the backlog key prefix of the next series of images to copy, such as one server's backups.

        Return None if no copy from this source can start now.
        """
        is_due = self.round_at <= time.monotonic()
        is_paused = self.is_down and (self.running or not (is_due or self.round_at == inf))
        if is_paused or len(self.running) >= _PER_SOURCE_MAX:
            return None
        if self.visited is None and not is_due:
            return self._next_fresh()
        if self.visited is None:
            self.round_at = inf
        while key := replicas.first(read, self.prefix, self.visited):
            self.visited = key[:SERIES_BYTES]
            if self.visited not in self.running:
                return self.visited
            self.fresh[self.visited] = None
        self.visited = None
        return self._next_fresh()

    def _next_fresh(self) -> bytes | None:
        return next((series for series in self.fresh if series not in self.running), None)

    def failed(self, *, is_down: bool) -> None:
        if self.round_at == inf or (is_down and self.round_at <= time.monotonic()):
            self.round_at = time.monotonic() + self.backoff.next_s()
        self.is_down = is_down


class Replicator:
    """Records the copies that replication rules require in this zone, and has the copier make them."""

    def __init__(self, store: Store, catalogue: Catalogue, link: Uplink, zone: str) -> None:
        self._store = store
        self._catalogue = catalogue
        self._link = link
        self._zone = zone
        self._sources: dict[bytes, _Source] = {}
        self._wake = asyncio.Event()
        self._failure: tuple[bytes, str] | None = None
        self._tasks = asyncio.TaskGroup()
        self.problem = Problem("replication", logger, self._describe_problem, of_leader=True)

    def _describe_problem(self) -> str | None:
        """Return the message of the last failed copy, as long as that copy is still in the backlog."""
        if self._failure is None or self._store.committed().get(schema.BACKLOG, self._failure[0]) is None:
            return None
        return self._failure[1]

    def image_arrived(self, txn: Txn, uuid: str) -> None:
        """Add a newly received image to the backlog if a replication rule requires a copy that this zone lacks."""
        if not replicas.may_have_any(txn.get(schema.CATALOGUE, key_of(uuid))):
            return
        if key := replicas.backlog_key_if_missing(self._catalogue.registered(txn, uuid), self._zone):
            txn.put_row(schema.BACKLOG, key, True)
            txn.after_commit(partial(self._note, key))

    def _note(self, key: bytes) -> None:
        prefix = key[:SOURCE_BYTES]
        if (source := self._sources.get(prefix)) is None:
            first_s = min(self._store.limits.retry_delay_min_s, _RETRY_MAX_S)
            self._sources[prefix] = _Source(prefix, Backoff(first_s, _RETRY_MAX_S))
        elif len(source.fresh) < _FRESH_MAX:
            source.fresh[key[:SERIES_BYTES]] = None
        elif source.round_at == inf:
            source.round_at = 0.0
        self._wake.set()

    def worker(self, copier: Copier, bounds: RetentionLimits) -> Worker:
        """Return the worker that makes the copies in the backlog while the registry is reachable."""
        return Worker(partial(self._start_copies, copier, bounds), wake=self._wake, scope=self._copying)

    @asynccontextmanager
    async def _copying(self) -> AsyncIterator[None]:
        """Load the sources from the backlog, and hold the task group of the running copies during the block."""
        self._sources = {}
        key = None
        while key := replicas.first(self._store.committed(), b"", key and key[:SOURCE_BYTES]):
            self._note(key)
        async with asyncio.TaskGroup() as self._tasks:
            yield

    async def _start_copies(self, copier: Copier, bounds: RetentionLimits) -> Due | None:
        while self._link.up and (found := self._next()):
            self._tasks.create_task(self._store.writer(self._copy_series, copier, bounds, *found))
        return Due(_POLL_S) if self._sources else None

    def _next(self) -> tuple[_Source, bytes] | None:
        sources = self._sources
        if sum(len(source.running) for source in sources.values()) >= _RUNNING_MAX:
            return None
        for source in list(sources.values()):
            if (series := source.next_series(self._store.committed())) is not None:
                source.fresh.pop(series, None)
                source.running.add(series)
                sources[source.prefix] = sources.pop(source.prefix)
                return source, series
            if not source.running and source.round_at == inf:
                del sources[source.prefix]
        return None

    async def _copy_series(self, copier: Copier, bounds: RetentionLimits, source: _Source, series: bytes) -> None:
        key = None
        while key := replicas.first(self._store.committed(), series, key):
            try:
                with skip_bad_record(f"the copy of image {uuid_text(key[-16:])}"):
                    await self._copy(copier, bounds, key)
                source.is_down = False
            except (GatewayError, OSError, RegistryAway, RegistryRefused) as error:
                source.failed(is_down=isinstance(error, ZoneDown) or not self._link.up)
                self._failure = key, f"image {uuid_text(key[-16:])} can't be copied into this zone now: {error}"
                if source.is_down:
                    break
                await asyncio.sleep(_FAILURE_PAUSE_S)
            if self._store.read().get(schema.BACKLOG, key) is not None:
                source.failed(is_down=False)
            await self._store.pause()
        source.running.remove(series)
        self._wake.set()

    async def _copy(self, copier: Copier, bounds: RetentionLimits, key: bytes) -> None:
        """Make the copy for the backlog row `key`, if the project's limits allow it.

        The row is deleted once the registry has recorded the copy, or the copy is no longer required.
        """
        if (image := self._owed(self._store.read(), key)) is not None:
            replica = replicas.wanted(image, self._zone) or {}
            stores = replica.get("store"), *replica.get("or_stores", ())
            store = next(filter(copier.has_store, stores), stores[0])
            if not await bounds.admits(image, store):
                return
            await copier.ensure_copy(image["uuid"], store)
        with self._store.transaction() as txn:
            if self._owed(txn, key) is None:
                txn.delete(schema.BACKLOG, key)

    def _owed(self, txn: Txn, key: bytes) -> Image | None:
        image = self._catalogue.registered(txn, uuid_text(key[-16:]))
        return image if replicas.backlog_key_if_missing(image, self._zone) == key else None
