"""Maintenance of deduplicating stores: every gateway reports corruption; the leader repairs and collects garbage."""

import asyncio
import logging
import time
from collections.abc import Callable
from contextlib import aclosing, suppress
from typing import Annotated, TypedDict

from raftreg.model.api_schema import Count
from raftreg.service.backoff import Backoff
from raftreg.service.figures import Figure
from zonegw.blobs.checks import Findings
from zonegw.blobs.dedup.full_pass import FullPass
from zonegw.blobs.dedup.maintained_store import MaintainedStore
from zonegw.blobs.dedup.manifest import Manifest
from zonegw.blobs.dedup.parents import index_build, is_unsampled_build
from zonegw.blobs.dedup.repair import Repair
from zonegw.blobs.dedup.steps import IsAccounted, NoteSuspects
from zonegw.blobs.dedup.sweep import Sweep
from zonegw.blobs.deletions import Deletions
from zonegw.blobs.ledger import manifests
from zonegw.blobs.remote.journal import KEEP_S
from zonegw.blobs.steps import SendStep
from zonegw.blobs.stores import OwnStores
from zonegw.database.subsystem import Database
from zonegw.errors import DataUnavailable, GatewayError
from zonegw.records import DedupUsage
from zonegw.stores.interface import is_container, is_key

logger = logging.getLogger(__name__)

POLL_S = 1.0
# After a full pass, or a round of repair, pause for this many times its duration.
_REST = 4
_REST_MAX_S = 3600.0
_RETRY_S = 2.0
_RETRY_MAX_S = 300.0
# A full pass runs weekly, and once more than `_PASS_REMOVALS` manifests were removed for each one that it must read.
_PASS_PERIOD_US = 7 * 86_400_000_000
_PASS_REMOVALS = 8
# The rate limit for the manifests that a full pass reads, and the packs that it frees.
_PASS_OBJECTS_PER_S = 200
# After this time a leader checks once whether a store without `deduplicate` has manifests that the database has lost.
# Swift's listings are assumed to lag by no more than this.
_DISCOVER_S = 600.0
# The interval between searches for builds without samples. Each reads all manifest rows, and usually only the first
# finds any.
_SAMPLE_PERIOD_S = 3600.0


class DedupStatus(TypedDict):
    """The figures of the deduplicating stores."""

    dedup_images: Annotated[
        Count, Figure("The number of deduplicated copies of images in this zone.", metric="dedup_images")
    ]
    dedup_uploaded_bytes: Annotated[
        Count, Figure("The original size of the zone's deduplicated images, in bytes.", metric="dedup_uploaded_bytes")
    ]
    dedup_stored_bytes: Annotated[
        Count,
        Figure(
            "The bytes that the zone's deduplicated images take in storage, counted once even if several gateways "
            "hold them.",
            metric="dedup_stored_bytes",
        ),
    ]
    dedup_sweeps_due: Annotated[
        Count,
        Figure(
            "The number of deduplicating data stores in which this gateway has yet to collect garbage or examine "
            "corruption.",
            metric="dedup_sweeps_due",
        ),
    ]


class Upkeep:
    """The background maintenance of deduplicating stores: corruption reports, repair and garbage collection.

    `has_rivals()` returns whether the zone has gateways with a separate database, whose uploads are unknown here.
    """

    def __init__(
        self,
        db: Database,
        own: OwnStores,
        findings: Findings,
        ask: SendStep,
        has_rivals: Callable[[], bool],
        deletions: Deletions,
    ) -> None:
        self._db = db
        self._database = db.store
        self._own = own
        self._findings = findings
        self._ask = ask
        self._has_rivals = has_rivals
        self._deletions = deletions
        self._problems: dict[str, str | None] = {}
        # By store, its `chores` when the last complete sweep began.
        self._done: dict[str, int] = {}
        # The stores whose corruption is being examined.
        self._examining: set[str] = set()

    @property
    def problem(self) -> str | None:
        problems = (
            f"store {name} can't free all unused chunks: {text}" for name, text in self._problems.items() if text
        )
        return next(problems, None)

    def document(self) -> DedupStatus:
        usage = manifests.usage(self._database.committed())
        due = [name for name in self._own.pack_stores if name in usage and self._done.get(name) != usage[name].chores]
        return {
            "dedup_images": sum(totals.images for totals in usage.values()),
            "dedup_uploaded_bytes": sum(totals.uploaded_bytes for totals in usage.values()),
            "dedup_stored_bytes": sum(totals.stored_bytes for totals in usage.values()),
            "dedup_sweeps_due": len(self._examining.union(due)) if self._database.is_writable else 0,
        }

    async def run(self) -> None:
        """Report corrupt objects to the leader; at the leader, also repair and garbage-collect each store.

        Runs until cancelled.
        """
        async with asyncio.TaskGroup() as group:
            for name in self._own.pack_stores:
                group.create_task(self._lead(name) if self._database.is_writable else self._follow(name))
            while True:
                await asyncio.sleep(POLL_S)
                await self._report()

    async def _report(self) -> None:
        for name, pack_store in self._own.pack_stores.items():
            rows = self._database.committed()
            pack_store.suspects -= {
                suspect for suspect in pack_store.suspects if manifests.DAMAGED.has(rows, name, suspect)
            }
            if self._is_contested(name):
                pack_store.is_accounted = False
            if suspects := sorted(pack_store.suspects):
                with suppress(GatewayError):
                    await self._ask(NoteSuspects(name, suspects))
                    logger.warning(
                        "%d objects of store %s are unreadable, such as %s", len(suspects), name, suspects[0].hex()
                    )
                    pack_store.suspects.difference_update(suspects)

    async def _follow(self, name: str) -> None:
        """At a follower, poll the leader until it confirms that the database knows all objects of the store.

        The follower's replica is then complete too, for as long as this process runs.
        """
        pack_store = self._own.pack_stores[name]
        backoff = Backoff(POLL_S, _RETRY_MAX_S)
        while not pack_store.is_accounted:
            await asyncio.sleep(POLL_S)
            if self._own.deduplicates(name) or name in manifests.usage(self._database.committed()):
                with suppress(GatewayError):
                    pack_store.is_accounted = await self._ask(IsAccounted(name))
                await asyncio.sleep(backoff.next_s())

    async def _lead(self, name: str) -> None:
        await self._until_used(name)
        own = self._own
        writer = self._database.writer
        store = MaintainedStore(self._database, own.pack_stores[name], own.scratch, own.zone, name)
        repair = Repair(store)
        async with asyncio.TaskGroup() as group:
            group.create_task(writer(self._repair, store, repair))
            group.create_task(writer(self._sweep, store, repair))
            group.create_task(writer(self._sample, store))

    async def _until_used(self, name: str) -> None:
        list_at = time.monotonic() + _DISCOVER_S
        while not self._own.may_have_manifests(name):
            await asyncio.sleep(POLL_S)
            if time.monotonic() > list_at:
                list_at += _DISCOVER_S
                with suppress(GatewayError, OSError):
                    async with aclosing(self._own.pack_stores[name].places()[0].names()) as objects:
                        async for object_name, _, _ in objects:
                            if is_container(object_name):
                                return
                    list_at = float("inf")

    async def _repair(self, store: MaintainedStore, repair: Repair) -> None:
        """Run rounds of repair for the store, with pauses between them, until cancelled.

        New corruption ends a pause, because downloads fail midway until their images are marked corrupt.
        """
        own = self._own
        backoff = Backoff(_RETRY_S, _RETRY_MAX_S)
        due_at = 0.0
        while True:
            await asyncio.sleep(POLL_S)
            began = time.monotonic()
            if began < due_at and not repair.has_news():
                continue
            try:
                self._check_mounted(store.name)
                if repair.has_news():
                    self._examining.add(store.name)
                await repair.run()
                if not repair.has_news():
                    self._examining.discard(store.name)
                backoff.reset()
                due_at = time.monotonic() + min(_REST * (time.monotonic() - began), _REST_MAX_S)
            except (GatewayError, OSError) as error:
                logger.warning("the repair of store %s has failed, will retry: %s", store.name, error)
                await asyncio.sleep(backoff.next_s())
            finally:
                if repair.withheld or repair.released:
                    own.rechecks += 1
                if repair.released:
                    own.remote_rechecks += 1
                self._findings.damaged += repair.damaged_copies
                repair.withheld = repair.released = repair.damaged_copies = 0

    async def _sweep(self, store: MaintainedStore, repair: Repair) -> None:
        sweeper = _Sweeper(self._db, store, repair, self._own, self._deletions)
        backoff = Backoff(_RETRY_S, _RETRY_MAX_S)
        name = store.name
        seen = None
        due_at = 0.0
        has_more = False
        while True:
            await asyncio.sleep(0 if has_more else POLL_S)
            chores = manifests.usage(self._database.read()).get(name, DedupUsage()).chores
            if chores == seen and time.monotonic() < due_at:
                continue
            try:
                self._check_mounted(name)
                if self._is_contested(name):
                    raise DataUnavailable(
                        "this zone has several gateways that are not a group and might share the store: "
                        "revoke all but one"
                    )
                has_more = await sweeper.take_turn()
            except (GatewayError, OSError) as error:
                logger.warning("garbage collection in store %s has failed, will retry: %s", name, error)
                self._problems[name] = str(error)
                seen = None
                await asyncio.sleep(backoff.next_s())
                continue
            backoff.reset()
            seen = None if has_more or sweeper.is_waiting else chores
            self._problems[name] = sweeper.sweep.problem
            self._done[name] = -1 if seen is None else seen
            due_at = time.monotonic() + self._database.limits.lost_data_check_s

    async def _sample(self, store: MaintainedStore) -> None:
        """Periodically index the images without a server by their sampled chunk digests, where that is still missing.

        Later uploads can then find and reuse them. The entries are missing if an earlier release has stored the image,
        or a full garbage collection pass has restored its row. Runs until cancelled.
        """
        await asyncio.sleep(POLL_S)
        while True:
            async for key in store.keys(manifests.keys):
                if is_key(key) and is_unsampled_build(self._database.read(), store.name, key):
                    began = time.monotonic()
                    with suppress(GatewayError, OSError):  # sweeps and the repair report what can't be read
                        self._check_mounted(store.name)
                        if (manifest := await Manifest.open(store.pack_store, key)) is not None:
                            samples = await manifest.build_samples()
                            with self._database.transaction() as txn:
                                index_build(txn, store.name, key, samples)
                    await asyncio.sleep(_REST * (time.monotonic() - began))
            await asyncio.sleep(_SAMPLE_PERIOD_S)

    def _check_mounted(self, name: str) -> None:
        if self._own.is_absent(name):
            raise DataUnavailable("the store's disk is not mounted")

    def _is_contested(self, name: str) -> bool:
        return self._has_rivals() and all(store.is_shared for store in self._own.files() if store.name == name)


class _Sweeper:
    """Schedules the incremental and the full garbage collection of one store, during one leader's term."""

    def __init__(
        self, db: Database, store: MaintainedStore, repair: Repair, own: OwnStores, deletions: Deletions
    ) -> None:
        self._deletions = deletions
        self._db = db
        self._store = store
        self._repair = repair
        self.sweep = Sweep(store)
        lags = own.get(store.name).kind == "swift"
        self._pass = FullPass(store, self.sweep, _pace, doubts_listing=lags)
        self._lists_lag_until = time.monotonic() + (_DISCOVER_S if lags else 0)
        self._rests_until = 0.0
        self._is_first = True

    @property
    def is_waiting(self) -> bool:
        return self.sweep.is_waiting or self._is_pass_due()

    async def take_turn(self) -> bool:
        """Run one round of garbage collection; return whether more work is ready. Raises GatewayError and OSError."""
        store = self._store
        sweep = self.sweep
        if self._is_first:
            await sweep.catch_up()
        await sweep.spare_last_copies(self._deletions)
        self._end_checkpoints()
        has_more = await sweep.remove_deleted()
        began = time.monotonic()
        await sweep.recheck_unreadable()
        has_due = any(manifests.DUE.of(store.database.read(), store.name))
        is_in_doubt = not store.pack_store.is_accounted and (has_due or self._is_first)
        is_scheduled = began >= self._rests_until and self._is_pass_due()
        if is_scheduled or (is_in_doubt and await self._pass.is_needed()):
            await self._full_pass()
            self._rests_until = time.monotonic() + min(_REST * (time.monotonic() - began), _REST_MAX_S)
        if is_in_doubt and began >= self._lists_lag_until:
            store.pack_store.is_accounted = True
        self._is_first = False
        if is_in_doubt or store.pack_store.is_accounted:
            await sweep.free_due()
        await store.database.durable()
        return has_more

    def _is_pass_due(self) -> bool:
        rows = self._store.database.read()
        name = self._store.name
        if (last := manifests.last_pass(rows, name)) is None:
            return True
        images = manifests.usage(rows).get(name, DedupUsage()).images
        return last.removals > _PASS_REMOVALS * images or abs(self._db.now_us() - last.ended_us) > _PASS_PERIOD_US

    async def _full_pass(self) -> None:
        """Run a full garbage collection pass, and record its end, unless another pass was requested meanwhile."""
        database = self._store.database
        name = self._store.name
        self._repair.is_stale = True
        with database.transaction() as txn:
            manifests.set_pass(txn, name, manifests.Pass(0, 0))
        await self._pass.run()
        with database.transaction() as txn:
            if manifests.last_pass(txn, name) is not None:
                manifests.set_pass(txn, name, manifests.Pass(self._db.now_us(), 0))

    def _end_checkpoints(self) -> None:
        """Delete the checkpoints of unfinished copies that have expired, or whose image no longer exists."""
        database = self._store.database
        name = self._store.name
        for uuid in manifests.with_checkpoints(database.read(), name):
            begun = manifests.checkpoint(database.read(), name, uuid)
            is_old = begun is not None and abs(self._db.now_us() - begun.written_us) > KEEP_S * 1e6
            if is_old or self._db.catalogue.get(database.read(), uuid) is None:
                with database.transaction() as txn:
                    manifests.set_checkpoint(txn, name, uuid, None)


async def _pace(objects: int) -> None:
    await asyncio.sleep(objects / _PASS_OBJECTS_PER_S)
