"""The scrub: verifies stored image data once per `[scrub] period_h`, at a bounded rate, and replaces corrupt copies.

Each gateway reads its own disks and its cache. The leader also reads the shared directories and, with `[scrub]
object_stores`, the stores in Swift, S3 and Ceph. A pass resumes after a restart.

A gateway replaces its corrupt files from the other gateways of its group. If none has the data, they are lost to the
zone, and `zonegw.copies.lost_data` fetches them from another store or zone.
"""

import asyncio
import logging
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import aclosing, asynccontextmanager, contextmanager, suppress
from functools import partial
from typing import Annotated, TypedDict

from raftreg.model.api_schema import Count, NonNegative
from raftreg.service.backoff import Backoff
from raftreg.service.figures import Figure
from raftreg.service.problems import Problem
from raftreg.service.workers import Worker, Workers
from zonegw.blobs import keys
from zonegw.blobs.checks import CACHE, Checks, Copy
from zonegw.blobs.data import Data
from zonegw.blobs.dedup import layout, pack_store
from zonegw.blobs.dedup.steps import NoteSuspects
from zonegw.blobs.dedup.trust import Trust
from zonegw.blobs.ledger import manifests, owners, pack_references
from zonegw.blobs.mounts import Mounts
from zonegw.blobs.remote.expected import Expected
from zonegw.blobs.steps import Handlers, SendStep, Step
from zonegw.blobs.stores import OwnStores
from zonegw.database import schema
from zonegw.database.quarantine import skip_bad_record
from zonegw.database.store import Store
from zonegw.database.subsystem import Database
from zonegw.database.table import MetaRow
from zonegw.errors import DataUnavailable, GatewayError, NotFound
from zonegw.records import ScrubPosition
from zonegw.stores.filesystem import FilesystemStore
from zonegw.stores.interface import is_container

logger = logging.getLogger(__name__)

POLL_S = 1.0
# A gateway that has just started, or changed its role, has more urgent work than a pass that is due.
_SETTLE_S = 600.0
_CHECKSUMS_POLL_S = 3600.0
_SAVE_US = 60_000_000
_HOUR_US = 3_600_000_000
# The cost of looking up one key, in bytes of the rate limit.
LOOKUP_BYTES = 64 << 10
# The prefix of a saved position that names a family of manifests. It sorts after all keys and packs.
_LISTED = "~~"
# A pass waits this long for a failing store, or this fraction of a short period. Then it leaves the store unverified.
_STORE_WAIT_S = 3600.0
_STORE_WAIT_PART = 0.1
_RETRY_MAX_S = 60.0
# The throughput of a pass counts as measured after this fraction of the period.
_MEASURED_PART = 0.1


class Recheck(Step[None]):
    """A step that makes the leader search for lost data, as after a gateway has found copies missing.

    With `remote`, the search includes Swift, S3 and Ceph stores. With `scrub`, a scrub of the shared stores starts too.
    """

    scrub: bool = False
    remote: bool = False


class _Pass:
    """The recurring scrub pass over a set of `stores`. Its progress is saved in `database`, in `row`."""

    def __init__(self, database: Store, row: MetaRow[ScrubPosition], stores: list[str]) -> None:
        self._database = database
        self._row = row
        self.stores = stores
        self.is_wanted = False
        self._worker_started_at = 0.0

    @asynccontextmanager
    async def settling(self) -> AsyncIterator[None]:
        """Record when the scrub worker starts, so that a scheduled pass can wait until the gateway has settled."""
        self._worker_started_at = asyncio.get_running_loop().time()
        yield

    def worker_age_s(self) -> float:
        return asyncio.get_running_loop().time() - self._worker_started_at

    def position(self) -> ScrubPosition:
        position = self._database.committed().row(self._row)
        return position or {"began_us": 0, "ended_us": None, "after": None}

    async def save(self, position: ScrubPosition) -> None:
        await self._database.ready()
        with self._database.transaction() as txn:
            txn.set_row(self._row, position)
        await self._database.durable()


class ScrubStatus(TypedDict):
    """The results of this gateway's checks of image data."""

    data_damaged: Annotated[
        Count,
        Figure(
            "The number of copies of image data that are marked corrupt and not repaired yet.", metric="data_damaged"
        ),
    ]
    data_damage_found: Annotated[
        Count,
        Figure(
            "The number of corrupt copies of image data that this process has found since it started.",
            metric="data_damage_found",
        ),
    ]
    data_checked_bytes: Annotated[
        Count,
        Figure("Bytes of image data that this process has compared with their sha512.", metric="data_checked_bytes"),
    ]
    data_scrub_age_s: Annotated[
        NonNegative | None,
        Figure(
            "Seconds since the last scrub of image data ended; unknown before the first has ended.",
            metric="data_scrub_age_seconds",
        ),
    ]


class Scrub:
    """Verifies the stored image data periodically, and replaces corrupt files. `local` is this machine's own
    database.
    """

    def __init__(
        self, db: Database, local: Store, own: OwnStores, mounts: Mounts, checks: Checks, ask: SendStep
    ) -> None:
        self._db = db
        self._local = local
        self._mounts = mounts
        store = db.store
        rules = db.config.scrub
        self._store = store
        self._own = own
        self._checks = checks
        self._ask = ask
        self._now_us = db.now_us
        self._period_us = rules.period_h * _HOUR_US
        objects = [backend.name for backend in own.remote() if rules.object_stores]
        self._disks = _Pass(
            local, schema.SCRUB_DISKS, [backend.name for backend in own.files() if not backend.is_shared]
        )
        self._shared = _Pass(
            store, schema.SCRUB_SHARED, [backend.name for backend in own.files() if backend.is_shared] + objects
        )
        self._replace_at = 0.0
        self.problem = Problem("damage", logger, self._describe_problem, level=logging.DEBUG)

    def handlers(self) -> Handlers:
        return {Recheck: self._recheck}

    async def _recheck(self, step: Recheck) -> None:
        self._own.rechecks += 1
        if step.remote or step.scrub:
            self._own.remote_rechecks += 1
        if not step.scrub:
            return
        self._shared.is_wanted = True
        for store in manifests.usage(self._store.read()):
            with self._store.transaction() as txn:  # a full pass finds missing packs
                manifests.request_full_pass(txn, store)

    async def begin(self) -> None:
        """Request a scrub pass, which starts now or after the running one."""
        self._disks.is_wanted = True
        await self._ask(Recheck(scrub=True))

    def trust(self, store: str) -> Trust:
        """Return the rule for which packs in `store` a new image may reuse without verifying them.

        A verification is valid for two scrub periods: that much time lies between the start of one slow pass and the
        end of the next.
        """
        scrubbed_us = max(scan.position().get("packs_us", {}).get(store, 0) for scan in (self._disks, self._shared))
        now_us = self._now_us()
        return Trust(self._store.committed, store, scrubbed_us, max(0, now_us - int(2 * self._period_us)), now_us)

    # Status.

    def damaged(self) -> list[str]:
        """Return the keys of the corrupt copies that this gateway knows of, and that are not replaced yet."""
        aside = [key for files in self._own.files() for key in sorted(files.damaged)]
        return aside + owners.damaged(self._store.committed())

    def _describe_problem(self) -> str | None:
        if not (damaged := self.damaged()):
            return None
        image = owners.owner(self._store.committed(), damaged[0])
        return f"{len(damaged)} copies of image data are corrupt and not replaced yet, among them one of image {image}"

    def document(self) -> ScrubStatus:
        positions = [scan.position() for scan in (self._disks, self._shared) if scan.stores or scan is self._disks]
        ended_us = min(position["ended_us"] or 0 for position in positions)
        findings = self._checks.findings
        return {
            "data_damaged": len(self.damaged()),
            "data_damage_found": findings.damaged,
            "data_checked_bytes": findings.checked_bytes,
            "data_scrub_age_s": max(0, self._now_us() - ended_us) / 1e6 if ended_us else None,
        }

    def verified(self, *, shared: bool) -> dict[str, int]:
        """Return, by store, the start time of the last scrub pass that read all its data, in Unix microseconds. That
        pass may have found corruption.

        `shared` selects the shared stores; otherwise the result covers this gateway's own disks.
        """
        scan = self._shared if shared else self._disks
        return {store: at_us for store, at_us in scan.position().get("verified_us", {}).items() if store in scan.stores}

    def _own_passes(self) -> list[_Pass]:
        return [self._disks, self._shared] if self._store.is_writable and self._shared.stores else [self._disks]

    def stores_by_pass(self) -> list[list[str]]:
        """Return the names of the stores that this gateway scrubs, as one list for each of its passes."""
        return [scan.stores for scan in self._own_passes()]

    def progress(self) -> tuple[int, float]:
        """Return the bytes that this gateway's running passes have read, and their average bytes per second.

        The throughput is infinite until a pass has run long enough to measure it.
        """
        read_bytes = 0
        rate = 0.0
        is_known = False
        for position in map(_Pass.position, self._own_passes()):
            if "read_bytes" not in position:
                continue
            age_us = self._now_us() - position["began_us"]
            if age_us <= 0:
                continue
            is_running = position["after"] is not None
            rate += position["read_bytes"] * 1e6 / (age_us if is_running else self._period_us)
            if is_running:
                read_bytes += position["read_bytes"]
                is_known |= age_us > _MEASURED_PART * self._period_us
        return read_bytes, rate if is_known else math.inf

    # Workers.

    def workers(self) -> Workers:
        """Return the workers for the scrub passes, the removal of unused checksums, and the repair of corrupt
        files.
        """
        workers = {
            "scrub" if scan is self._disks else "scrub of shared stores": Worker(
                partial(self._run_pass_if_due, scan), POLL_S, waits_first=True, scope=scan.settling
            )
            for scan in self._own_passes()
        }
        return workers | {
            "removal of checksums": Worker(self._remove_unused_checksums, _CHECKSUMS_POLL_S, waits_first=True),
            "repair of corrupt files": Worker(
                self._replace_damaged, POLL_S, waits_first=True, retry_on=(GatewayError,)
            ),
        }

    async def _run_pass_if_due(self, scan: _Pass) -> None:
        """Finish an interrupted pass, or run a new pass if one is requested or due."""
        position = scan.position()
        is_due = not 0 <= self._now_us() - position["began_us"] < self._period_us
        if position["after"] is not None:
            await self._continue_pass(scan, position)
        elif scan.is_wanted or (is_due and scan.worker_age_s() >= min(_SETTLE_S, self._period_us / 1e6)):
            scan.is_wanted = False
            position = self._start_position(scan, position)
            await scan.save(position)
            await self._continue_pass(scan, position)

    def _start_position(self, scan: _Pass, last: ScrubPosition) -> ScrubPosition:
        now_us = self._now_us()
        has_catalogue = self._db.catalogue.position(self._store.committed()) is not None
        return last | {
            "began_us": now_us,
            "after": "",
            "gapless": dict.fromkeys(scan.stores, now_us),
            "read_bytes": 0,
            "knows_keys": self._db.feed_state.has_caught_up if self._store.is_writable else has_catalogue,
        }

    async def _continue_pass(self, scan: _Pass, position: ScrubPosition) -> None:
        saved_us = self._now_us()
        after = position["after"] or ""
        gapless = position.get("gapless", {})
        position["gapless"] = {name: gapless[name] for name in scan.stores if gapless.get(name) == position["began_us"]}
        while (key := owners.next_key(self._store.committed(), after)) is not None:
            await self._pace(position, LOOKUP_BYTES)
            if keys.is_valid(key):
                for store in scan.stores:
                    check = partial(self._check_whole, Copy(store, key), position)
                    await self._check_with_retries(scan, position, store, key, check)
            after = key
            if abs(self._now_us() - saved_us) > _SAVE_US:
                saved_us = self._now_us()
                await scan.save(position | {"after": after})
        for store in sorted(scan.stores):
            await self._check_with_retries(
                scan, position, store, "all data", partial(self._check_store, store, scan, position)
            )
        position["packs_us"] = position.get("packs_us", {}) | {
            store: at_us for store, at_us in position["gapless"].items() if self._own.may_have_manifests(store)
        }
        if self._store.is_writable:
            await self._check_listed(scan, position)
        if scan is self._disks:
            for key in list(self._checks.cache.files()):
                with _attempt(f"the check of data key {key}"):
                    await self._check_whole(Copy(CACHE, key), position)
        for files in self._own.files():
            if files.name in scan.stores:
                for key in sorted(files.damaged):
                    await self._restore_if_intact(files, key)
        if position.get("knows_keys"):
            verified = position.get("verified_us", {}) | position["gapless"]
            position["verified_us"] = {store: at_us for store, at_us in verified.items() if store in scan.stores}
        await scan.save(position | {"after": None, "ended_us": self._now_us()})

    async def _check_with_retries(
        self, scan: _Pass, position: ScrubPosition, store: str, what: str, check: Callable[[], Awaitable[None]]
    ) -> None:
        """Run `check`, and retry it on failure, so that a short outage doesn't invalidate a pass that takes weeks.

        After a timeout, or once a new pass is requested, give up: this pass then doesn't count as verifying `store`.
        """
        left_s = min(_STORE_WAIT_S, _STORE_WAIT_PART * self._period_us / 1e6)
        backoff = Backoff(POLL_S, _RETRY_MAX_S)
        while True:
            with _attempt(f"the check of {what} in store {store}"):
                await self._require_mounted(store)
                await check()
                await self._require_mounted(store)
                return
            if store not in position["gapless"] or left_s <= 0 or scan.is_wanted:
                position["gapless"].pop(store, None)
                return
            pause_s = min(backoff.next_s(), left_s)
            await asyncio.sleep(pause_s)
            left_s -= pause_s

    async def _require_mounted(self, store: str) -> None:
        """Raise DataUnavailable if the store's directory is unmounted or hangs. Unmounted, it would merely seem
        empty.
        """
        files = self._own.get(store)
        if isinstance(files, FilesystemStore) and (files.is_absent or not await files.reachable()):
            raise DataUnavailable("the store's disk is not mounted, or hangs")

    async def _pace(self, position: ScrubPosition, size: int) -> None:
        await self._checks.findings.pace(size)
        _count(position, size)

    async def _check_whole(self, copy: Copy, position: ScrubPosition) -> None:
        if (data := await self._checks.data_of(copy)) is not None:
            await self._checks.check(copy, data)
            _count(position, data.size)

    async def _check_store(self, store: str, scan: _Pass, position: ScrubPosition) -> None:
        """Verify each pack and manifest of the store once, then check that the store is still reachable.

        Resuming relies on listings being ordered by at least the first two characters of the names.
        """
        if self._own.may_have_manifests(store):
            here = self._own.pack_stores[store].places()[0]
            saved_us = self._now_us()
            async with aclosing(here.names()) as objects:
                async for name, size, _ in objects:
                    reached = f"~{store} {name[:2]}"  # after all keys
                    if not is_container(name) or reached < (position["after"] or ""):
                        continue
                    await self._pace(position, max(size, LOOKUP_BYTES))
                    check = partial(self._check_container, store, pack_store.Copy(here, name, size))
                    await self._check_with_retries(scan, position, store, name, check)
                    if abs(self._now_us() - saved_us) > _SAVE_US:
                        saved_us = self._now_us()
                        position["after"] = reached
                        await scan.save(position)
        await self._local.writer(self._mounts.identify)
        if not await self._own.reaches(store):
            raise DataUnavailable("the store does not respond")

    async def _check_container(self, store: str, copy: pack_store.Copy) -> None:
        """Verify one pack or manifest. If it is corrupt, record that durably at the leader before returning."""
        with suppress(NotFound):
            index = await copy.verified_index()
            if index is None or index.lost:
                container = layout.id_of(copy.name)
                self._own.pack_stores[store].suspect(container)
                logger.warning("%s in store %s is corrupt or lacks chunks", copy.name, store)
                await self._ask(NoteSuspects(store, [container]))
            self._checks.findings.checked_bytes += copy.size

    async def _check_listed(self, scan: _Pass, position: ScrubPosition) -> None:
        """Verify the sha512 of copies that were assembled from another zone's chunk lists, and so were not hashed on
        arrival.

        Of the backups of one server's disk, only the latest such copy is read; if it fails, the earlier ones follow.
        """
        read = self._store.committed
        saved_us = self._now_us()
        after = position["after"] or ""
        family = after.removeprefix(_LISTED) if after.startswith(_LISTED) else ""
        while family := next(pack_references.all_members(read(), f"{family}/"), "").partition(".")[0]:
            await self._pace(position, LOOKUP_BYTES)
            for key, row in sorted(manifests.members(read(), family).items(), key=lambda member: -member[1].serial):
                if row.is_listed and row.store in scan.stores and await self._has_its_sha512(Copy(row.store, key)):
                    _count(position, row.size or 0)
                    break
            if abs(self._now_us() - saved_us) > _SAVE_US:
                saved_us = self._now_us()
                await scan.save(position | {"after": _LISTED + family})

    async def _has_its_sha512(self, copy: Copy) -> bool:
        with _attempt(f"the check of data key {copy.key}"):
            data = await self._own.find_in(copy.store, copy.key)
            return data is not None and await self._checks.check(copy, data)
        return False

    async def _restore_if_intact(self, files: FilesystemStore, key: str) -> None:
        """Move a quarantined file back if its sha512 is right again: the fault was in the I/O path, not in the data."""
        with _attempt(f"the check of data key {key}"):
            measured = await self._checks.measure(Data.in_file(*await files.quarantined_file(key)), is_paced=True)
            if measured is not None and measured.sha512 == self._checks.expected(Copy(files.name, key)):
                await files.restore_quarantined(key)
                self._own.shortfalls += 1

    async def _remove_unused_checksums(self) -> None:
        cached = self._checks.cache.files()
        await self._own.checksums.remove_unused(
            lambda key: key in cached or (keys.is_valid(key) and owners.owner(self._store.committed(), key) is not None)
        )

    async def _replace_damaged(self) -> None:
        """Replace the corrupt files, and report missing copies to the leader. Raises GatewayError.

        Without new findings, this does nothing until `lost_data_retry_s` after the last attempt.
        """
        own = self._own
        clock = asyncio.get_running_loop().time
        shortfalls = own.shortfalls
        misses = own.misses
        if not (shortfalls or misses) and clock() < self._replace_at:
            return
        for files in own.files():
            for key in sorted(files.damaged):
                await self._replace(files, key)
        self._replace_at = clock() + self._store.limits.lost_data_retry_s
        if shortfalls or misses:
            await self._ask(Recheck(remote=misses > 0))
            own.shortfalls -= shortfalls
            own.misses -= misses

    async def _replace(self, files: FilesystemStore, key: str) -> None:
        with _attempt(f"the repair of data key {key}"):
            sha512 = self._checks.expected(Copy(files.name, key))
            if sha512 is None:
                return
            good = await self._own.find_elsewhere(files.name, key)
            if good is None:
                return
            async with aclosing(good.whole(self._store.limits.data_chunk_bytes)) as body:
                await files.write(key, Expected(key, good.size, sha512, None, ()).verified(body), good.size)
            logger.warning("replaced the corrupt file of data key %s in store %s by a good copy", key, files.name)
            if self._checks.expected(Copy(files.name, key)) is None:  # they were deleted meanwhile
                await files.delete(key)


def _count(position: ScrubPosition, size: int) -> None:
    if "read_bytes" in position:  # the field is optional
        position["read_bytes"] += size


@contextmanager
def _attempt(what: str) -> Iterator[None]:
    try:
        with skip_bad_record(what):
            yield
    except (GatewayError, OSError) as error:
        logger.warning("%s has failed, will retry: %s", what, error)
