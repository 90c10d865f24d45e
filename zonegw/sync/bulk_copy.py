"""Bulk copy: fills an empty catalogue with all images of a large cloud.

Put one by one, each image would rewrite a dozen pages of the database, and leave them half empty. So the rows of all
tables are first sorted on the disk (`spool`), and then appended. The indexes come first: readers ignore entries without
an image, and an image that clients can change has all of its entries.

The progress is a row that commits with the work. The spool belongs to one machine: without it the copy is given up.
"""

import asyncio
import logging
import shutil
import struct
from bisect import bisect_right
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from itertools import repeat
from typing import Annotated, TypedDict
from uuid import uuid4

import msgspec

from raftreg.service.figures import Figure
from zonegw.database import listing, replicas, schema, usage
from zonegw.database.quarantine import skip_bad_record
from zonegw.database.store import Txn, pack, pages, u64, unpack, uuid_text
from zonegw.database.subsystem import Database
from zonegw.database.table import AnyStoredTable, AnyTable, UuidKey
from zonegw.records import BulkCopyProgress, Image, Position
from zonegw.sync import registry_images
from zonegw.sync.bulk_reads import Batch, BulkReads, OnFailure
from zonegw.sync.intake import DataLifecycle, Intake
from zonegw.sync.spool import Spool, SpoolLost

logger = logging.getLogger(__name__)

# The fewest images for which a bulk copy pays off. Fewer take only a few seconds if stored one by one.
IMAGES_MIN = 10_000
# The size of the records that are sorted in memory at once; about 15,000 images.
RUN_BYTES = 32 << 20
# The work between two yields to the event loop: some milliseconds, also in a group.
STEP_IMAGES = 200
STEP_ROWS = 2000

_TABLES: tuple[AnyStoredTable, ...] = (schema.LISTING, schema.NUMBERS, schema.CATALOGUE)
# The header of a catalogue row in the spool: key, number, whether the zone has or needs the image's data, and usage.
_HEAD = struct.Struct(f">16sQ?{usage.SHARE_BYTES}s")


class BulkCopyStatus(TypedDict):
    """The progress of a bulk copy."""

    images: Annotated[int, Figure("The number of image records that the gateway expects to copy.")]
    fetched: Annotated[int, Figure("The number of image records received from the registry so far.")]
    percent: Annotated[
        int,
        Figure("The progress from 0 to 100. Fetching the records and writing them to the catalogue count half each."),
    ]


def document(txn: Txn) -> BulkCopyStatus | None:
    """Return the bulk copy's progress for the status, or None without a copy. Fetching and writing count 50 % each."""
    if (progress := txn.row(schema.BULK_COPY)) is None:
        return None
    fetched = 1 if progress.after is None else min(1, progress.fetched / max(1, progress.images))
    percent = int(50 * (fetched + progress.written_bytes / max(1, progress.spooled_bytes)))
    return {"images": progress.images, "fetched": progress.fetched, "percent": percent}


def end(txn: Txn) -> None:
    """Delete the bulk copy's progress row. After a complete copy, do so in the transaction that sets the feed
    position.
    """
    txn.delete(schema.BULK_COPY)


async def batches(reads: BulkReads, on_failure: OnFailure, after: int, since: int = 0) -> AsyncGenerator[Batch]:
    """Yield the registry's images after the image number `after` in batches, prefetching the next batch."""
    next_batch = asyncio.create_task(reads.batch(after, since, on_failure))
    try:
        while (batch := await next_batch).next is not None:
            next_batch = asyncio.create_task(reads.batch(batch.next, since, on_failure))
            yield batch
        yield batch
    finally:
        next_batch.cancel()
        await asyncio.gather(next_batch, return_exceptions=True)


class _Outdated(Exception):
    """The partial bulk copy no longer matches what the catalogue needs, for example after a new epoch."""


class BulkCopy:
    """A resumable copy of all the registry's images into an empty catalogue, via sorted files in
    `data_dir`/bulk-copy.
    """

    def __init__(
        self, db: Database, reads: BulkReads, intake: Intake, data: DataLifecycle, on_failure: OnFailure
    ) -> None:
        self._on_failure = on_failure
        self._store = db.store
        self._catalogue = db.catalogue
        self._reads = reads
        self._intake = intake
        self._data = data
        self._zone = db.config.zone
        self._directory = db.config.data_dir / "bulk-copy"

    def is_worthwhile(self, images: int) -> bool:
        """Return whether to use a bulk copy: the catalogue is empty, and the registry has at least IMAGES_MIN
        images.
        """
        read = self._store.read()
        return images >= IMAGES_MIN and self._catalogue.position(read) is None and not self._catalogue.count(read)

    async def begin(self, start: Position, images: int) -> None:
        """Create the spool directory and progress row of a new bulk copy, which `complete` then carries out.

        `images` is the number of images that the registry had at the position `start`.
        """
        await self.remove_files()
        progress = BulkCopyProgress(uuid4().hex, self._catalogue.present_pass(self._store.read()), start, images)
        (self._directory / progress.spool).mkdir(mode=0o700, parents=True)
        await self._save(progress)
        logger.info("copying %d images from the registry; `zonegw status` shows the progress", images)

    async def complete(self, is_wanted: Callable[[Position], bool]) -> Position | None:
        """Finish the bulk copy in progress, and return the position from which to follow the changefeed.

        Returns None if there is no copy or it had to be abandoned, for example because `is_wanted` rejects its start
        position.
        """
        if (progress := self._store.read().row(schema.BULK_COPY)) is None:
            return None
        try:
            if not progress.spool or not (self._directory / progress.spool).is_dir():
                raise SpoolLost("its spool files are not on this machine")
            self._check(progress, is_wanted)
            if progress.after is not None:
                await self._fetch(progress, progress.after)
            for table in _TABLES[progress.tables :]:
                await self._write(progress, table)
            self._check(progress, is_wanted)
        except (SpoolLost, _Outdated) as error:
            logger.warning("the bulk copy of the catalogue is abandoned, and the images will be read again: %s", error)
            await self._give_up(progress)
            return None
        return progress.start

    def _check(self, progress: BulkCopyProgress, is_wanted: Callable[[Position], bool]) -> None:
        if progress.feed_pass != self._catalogue.present_pass(self._store.read()):
            raise _Outdated("another bootstrap has begun meanwhile")
        if not is_wanted(progress.start):
            raise _Outdated("the registry's epoch or the zone's projects have changed")

    async def remove_files(self) -> None:
        if self._directory.exists():
            await asyncio.to_thread(shutil.rmtree, self._directory, ignore_errors=True)

    async def _save(self, progress: BulkCopyProgress) -> None:
        with self._store.transaction() as txn:
            txn.set_row(schema.BULK_COPY, progress)
        await self._store.durable()

    # From the registry to the spool.

    async def _fetch(self, progress: BulkCopyProgress, after: int) -> None:
        run: tuple[list[bytes], ...] = [], [], []
        size = 0
        async with aclosing(batches(self._reads, self._on_failure, after)) as incoming:
            async for batch in incoming:
                if batch.start[0] != progress.start[0]:
                    raise _Outdated("the registry has begun a new epoch")
                for first in range(0, len(batch.images), STEP_IMAGES):
                    new_records = self._records(batch.images[first : first + STEP_IMAGES], progress)
                    for records, more in zip(run, new_records, strict=True):
                        records.extend(sorted(more))  # shortens the run's sort, which holds the interpreter
                        size += sum(map(len, more))
                    await asyncio.sleep(0)
                progress.fetched += len(batch.images)
                if size >= RUN_BYTES or batch.next is None:
                    self._store.check_free_space(self._store.limits.store_reserve_bytes)
                    for table, records in zip(_TABLES, run, strict=True):
                        spool = Spool(self._directory / progress.spool, table.name)
                        await asyncio.to_thread(spool.write, progress.runs, records)
                    progress.after = batch.next
                    progress.runs += 1
                    progress.spooled_bytes += size
                    await self._save(progress)
                    run = ([], [], [])
                    size = 0

    def _records(self, images: list[msgspec.Raw], progress: BulkCopyProgress) -> tuple[list[bytes], ...]:
        """Convert encoded images into spool records, one list for each of _TABLES. Invalid images are quarantined."""
        entries: list[bytes] = []
        numbers = []
        rows = []
        zone = self._zone
        row_start = pack([progress.feed_pass, None])[:-1]
        for encoded in map(bytes, images):
            image: Image = unpack(encoded)
            if not registry_images.is_valid(image):
                self._intake.store_images([image], progress.start[1])  # quarantines it
                continue
            key = bytes.fromhex(image["uuid"].replace("-", ""))
            is_here = zone in replicas.of(image) or zone in [location["zone"] for location in image["locations"]]
            entries += listing.keys(image, zone=zone)
            numbers.append(u64(image["number"] or 0) + key)
            rows.append(_HEAD.pack(key, image["number"], is_here, usage.packed_share(image)) + row_start + encoded)
        return entries, numbers, rows

    # From the spool to the database.

    async def _write(self, progress: BulkCopyProgress, table: AnyStoredTable) -> None:
        spool = Spool(self._directory / progress.spool, table.name)
        merged = spool.merged(progress.runs)
        written = progress.last + b"\xff" if progress.last else b""
        while (records := await asyncio.to_thread(next, merged, None)) is not None:
            for first in range(bisect_right(records, written), len(records), STEP_ROWS):
                step = records[first : first + STEP_ROWS]
                with self._store.transaction(reserved=True) as txn:
                    if table is schema.LISTING:
                        txn.append(table, list(zip(step, repeat(b""))))
                    elif table is schema.NUMBERS:
                        txn.append(table, [(record[:8], record[8:]) for record in step])
                    else:
                        self._write_images(txn, step)
                    progress.last = step[-1][: _HEAD.size] if table is schema.CATALOGUE else step[-1]
                    progress.written_bytes += sum(map(len, step))
                    txn.set_row(schema.BULK_COPY, progress)
                await self._store.pause()
        progress.tables = progress.tables + 1
        progress.last = b""
        await self._save(progress)
        await asyncio.to_thread(spool.remove, progress.runs)

    def _write_images(self, txn: Txn, records: list[bytes]) -> None:
        rows: dict[bytes, bytes] = {}
        shares = []
        known = []
        here = []
        for record in records:
            key, _, is_here, share = _HEAD.unpack_from(record)
            # This zone has created it meanwhile, or it came twice, because its import was undone and repeated.
            if key in rows or txn.get(schema.OVERLAY, key) or txn.get(schema.CATALOGUE, key):
                known.append(unpack(record[_HEAD.size :])[1])
            else:
                rows[key] = record[_HEAD.size :]
                shares.append(share)
            if is_here:
                here.append(uuid_text(key))
        txn.append(schema.CATALOGUE, list(rows.items()))
        usage.add_packed(txn, shares)
        for image in known:
            self._merge(txn, image)
        for uuid in here:
            with skip_bad_record(f"the data of image {uuid}"):
                self._data.image_arrived(txn, uuid)

    def _merge(self, txn: Txn, image: Image) -> None:
        """Merge a copied image whose UUID the database already has, keeping the newer version.

        The index entries that the bulk copy wrote for it are removed first.
        """
        txn.delete(schema.NUMBERS, u64(image["number"] or 0))
        for entry in listing.keys(image, zone=self._zone):
            txn.delete(schema.LISTING, entry)
        listing.reindex(txn, None, self._catalogue.get(txn, image["uuid"]), self._zone)
        self._catalogue.put_bootstrapped(txn, image)

    # Giving up.

    async def _give_up(self, progress: BulkCopyProgress) -> None:
        """Abandon the bulk copy: delete its spool, and the index entries of the images that it has not stored.

        Images that were already stored stay for the next bootstrap.
        """
        progress.spool = ""
        await self._save(progress)
        await self.remove_files()
        is_untouched = progress.feed_pass == self._catalogue.present_pass(self._store.read())
        indexes: tuple[AnyTable, ...] = (schema.LISTING, schema.NUMBERS) if progress.written_bytes else ()
        for table in indexes:
            for rows in pages(self._store.read, table, STEP_ROWS):
                with self._store.transaction() as txn:
                    for entry, value in rows:
                        if not self._is_entry_valid(
                            txn, entry, UuidKey(value or entry[-16:]), is_untouched=is_untouched
                        ):
                            txn.delete(table, entry)
                await self._store.pause()
        with self._store.transaction() as txn:
            end(txn)

    def _is_entry_valid(self, txn: Txn, entry: bytes, key: UuidKey, *, is_untouched: bool) -> bool:
        if txn.get(schema.OVERLAY, key) is None and is_untouched:
            return txn.get(schema.CATALOGUE, key) is not None
        if (image := self._catalogue.get(txn, uuid_text(key))) is None:
            return False
        return entry in {u64(image["number"] or 0), *listing.keys(image, zone=self._zone), *listing.keys(image)}
