"""Spot checks: every few seconds the leader probes a few copies in each data store, and last copies in the trash.

A missing copy starts the search for lost data, which can take hours. That copy is probed again until it reappears or
the registry knows of its loss. If it is a copy of another zone's image, its store is reported as unreadable meanwhile.
"""

import asyncio
from collections import defaultdict, deque
from itertools import chain, islice
from typing import TypeVar

from raftreg.service.workers import Due, Worker, Workers
from zonegw.blobs.evidence import MISSING, find_read_error
from zonegw.blobs.keys import is_valid
from zonegw.blobs.ledger import owners
from zonegw.blobs.ledger.trash import Trash, note_found
from zonegw.blobs.stores import OwnStores
from zonegw.database import replicas, schema
from zonegw.database.quarantine import skip_bad_record
from zonegw.database.subsystem import Database
from zonegw.records import Image, Location, TrashRow

# Object stores bill requests. A check probes one sample of each group and a few last copies, with up to six requests
# each.
_CHECKS_PER_RETRY = 6
_LAST_COPIES_AT_ONCE = 2
_INTERVAL_MIN_S = 0.1
# How many rows of the ledger's `owners` table a check reads to find its next samples. They take a few milliseconds.
_ROWS_AT_ONCE = 128
_PAUSE_S = 0.01
_SAMPLES_MAX = 8

Key = TypeVar("Key")
_Group = tuple[str, bool]
"""A group of copies that is sampled separately: a store's name, and whether the copies are of other zones' images."""
_Sample = tuple[str, str]
"""A copy to probe: the image's UUID and the data key."""


class SpotChecks:
    """Probes samples of this zone's copies, to notice quickly when a data store or a last copy becomes unreadable.

    `stores` maps each store whose copies of other zones' images are unreadable to the reason. `kept` does the same for
    unreadable last copies, by image number. Both hold only what failed twice in a row, and are None until the first
    result.
    """

    def __init__(self, db: Database, own: OwnStores, trash: Trash) -> None:
        self._store = db.store
        self._catalogue = db.catalogue
        self._own = own
        self._trash = trash
        self._samples: dict[_Group, deque[_Sample]] = defaultdict(lambda: deque(maxlen=_SAMPLES_MAX))
        self._after = b""
        self._failed: dict[_Group, tuple[_Sample, str]] = {}
        # Why each last copy is unreadable, or None, by image number. The least recently probed copy comes first.
        self._last: dict[int, str | None] = {}
        self._rechecks = 0
        self._has_collected = False
        # What the previous check of each kind found; None before the first check.
        self._stores_before: dict[str, str] | None = None
        self._kept_before: dict[int, str] | None = None
        self.stores: dict[str, str] | None = None
        self.kept: dict[int, str] | None = None

    def describe_problem(self) -> str | None:
        """Return the status message about an unreadable data store or last copy, if there is one."""
        stores = (f"data store {name} can't be read: {why}" for name, why in (self.stores or {}).items())
        kept = self.kept or {}
        last = (f"{len(kept)} last copies can't be read, such as image {number}: {why}" for number, why in kept.items())
        return next(chain(stores, last), None)

    def note(self, image: Image) -> None:
        """Add the image's copies in this zone to the samples that the spot checks probe."""
        is_foreign = image["home_zone"] != self._own.zone or self._own.zone in replicas.of(image)
        for location in self._active(image):
            sample = (image["uuid"], location["key"])
            samples = self._samples[location["store"], is_foreign]
            if sample not in samples:
                samples.appendleft(sample)

    def _active(self, image: Image) -> list[Location]:
        here = (
            location
            for location in image["locations"]
            if (location["zone"], location["status"]) == (self._own.zone, "active")
        )
        return [
            location
            for location in here
            if is_valid(location["key"]) and owners.owns(self._store.committed(), image, location)
        ]

    def workers(self) -> Workers:
        """Return the workers that probe sample copies in each data store, and the last copies in the trash."""
        period_s = max(_INTERVAL_MIN_S, self._store.limits.lost_data_retry_s / _CHECKS_PER_RETRY)
        return {
            "spot checks": Worker(self._update_stores, period_s),
            "spot checks of last copies": Worker(self._update_kept, period_s),
        }

    async def _update_stores(self) -> Due | None:
        if not self._has_collected:
            if self._catalogue.position(self._store.committed()) is None:
                return Due(self._store.limits.retry_delay_max_s)
            await self._collect_all()
            self._has_collected = True
        failures = await self._check_stores()
        self.stores = _repeated(failures, self._stores_before)
        self._stores_before = failures
        if self.stores is not None:
            self._collect()
        return None

    async def _update_kept(self) -> None:
        failures = await self._check_last_copies()
        self.kept = _repeated(failures, self._kept_before)
        self._kept_before = failures

    async def _collect_all(self) -> None:
        """Scan the whole ledger for sample copies, so that even a store with very few copies gets probed."""
        self._after = b""
        while self._collect():  # noqa: ASYNC110
            await asyncio.sleep(_PAUSE_S)

    def _collect(self) -> bool:
        """Take sample copies from the next batch of ledger rows, whose order is random.

        Return whether more rows may follow.
        """
        read = self._store.committed()
        rows, next_key = read.page(schema.OWNERS, self._after, _ROWS_AT_ONCE)
        for key, row in rows:
            with skip_bad_record("the owner of a copy"):
                if image := self._catalogue.registered(read, read.decode(schema.OWNERS, key, row)["uuid"]):
                    self.note(image)
        self._after = next_key or b""
        return bool(self._after)

    def _location(self, sample: _Sample) -> Location | None:
        """Return the sample's location, or None if the registry no longer lists it as an active copy."""
        with skip_bad_record(f"image {sample[0]}"):
            image = self._catalogue.registered(self._store.committed(), sample[0])
            return next(
                (location for location in (self._active(image) if image else ()) if location["key"] == sample[1]), None
            )
        return None

    async def _check_stores(self) -> dict[str, str]:
        if spent := [group for group in self._samples if self._choose_sample(group) is None]:
            for group in spent:
                del self._samples[group]
            await self._collect_all()
        failed = dict[_Group, tuple[_Sample, str]]()
        unresponsive = dict[str, str]()
        for group in list(self._samples):
            self._samples[group].rotate(-1)
            if (chosen := self._choose_sample(group)) is None:
                continue
            sample, location = chosen
            if why := await self._probe(location, unresponsive):
                failed[group] = sample, why
            is_missing = why == MISSING
            was_missing = self._failed.get(group) == (sample, MISSING)
            if is_missing != was_missing:
                self._own.misses += 1
        self._failed = failed
        return {store: why for (store, is_foreign), (_, why) in sorted(failed.items()) if is_foreign}

    def _choose_sample(self, group: _Group) -> tuple[_Sample, Location] | None:
        """Choose the next copy to probe in a data store, and return it with its location; None if no sample is left.

        A copy whose last probe failed comes first.
        """
        samples = (*self._failed.get(group, ())[:1], *self._samples[group])
        return next(((sample, location) for sample in samples if (location := self._location(sample))), None)

    async def _check_last_copies(self) -> dict[int, str]:
        """Probe last copies, and return the reason for each unreadable one by image number.

        This probes new last copies and a few known ones. It probes all if a result has changed or data were found
        missing.
        """
        copies = dict[int, TrashRow]()
        unresponsive = dict[str, str]()
        after = ""
        while rows := list(islice(self._trash.last_copies(self._store.committed(), after), _ROWS_AT_ONCE)):
            copies |= {number: row for row in rows if (number := row["image"]["number"])}
            after = rows[-1]["image"]["uuid"]
            await asyncio.sleep(_PAUSE_S)
        last = self._last = {number: why for number, why in self._last.items() if number in copies}
        probes_all = self._rechecks != self._own.rechecks
        self._rechecks = self._own.rechecks
        for place, number in enumerate([*last, *copies.keys() - last.keys()]):
            if probes_all or place < _LAST_COPIES_AT_ONCE or number not in last:
                faults = [await self._probe(location, unresponsive) for location in copies[number]["locations"]]
                why = None if None in faults else next(iter(faults), MISSING)
                previous = last.pop(number, why)
                probes_all |= bool(previous) != bool(why)
                last[number] = why
                was_there = any(location["status"] == "active" for location in copies[number]["locations"])
                has_changed = why == MISSING if was_there else why is None
                if has_changed:
                    with self._store.transaction() as txn:
                        note_found(txn, copies[number]["image"]["uuid"], is_there=not was_there)
                        self._trash.request_review(txn)
        return {number: why for number, why in sorted(last.items()) if why}

    async def _probe(self, location: Location, unresponsive: dict[str, str]) -> str | None:
        return await find_read_error(self._own, self._store.committed(), location, unresponsive)


def _repeated(failures: dict[Key, str], before: dict[Key, str] | None) -> dict[Key, str] | None:
    """Return the read failures that two consecutive spot checks found, so that a transient error raises no alert.

    `before` is None at the first check. If that check has failures, the result is None: not yet known.
    """
    if before is None:
        return None if failures else {}
    return {key: why for key, why in failures.items() if key in before}
