"""Reports when the scrub last verified each of the zone's stores, and whether it is fast enough for its period."""

import asyncio
import logging
import math
from collections import Counter
from typing import Annotated, TypedDict

from raftreg.model.api_schema import Count
from raftreg.service.figures import Figure
from raftreg.service.pacing import Pace
from raftreg.service.problems import Problem
from raftreg.service.workers import WHEN_WOKEN, Due, Worker
from zonegw.blobs import scrub
from zonegw.blobs.cache.data_cache import DataCache
from zonegw.blobs.ledger import manifests, owners
from zonegw.blobs.steps import Handlers, SendStep, Step
from zonegw.blobs.stores import OwnStores
from zonegw.database import schema
from zonegw.database.quarantine import skip_bad_record
from zonegw.database.subsystem import Database
from zonegw.errors import GatewayError

logger = logging.getLogger(__name__)

# A count of the data reads a row for each data key, and its result changes slowly.
_PACE = Pace(busy_share=0.005, rest_max_s=3600.0)
_KEYS_AT_ONCE = 64


class NoteVerified(Step[None]):
    """A step that reports to the leader when a gateway last verified each store on its own disks."""

    gateway: str
    verified_us: dict[str, int]


class Verified:
    """Collects when the scrub last verified each of the zone's data stores. The registry uses these times in its report
    on the servers' backups.
    """

    def __init__(self, db: Database, own: OwnStores, passes: scrub.Scrub, ask: SendStep) -> None:
        self._db = db
        self._own = own
        self._scrub = passes
        self._ask = ask

    def handlers(self) -> Handlers:
        return {NoteVerified: self._note}

    async def _note(self, step: NoteVerified) -> None:
        with self._db.store.transaction() as txn:
            txn.put_row(schema.SCRUB_VERIFIED, step.gateway.encode(), step.verified_us)

    def _noted(self, gateway: str) -> dict[str, int]:
        return self._db.store.committed().row(schema.SCRUB_VERIFIED, gateway.encode()) or {}

    def of_zone(self) -> dict[str, int]:
        """Return when each store was last verified completely, in microseconds since the Unix epoch.

        A store on the separate disks of a group has the oldest time of all gateways. A store is left out if it was
        never verified, or if its time is in the future.
        """
        times = self._scrub.verified(shared=False)
        now_us = self._db.now_us()
        for noted in map(self._noted, self._own.gateways()[1:]):
            times = {store: min(at_us, noted.get(store, 0)) for store, at_us in times.items()}
        times |= self._scrub.verified(shared=True)
        return {store: at_us for store, at_us in sorted(times.items()) if 0 < at_us <= now_us}

    def worker(self) -> Worker:
        """Return the worker that reports this gateway's verification times to its group's leader when they change."""
        return Worker(self._report_if_changed, scrub.POLL_S, waits_first=True, retry_on=(GatewayError,))

    async def _report_if_changed(self) -> Due | None:
        if not (gateways := self._own.gateways()):
            return WHEN_WOKEN  # a single gateway has no leader to report to
        times = self._scrub.verified(shared=False)
        if times != self._noted(gateways[0]):
            await self._ask(NoteVerified(gateways[0], times))
        return None


class ThroughputStatus(TypedDict):
    """Whether the scrub is fast enough."""

    data_scrub_needed_bytes_per_s: Annotated[
        Count,
        Figure(
            "The bytes per second that this gateway's scrub must read to verify all data within its period.",
            metric="data_scrub_needed_bytes_per_second",
        ),
    ]
    data_scrub_bytes_per_s: Annotated[
        Count,
        Figure(
            "The scrub's throughput in bytes per second: the configured value, or the average of a pass that is "
            "slower.",
            metric="data_scrub_bytes_per_second",
        ),
    ]


class Throughput:
    """Compares the throughput of this gateway's scrub with what is needed to read all data in one period."""

    def __init__(self, db: Database, own: OwnStores, passes: scrub.Scrub, cache: DataCache) -> None:
        self._db = db
        self._own = own
        self._scrub = passes
        self._cache = cache
        self._rules = db.config.scrub
        self._data_bytes = 0
        self.problem = Problem("scrub throughput", logger, self._describe_problem)

    def _rates(self) -> tuple[int, int]:
        """Return the throughput that the scrub needs to keep its period, and its actual throughput, in bytes per
        second.
        """
        read_bytes, measured = self._scrub.progress()
        needed = max(self._data_bytes, read_bytes) / (self._rules.period_h * 3600)
        return math.ceil(needed), int(min(self._rules.bytes_per_s, measured))

    def document(self) -> ThroughputStatus:
        needed, present = self._rates()
        return {"data_scrub_needed_bytes_per_s": needed, "data_scrub_bytes_per_s": present}

    def _describe_problem(self) -> str | None:
        needed, present = self._rates()
        rules = self._rules
        if needed <= present:
            return None
        needs = f"the scrub needs {needed} bytes/s to read all data within scrub.period_h ({rules.period_h:g} h)"
        if needed > rules.bytes_per_s:
            return f"{needs}, but scrub.bytes_per_s is {rules.bytes_per_s}: raise it"
        return f"{needs}, but has averaged {present} in this pass: look for a slow or unreachable data store"

    def worker(self) -> Worker:
        """Return the worker that recomputes how many bytes the scrub must read in one period."""
        return Worker(self._recount, scrub.POLL_S, waits_first=True, pace=_PACE)

    async def _recount(self) -> None:
        self._data_bytes = await self._count()

    async def _count(self) -> int:
        """Estimate the bytes that this gateway's scrub reads in one period, without sending requests to the stores."""
        db = self._db
        key = ""
        count = 0
        sizes = Counter[str]()
        latest = dict[str, tuple[int, int]]()
        passes = self._scrub.stores_by_pass()
        stores = {store for pass_stores in passes for store in pass_stores}
        files = {file_store.name: file_store.used_bytes for file_store in self._own.files()}
        while True:
            rows = db.store.committed()
            key = owners.next_key(rows, key) or ""
            if not key:
                break
            with skip_bad_record(f"the size of data key {key}"):
                if (row := manifests.get(rows, key)) is None:
                    locations = db.catalogue.data_locations(rows, owners.owner(rows, key) or "")
                    sizes.update(
                        {location["store"]: location["size"] or 0 for location in locations if location["key"] == key}
                    )
                elif row.is_listed and row.store in stores and db.store.is_writable:
                    latest[row.family] = max(latest.get(row.family, (0, 0)), (row.serial, row.size or 0))
            count += 1
            if count % _KEYS_AT_ONCE == 0:
                await asyncio.sleep(0)
        usage = manifests.usage(rows)
        sizes.update({store: totals.stored_bytes for store, totals in usage.items()})
        # A file store's usage omits adopted files, and a gateway of a group has only some of the zone's files.
        stored = sum(max(files.get(store, 0), sizes[store] if self._own.is_shared(store) else 0) for store in stores)
        # A manifest and its image's last pack may be smaller than the minimum that the scrub charges per object.
        lookups = (count + len(latest)) * len(passes) + 2 * sum(usage[store].images for store in stores & usage.keys())
        return stored + sum(size for _, size in latest.values()) + lookups * scrub.LOOKUP_BYTES + self._cache.used_bytes
