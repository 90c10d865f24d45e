"""Maintenance of deduplicating stores: every gateway reports corruption; the leader repairs and collects garbage."""

import asyncio
import logging
import math
import time
from collections.abc import AsyncIterator, Callable
from contextlib import aclosing, asynccontextmanager, suppress
from functools import partial
from typing import Annotated, TypedDict

from raftreg.model.api_schema import Count
from raftreg.service.backoff import Backoff
from raftreg.service.figures import Figure
from raftreg.service.pacing import Pace
from raftreg.service.problems import Problem
from raftreg.service.workers import AT_ONCE, WHEN_WOKEN, Delays, Due, Worker, Workers
from zonegw.blobs.checks import Findings
from zonegw.blobs.dedup.full_pass import FullPass
from zonegw.blobs.dedup.maintained_store import MaintainedStore
from zonegw.blobs.dedup.manifest import Manifest
from zonegw.blobs.dedup.parents import index_build, is_unsampled_build
from zonegw.blobs.dedup.removed_stores import forget_removed
from zonegw.blobs.dedup.repair import Repair
from zonegw.blobs.dedup.steps import IsAccounted, NoteSuspects
from zonegw.blobs.dedup.sweep import Sweep
from zonegw.blobs.deletions import Deletions
from zonegw.blobs.ledger import manifests
from zonegw.blobs.remote.journal import KEEP_S
from zonegw.blobs.steps import SendStep
from zonegw.blobs.stores import OwnStores
from zonegw.database.running_clock import Timers
from zonegw.database.subsystem import Database
from zonegw.errors import DataUnavailable, GatewayError
from zonegw.records import DedupUsage
from zonegw.stores.interface import is_container, is_key

logger = logging.getLogger(__name__)

POLL_S = 1.0
# The throttle for full passes, rounds of repair, and the sampling of builds.
_PACE = Pace(busy_share=0.2, rest_max_s=3600.0)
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
# The interval between searches for the rows of stores that the configuration no longer has.
_FORGET_PERIOD_S = 3600.0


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
        self._ask = ask
        self._stores = {
            name: _StoreUpkeep(db, own, name, findings, partial(self._is_contested, name), deletions)
            for name in own.pack_stores
        }
        self._has_rivals = has_rivals
        self.problem = Problem("deduplication", logger, self._describe_problem)

    def _describe_problem(self) -> str | None:
        for name, store in self._stores.items():
            if store.blocked_by:
                return f"store {name} can't free all unused chunks: {store.blocked_by}"
        return None

    def document(self) -> DedupStatus:
        usage = manifests.usage(self._database.committed())
        due = [
            name
            for name, store in self._stores.items()
            if store.is_examining or (name in usage and store.swept_chores != usage[name].chores)
        ]
        return {
            "dedup_images": sum(totals.images for totals in usage.values()),
            "dedup_uploaded_bytes": sum(totals.uploaded_bytes for totals in usage.values()),
            "dedup_stored_bytes": sum(totals.stored_bytes for totals in usage.values()),
            "dedup_sweeps_due": len(due) if self._database.is_writable else 0,
        }

    def workers(self) -> Workers:
        """Return the worker that reports corrupt objects to the leader, and each store's workers for this gateway's
        role.
        """
        workers = {"reports of corrupt packs": Worker(self._report, POLL_S, waits_first=True)}
        forget = partial(forget_removed, self._database, self._stores, self._db.config.abandoned_stores)
        workers |= self._db.at_leader({"rows of removed stores": Worker(forget, _FORGET_PERIOD_S)})
        for name, store in self._stores.items():
            if self._database.is_writable:
                workers |= store.workers()
            else:
                ask = partial(self._ask_if_accounted, name, Backoff(POLL_S, _RETRY_MAX_S))
                workers[f"accounting of store {name}"] = Worker(ask, POLL_S, waits_first=True)
        return workers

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

    async def _ask_if_accounted(self, name: str, backoff: Backoff) -> Due | None:
        """At a follower, ask the leader whether the database knows all objects of the store, until it confirms that.

        The follower's replica is then complete too, for as long as this process runs.
        """
        pack_store = self._own.pack_stores[name]
        if pack_store.is_accounted:
            return WHEN_WOKEN
        if not (self._own.deduplicates(name) or name in manifests.usage(self._database.committed())):
            return None
        with suppress(GatewayError):  # no response has the same backoff as a negative response
            pack_store.is_accounted = await self._ask(IsAccounted(name))
        return Due(backoff.next_s() + POLL_S)

    def _is_contested(self, name: str) -> bool:
        return self._has_rivals() and all(store.is_shared for store in self._own.files() if store.name == name)


class _StoreUpkeep:
    """The leader's maintenance of one store: repair, garbage collection, and the sampling of builds.

    These jobs sleep until the store is known to have deduplicated data. `is_contested()` returns whether a gateway with
    a separate database might write to the store.
    """

    def __init__(
        self,
        db: Database,
        own: OwnStores,
        name: str,
        findings: Findings,
        is_contested: Callable[[], bool],
        deletions: Deletions,
    ) -> None:
        self._db = db
        self._database = db.store
        self._own = own
        self._name = name
        self._findings = findings
        self._is_contested = is_contested
        self._deletions = deletions
        self._store = MaintainedStore(db.store, own.pack_stores[name], own.scratch, own.zone, name)
        self._is_used = False
        self._list_at = time.monotonic() + _DISCOVER_S
        self._wake_repair = asyncio.Event()
        self._wake_sweep = asyncio.Event()
        self._wake_sampling = asyncio.Event()
        self._repair = Repair(self._store)
        self._repair_at = 0.0
        self._sweeper: _Sweeper | None = None
        self._sweep_at = 0.0
        # Whether corruption is being examined.
        self.is_examining = False
        # The store's `chores` when the last sweep began; -1 if that sweep has left work, and None before the first.
        self.swept_chores: int | None = None
        # Why garbage collection can't free all unused chunks.
        self.blocked_by: str | None = None

    def workers(self) -> Workers:
        name = self._name
        polling = partial(
            Worker, period_s=POLL_S, retry_on=(GatewayError, OSError), retry=Delays(_RETRY_S, _RETRY_MAX_S)
        )
        writers = {
            f"repair of store {name}": polling(self._repair_if_due, wake=self._wake_repair, scope=self._repairing),
            f"garbage collection in store {name}": polling(
                self._sweep_if_due, wake=self._wake_sweep, scope=self._sweeping
            ),
            f"sampling of store {name}": Worker(self._sample, _SAMPLE_PERIOD_S, self._wake_sampling),
        }
        discovery = Worker(self._discover, POLL_S, waits_first=True)
        return {f"search for packs in store {name}": discovery} | self._db.writers(writers)

    async def _discover(self) -> Due | None:
        """Wake the store's other workers if it has deduplicated data. After that, no further step is due."""
        self._is_used = self._own.may_have_manifests(self._name)
        if not self._is_used and time.monotonic() > self._list_at:
            self._is_used = await self._lists_packs()
        if not self._is_used:
            return None
        for wake in (self._wake_repair, self._wake_sweep, self._wake_sampling):
            wake.set()
        return WHEN_WOKEN

    async def _lists_packs(self) -> bool:
        """List the data store to find out whether it holds deduplicated data (a pack or a manifest).

        A failed listing returns False and is retried after `_DISCOVER_S`. A complete listing is not repeated.
        """
        self._list_at += _DISCOVER_S
        with suppress(GatewayError, OSError):
            async with aclosing(self._store.pack_store.places()[0].names()) as objects:
                async for object_name, _, _ in objects:
                    if is_container(object_name):
                        return True
            self._list_at = math.inf
        return False

    @asynccontextmanager
    async def _repairing(self) -> AsyncIterator[None]:
        """Reset the repair of deduplicated data when its worker starts or restarts, and make a round due.

        An error may have interrupted the last round, so that round's findings are discarded.
        """
        self._repair = Repair(self._store)
        self._repair_at = 0.0
        yield

    async def _repair_if_due(self) -> Due | None:
        """Run a round of repair, unless the pause after the last round still lasts. Raises GatewayError and OSError.

        New corruption ends a pause, because downloads fail midway until their images are marked corrupt.
        """
        if not self._is_used:
            return WHEN_WOKEN
        repair = self._repair
        began = time.monotonic()
        if began < self._repair_at and not repair.has_news():
            return None
        try:
            self._check_mounted()
            if repair.has_news():
                self.is_examining = True
            await repair.run()
            if not repair.has_news():
                self.is_examining = False
            self._repair_at = time.monotonic() + _PACE.rest_s(time.monotonic() - began)
        finally:
            if repair.withheld or repair.released:
                self._own.rechecks += 1
            if repair.released:
                self._own.remote_rechecks += 1
            self._findings.damaged += repair.damaged_copies
            repair.withheld = repair.released = repair.damaged_copies = 0
        return None

    def _examine_anew(self) -> None:
        self._repair.is_stale = True

    @asynccontextmanager
    async def _sweeping(self) -> AsyncIterator[None]:
        """Reset the garbage collection of deduplicated data when its worker starts or restarts, and make a round due.

        An error may have interrupted the last round, so the next round reads its state from the database.
        """
        self._sweeper = None
        self._sweep_at = 0.0
        yield

    async def _sweep_if_due(self) -> Due | None:
        """Run a round of garbage collection if the store has new chores, or the last round has left work or is old.

        Raises GatewayError and OSError.
        """
        if not self._is_used:
            return WHEN_WOKEN
        chores = manifests.usage(self._database.read()).get(self._name, DedupUsage()).chores
        if chores == self.swept_chores and time.monotonic() < self._sweep_at:
            return None
        self._sweep_at = 0.0
        if self._sweeper is None:
            self._sweeper = _Sweeper(self._db, self._store, self._examine_anew, self._own, self._deletions)
        sweeper = self._sweeper
        try:
            self._check_mounted()
            if self._is_contested():
                raise DataUnavailable(
                    "this zone has several gateways that are not a group and might share the store: revoke all but one"
                )
            has_more = await sweeper.take_turn()
        except (GatewayError, OSError) as error:
            self.blocked_by = str(error)
            raise
        self.blocked_by = sweeper.sweep.describe_problem()
        self.swept_chores = -1 if has_more or sweeper.is_waiting else chores
        self._sweep_at = time.monotonic() + self._database.limits.lost_data_check_s
        return AT_ONCE if has_more else None

    async def _sample(self) -> Due | None:
        """Index the images without a server by their sampled chunk digests, where that is still missing.

        Later uploads can then find and reuse them. The entries are optional: a row that a full garbage collection pass
        has restored lacks them, for example.
        """
        if not self._is_used:
            return WHEN_WOKEN
        store = self._store
        async for key in store.keys(manifests.keys):
            if is_key(key) and is_unsampled_build(self._database.read(), store.name, key):
                began = time.monotonic()
                with suppress(GatewayError, OSError):  # sweeps and the repair report what can't be read
                    self._check_mounted()
                    if (manifest := await Manifest.open(store.pack_store, key)) is not None:
                        samples = await manifest.build_samples()
                        with self._database.transaction() as txn:
                            index_build(txn, store.name, key, samples)
                await _PACE.rest(time.monotonic() - began)
        return None

    def _check_mounted(self) -> None:
        if self._own.is_absent(self._name):
            raise DataUnavailable("the store's disk is not mounted")


class _Sweeper:
    """Schedules the incremental and the full garbage collection of one store, during one leader's term.

    `on_full_pass()` is called when a full pass begins.
    """

    def __init__(
        self,
        db: Database,
        store: MaintainedStore,
        on_full_pass: Callable[[], None],
        own: OwnStores,
        deletions: Deletions,
    ) -> None:
        self._deletions = deletions
        self._db = db
        self._store = store
        self._on_full_pass = on_full_pass
        self.sweep = Sweep(store)
        self._checkpoint_timers = Timers(db.running_clock, f"checkpoint in {store.name}")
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
            await sweep.find_undecided()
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
            self._rests_until = time.monotonic() + _PACE.rest_s(time.monotonic() - began)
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
        self._on_full_pass()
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
        timed = []
        for uuid in manifests.with_checkpoints(database.read(), name):
            with database.transaction() as txn:
                begun = manifests.checkpoint(txn, name, uuid)
                is_old = begun is not None and self._checkpoint_timers.elapsed_s(txn, begun.key) > KEEP_S
                if is_old or self._db.catalogue.get(txn, uuid) is None:
                    manifests.set_checkpoint(txn, name, uuid, None)
                elif begun is not None:
                    timed.append(begun.key)
        self._checkpoint_timers.retain(database, timed)


async def _pace(objects: int) -> None:
    await asyncio.sleep(objects / _PASS_OBJECTS_PER_S)
