"""Bounds the space of deleted backups that stay in the trash only because no replication rule has copied them.

They count for no quota, so their retention period can end early: when a write finds its store full, and when their
project has too many. Two rules keep a flood of uploads from evicting the backups that are worth recovering:

- The project that retains the most gives way first, beginning with its most recently *created* backups. So a loop of
  uploads and deletes evicts its own data.
- A server's last recovery point doesn't give way to a write (`_Backup.is_spared`).
"""

import asyncio
import heapq
import logging
import math
import time
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Collection, Iterator
from dataclasses import dataclass
from functools import partial

from raftreg.model import recovery_points
from raftreg.service.pacing import Pace
from raftreg.service.workers import Delays, Worker
from zonegw.blobs import retention
from zonegw.blobs.deletions import DeletionLink, Deletions
from zonegw.blobs.ledger import Ledger, trash
from zonegw.blobs.stores import OwnStores
from zonegw.database import rotation, schema
from zonegw.database.quarantine import skip_bad_record
from zonegw.database.store import pack, pages
from zonegw.database.subsystem import Database
from zonegw.errors import RegistryAway, RegistryRefused
from zonegw.records import Image, TrashRow
from zonegw.stores.filesystem import FilesystemStore

logger = logging.getLogger(__name__)

LimitOf = Callable[[Image], Awaitable[int]]
"""A function that returns how many bytes of deleted images the project of an image may retain."""

# The most backups that a project retains of each kind: last recovery points, and older ones.
BACKUPS_MAX = 100_000
# A server's last recovery point is spared if it existed for this long. What a loop uploads and deletes does not.
_ESTABLISHED_US = 3600 * 1_000_000
# For how long the budget of a store holds after it was full. It spans several nights, so that they don't fail in turn.
_BUDGET_S = 7 * 86_400
# For how long a write waits for the garbage collection of evicted backups, before it evicts further ones.
_FREEING_S = 5.0
# Decoding so many rows takes a few milliseconds of the event loop.
_ROWS_AT_ONCE = 128
_PACE = Pace(busy_share=0.02)
_FIELD = pack("evictable_ms")
_FOR_SPACE = "the backup was deleted, and its store needed the space"
_FOR_LIMIT = "the backup was deleted, and its project has reached the limit for deleted backups"


@dataclass(slots=True)
class _Backup:
    """A deleted backup that may be evicted, with the bytes that it takes in each store.

    `is_last` means that its server has no newer recovery point in this zone, live or deleted. `is_spared` means that
    it doesn't give way to a write.
    """

    row: TrashRow
    sizes: Counter[str]
    is_last: bool = False
    is_spared: bool = False

    @property
    def image(self) -> Image:
        return self.row["image"]

    def bytes_in(self, stores: Collection[str]) -> int:
        return sum(self.sizes[store] for store in stores)


class UncopiedBackups:
    """Evicts deleted backups without a copy from the trash, for a full store or for their project's limit."""

    def __init__(
        self, db: Database, ledger: Ledger, deletions: Deletions, own: OwnStores, registry: DeletionLink
    ) -> None:
        self._store = db.store
        self._catalogue = db.catalogue
        self._trash = ledger.trash
        self._garbage = ledger.garbage
        self._deletions = deletions
        self._own = own
        self._registry = registry
        self._wake = asyncio.Event()
        # The projects that have deleted a backup since their limit was last checked.
        self._grown: set[str | None] = set()
        # By store, how many bytes the backups that could give way may take, and until when.
        self._budgets: dict[str, tuple[int, float]] = {}
        # The data keys that were last evicted, and when.
        self._freeing: list[str] = []
        self._freeing_since = -math.inf
        self._trash.on_evictable(self._note)
        own.count_reclaimable(self.reclaimable_bytes)

    def _note(self, project: str | None) -> None:
        self._grown.add(project)
        self._wake.set()

    async def reclaimable_bytes(self, stores: Collection[str]) -> int:
        """Return how many bytes in these stores would give way to writes. This works at any gateway of a group."""
        return sum(backup.bytes_in(stores) for backup in await self._find() if not backup.is_spared)

    async def give_way(self, stores: Collection[str], size: int) -> bool:
        """Evict backups because a write lacks `size` bytes in these stores, and return whether space is being freed.

        If that much can't be freed, nothing is evicted.
        """
        if self._is_freeing():
            return True
        backups = [backup for backup in await self._find() if not backup.is_spared]
        total = sum(backup.bytes_in(stores) for backup in backups)
        if total < size:
            # A deduplicating store frees the space of an eviction only with its next sweep.
            is_recent = time.monotonic() < self._freeing_since + self._store.limits.upload_wait_max_s
            return is_recent and any(map(self._own.deduplicates, stores))
        if not all(map(self._frees_at_once, stores)):
            # The write may have failed by now. So free enough for the next ones, and keep that space free.
            size = max(size, total // 2)
            self._budgets |= dict.fromkeys(stores, (total - size, time.monotonic() + _BUDGET_S))
        await self._evict(list(_choose(backups, stores, size)), _FOR_SPACE)
        return True

    def _is_freeing(self) -> bool:
        read = self._store.read()
        is_recent = time.monotonic() < self._freeing_since + _FREEING_S
        return is_recent and any(read.get(schema.GARBAGE, key.encode()) is not None for key in self._freeing)

    def _frees_at_once(self, store: str) -> bool:
        """Return whether a write to the store can wait for exactly the space that it lacks."""
        return isinstance(self._own.get(store), FilesystemStore) and not self._own.deduplicates(store)

    def worker(self, limit_of: LimitOf) -> Worker:
        """Return the leader's worker, which keeps the backups within the stores' budgets and the projects' limits."""
        delay_s = self._store.limits.retry_delay_max_s
        return Worker(
            partial(self._trim, limit_of),
            wake=self._wake,
            waits_first=True,
            pace=_PACE,
            retry_on=(RegistryAway, RegistryRefused),
            retry=Delays(delay_s, delay_s),
        )

    async def _trim(self, limit_of: LimitOf) -> None:
        self._budgets = {store: budget for store, budget in self._budgets.items() if budget[1] > time.monotonic()}
        for store, (budget_bytes, _) in list(self._budgets.items()):
            backups = [backup for backup in await self._find() if not backup.is_spared]
            excess = sum(backup.sizes[store] for backup in backups) - budget_bytes
            await self._evict(list(_choose(backups, [store], excess)), _FOR_SPACE)
        projects = self._grown
        self._grown = set()
        try:
            await self._trim_projects(projects, limit_of)
        except BaseException:
            self._grown |= projects
            raise

    async def _trim_projects(self, projects: Collection[str | None], limit_of: LimitOf) -> None:
        """Evict what exceeds the limits of these projects.

        Last recovery points have a limit of their own, so that frequent rotation leaves room for them.
        """
        kinds: dict[tuple[str | None, bool], list[_Backup]] = defaultdict(list)
        for backup in await self._find():
            if backup.image["owner"] in projects:
                kinds[backup.image["owner"], backup.is_last].append(backup)
        for backups in kinds.values():
            await self._evict(_beyond(backups, await limit_of(backups[0].image)), _FOR_LIMIT)

    async def _find(self) -> list[_Backup]:
        """Return the backups that may be evicted now, the oldest first."""
        found = []
        for rows in pages(self._store.committed, schema.GRAVES, _ROWS_AT_ONCE):
            read = self._store.committed()
            for key, packed in rows:
                with skip_bad_record("a deleted backup"):
                    if _FIELD in packed and self._may_evict(row := read.decode(schema.GRAVES, key, packed)):
                        sizes = Counter[str]()
                        for location in row["locations"]:
                            sizes[location["store"]] += trash.stored_bytes(read, location)
                        is_last = not rotation.has_newer(read, self._catalogue, row["image"])
                        found.append(_Backup(row, sizes, is_last))
            await asyncio.sleep(0)
        found.sort(key=lambda backup: backup.image["created_at"])
        self._classify(found)
        return found

    def _may_evict(self, row: TrashRow) -> bool:
        """Return whether only the lack of a copy retains a deleted backup, and garbage collection could remove it now.

        During a partition, that needs a database which was current when this process last reached the registry.
        """
        is_unsent = all(self._garbage.is_unsent(location["key"]) for location in row["locations"])
        is_confirmed = self._registry.up or self._garbage.has_caught_up() or is_unsent
        evidence = self._trash.evidence(row, is_confirmed=is_confirmed)
        return self._trash.is_evictable(row) and not retention.reasons(evidence, [retention.Reason.RETENTION_PERIOD])

    def _classify(self, backups: list[_Backup]) -> None:
        """Decide which of these backups, given oldest first, are last recovery points, and which of those are spared.

        Short-lived points are not spared, or a loop with ever new servers would fill the store. But each project's
        oldest last point is, so that no project loses everything.
        """
        newest = {recovery_points.series(backup.image): backup.image for backup in backups}
        first_series: dict[str | None, object] = {}
        for backup in backups:
            image = backup.image
            series = recovery_points.series(image)
            backup.is_last = backup.is_last and rotation.is_same_point(image, newest[series])
            if backup.is_last and self._trash.left_s(backup.row):
                is_first = first_series.setdefault(image["owner"], series) == series
                backup.is_spared = is_first or backup.row["since_us"] - image["created_at"] >= _ESTABLISHED_US

    async def _evict(self, backups: list[_Backup], ground: str) -> None:
        if backups:
            self._freeing = [location["key"] for backup in backups for location in backup.row["locations"]]
            self._freeing_since = time.monotonic()
        for backup in backups:
            uuid = backup.image["uuid"]
            if self._trash.get(self._store.read(), uuid) != backup.row:
                continue
            with self._store.transaction() as txn:
                self._deletions.purge(txn, backup.row, ground)
            if not self._registry.up:
                self._garbage.note_withdrawn(location["key"] for location in backup.row["locations"])
            logger.warning("image %s can no longer be undeleted: %s", uuid, ground)
            await self._store.pause()


def _choose(backups: list[_Backup], stores: Collection[str], size: int) -> Iterator[_Backup]:
    """Yield backups until they take `size` bytes in these stores: always the newest of the project that has the most.

    `backups` are given oldest first.
    """
    by_project: dict[str, list[_Backup]] = defaultdict(list)
    for backup in backups:
        if backup.bytes_in(stores):
            by_project[backup.image["owner"] or ""].append(backup)
    largest = [(-sum(backup.bytes_in(stores) for backup in own), project) for project, own in by_project.items()]
    heapq.heapify(largest)
    while size > 0 and largest:
        negated_total, project = heapq.heappop(largest)
        backup = by_project[project].pop()
        yield backup
        size -= backup.bytes_in(stores)
        if by_project[project]:
            heapq.heappush(largest, (negated_total + backup.bytes_in(stores), project))


def _beyond(backups: list[_Backup], limit_bytes: int) -> list[_Backup]:
    """Return the backups that remain after the oldest have used up `limit_bytes` or `BACKUPS_MAX`."""
    taken = 0
    for count, backup in enumerate(backups):
        if taken >= limit_bytes or count == BACKUPS_MAX:
            return backups[count:]
        taken += backup.sizes.total()
    return []
