"""Quarantine: holds the records that this gateway can't process, so that they don't block the other records.

There are two kinds: images from the registry (source `registry`), and database rows that a background task could not
process (their table is the source). Each is kept unchanged, with the reason, as far as the quarantine's limits allow.
An image leaves the quarantine with its next version that can be processed, and a row when it is put back.
"""

import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from hashlib import blake2b
from itertools import islice
from typing import Any

import lmdb
import msgspec

from raftreg.service.limit_use import Limit, Use
from zonegw.config.limits import Limits
from zonegw.database import schema
from zonegw.database.store import Store, Txn, pack, unpack
from zonegw.database.table import AnyStoredTable, Key, Row, StoredTable
from zonegw.errors import GatewayError, NotLeader, RegistryAway, RegistryRefused
from zonegw.records import QuarantineRow

logger = logging.getLogger(__name__)

REGISTRY = "registry"
_SOURCES = {table.name: table for table in schema.STORED}


def is_fatal(error: BaseException) -> bool:
    """Return whether the error must end the process: an LMDB error other than a bad key size, lack of memory, or a
    non-`Exception`.
    """
    if isinstance(error, BaseExceptionGroup):
        return any(map(is_fatal, error.exceptions))
    if isinstance(error, lmdb.BadValsizeError):
        return False  # a key that is empty or too long
    return isinstance(error, (lmdb.Error, MemoryError)) or not isinstance(error, Exception)


def is_caused_by_record(error: Exception) -> bool:
    """Return whether the record being processed caused the error, rather than a disk, another process or a setting."""
    if isinstance(error, RegistryRefused):
        return error.malformed
    return not is_fatal(error) and not isinstance(error, (GatewayError, OSError, RegistryAway))


@contextmanager
def skip_bad_record(what: str) -> Iterator[None]:
    """Log and suppress an error caused by the record that the block processes, so that a loop can continue.

    `what` names the record in the log. Other errors propagate (see `is_caused_by_record`).
    """
    try:
        yield
    except Exception as error:
        if not is_caused_by_record(error):
            raise
        logger.exception("%s is skipped because it can't be processed", what)


class Quarantine:
    """The table of records that this gateway can't process, keyed by their source and their original key."""

    def __init__(self, store: Store, limits: Limits, now_us: Callable[[], int]) -> None:
        self._store = store
        self._limits = limits
        self._now_us = now_us

    def limits(self) -> list[Limit]:
        """Return the limits on the number and the size of the quarantined records."""
        remedy = "fix the causes in `zonegw quarantine list` and run `zonegw quarantine retry`, or raise the limit"
        view = self._store.committed
        records = Limit(
            "quarantine_records",
            "places in the quarantine (limits.quarantine_records_max)",
            lambda: Use(self.count(view()), self._limits.quarantine_records_max),
            refused="further records that can't be processed are not set aside",
            remedy=remedy,
        )
        size = Limit(
            "quarantine_bytes",
            "bytes of the quarantine (limits.quarantine_max_bytes)",
            lambda: Use(view().row(schema.QUARANTINE_BYTES) or 0, self._limits.quarantine_max_bytes),
            refused="the contents of further records are not kept",
            remedy=remedy,
        )
        return [records, size]

    # Adding records.

    def put(self, txn: Txn, source: str, key: bytes, data: bytes | None, error: BaseException) -> bool:
        """Quarantine a record, and return whether its encoded form, `data`, fitted within the limits.

        Above `quarantine_max_bytes`, the entry is stored without `data`. At `quarantine_records_max`, no entry is
        stored, and an image is only counted (`dropped`). An image whose record was not kept must be fetched from the
        registry again.
        """
        self.resolve(txn, source, key)
        reason = f"{type(error).__name__}: {error}"[: self._limits.quarantine_reason_max_chars]
        logger.error(
            "%s record %s can't be processed and is quarantined, unless the quarantine is full "
            "(see `zonegw quarantine list`): %s",
            source,
            key.hex(),
            reason,
        )
        if txn.count(schema.QUARANTINE) >= self._limits.quarantine_records_max:
            if source == REGISTRY:
                txn.set_row(schema.QUARANTINE_DROPPED, self.dropped(txn) + 1)
            return False
        used = txn.row(schema.QUARANTINE_BYTES) or 0
        size = len(data or b"")
        fits = used + size <= self._limits.quarantine_max_bytes
        row: QuarantineRow = {
            "source": source,
            "key": key,
            "data": data if fits else None,
            "reason": reason,
            "since_us": self._now_us(),
        }
        txn.put_row(schema.QUARANTINE, _quarantine_key(source, key), row)
        txn.set_row(schema.QUARANTINE_BYTES, used + (size if fits else 0))
        return fits

    @contextmanager
    def guard_row(self, table: StoredTable[Key, Any], key: Key) -> Iterator[None]:
        """Quarantine a table row if the block fails because of that row, and suppress the error.

        If the quarantine is full, the row stays in its table and the error propagates.
        """
        try:
            yield
        except Exception as error:
            if not is_caused_by_record(error):
                raise
            with self._store.transaction() as txn:
                is_moved = self.move(txn, table, key, error)
            if not is_moved:
                raise

    def move(self, txn: Txn, table: StoredTable[Key, Any], key: Key, error: Exception) -> bool:
        """Move a row from `table` into the quarantine. Return False, and leave the row, if the quarantine is full."""
        data = txn.get(table, key)
        if data is None:
            return True
        is_kept = self.put(txn, table.name, key, data, error)
        if is_kept:
            txn.delete(table, key)
        return is_kept

    def readable(self, table: StoredTable[Key, Row], form: type[Row]) -> Iterator[tuple[Key, Row]]:
        """Yield the keys and decoded rows of `table` that match the type `form`, for loading a table at start.

        A follower skips the other rows. The leader quarantines them, or raises their error if the quarantine is full.
        """
        for key, data in list(self._store.read().scan(table)):
            decoded: list[Row] = []
            with suppress(NotLeader), self.guard_row(table, key):
                decoded.append(msgspec.convert(unpack(data), form))
            yield from ((key, row) for row in decoded)

    def quarantine_invalid_rows(self, table: StoredTable[Key, Row], check: Callable[[Row], object]) -> int:
        """Quarantine the rows of `table` for which `check` raises, and return their number.

        This reads the whole table, so call it only after a failure.
        """
        before = self._store.read().count(table)
        for key in [key for key, _ in self._store.read().scan(table)]:
            with self.guard_row(table, key):
                check(self._store.read().required_row(table, key))
        return before - self._store.read().count(table)

    # Removing records.

    def resolve(self, txn: Txn, source: str, key: bytes) -> None:
        """Remove a record from the quarantine, if it is there, because it was processed or replaced."""
        row_key = _quarantine_key(source, key)
        data = txn.get(schema.QUARANTINE, row_key)
        if data is not None:
            row = _decode_row(row_key, data)
            txn.delete(schema.QUARANTINE, row_key)
            txn.set_row(schema.QUARANTINE_BYTES, (txn.row(schema.QUARANTINE_BYTES) or 0) - len(row["data"] or b""))

    def put_back(self) -> int:
        """Move the quarantined table rows whose data were kept back into their tables, and return their number.

        A row that its table has replaced meanwhile is discarded, but counted too.
        """
        rows = [row for row in self.listed(self._store.read()) if row["source"] != REGISTRY and row["data"] is not None]
        with self._store.transaction() as txn:
            for row in rows:
                table = _SOURCES[row["source"]]
                if txn.get(table, row["key"]) is None:  # else it was replaced meanwhile
                    txn.put(table, row["key"], row["data"] or b"")
                self.resolve(txn, row["source"], row["key"])
        return len(rows)

    def begin_resync(self, txn: Txn) -> dict[bytes, int]:
        """Prepare for a resync of all images: reset the `dropped` count, and return the snapshot that `end_resync`
        needs.
        """
        txn.delete(schema.QUARANTINE_DROPPED)
        return self._images(txn)

    def _images(self, txn: Txn) -> dict[bytes, int]:
        """Return the keys of the quarantined images, each with the time of its quarantining in microseconds."""
        return {row["key"]: row["since_us"] for row in self.listed(txn) if row["source"] == REGISTRY}

    def end_resync(self, txn: Txn, before: dict[bytes, int]) -> None:
        """Remove the quarantined images that a finished resync did not deliver again, since they no longer exist.

        `before` is the result of `begin_resync`.
        """
        after = self._images(txn)
        for key, since_us in before.items():
            if after.get(key) == since_us:
                self.resolve(txn, REGISTRY, key)

    # Queries.

    def listed(self, txn: Txn, rows_max: int | None = None) -> list[QuarantineRow]:
        return [_decode_row(row_key, data) for row_key, data in islice(txn.scan(schema.QUARANTINE), rows_max)]

    def count(self, txn: Txn) -> int:
        """Return the number of quarantined records, including images that were dropped because the quarantine was
        full.
        """
        return txn.count(schema.QUARANTINE) + self.dropped(txn)

    def dropped(self, txn: Txn) -> int:
        """Return how often an unprocessable image was dropped because the quarantine was full, since the last resync
        began.
        """
        return txn.row(schema.QUARANTINE_DROPPED) or 0

    def lost(self, txn: Txn) -> list[bytes]:
        """Return the keys of the quarantined images whose record was not kept, and must be fetched from the
        registry.
        """
        return [row["key"] for row in self.listed(txn) if row["source"] == REGISTRY and not row["data"]]

    def describe_problem(self, txn: Txn) -> str | None:
        """Return the status message about quarantined records, or None if the quarantine is empty."""
        first = next(iter(self.listed(txn, 1)), None)
        if first is None:
            return None
        return (
            f"{self.count(txn)} records can't be processed and are quarantined, see `zonegw quarantine list`; the "
            f"first is from {first['source']}: {first['reason']}"
        )


def count_of(txn: Txn, table: AnyStoredTable) -> int:
    """Return how many quarantined records come from `table`."""
    source = table.name
    return sum(1 for _ in txn.scan(schema.QUARANTINE, source.encode() + b"\x00", source.encode() + b"\x01"))


def awaits_fetch(txn: Txn, key: bytes) -> bool:
    """Return whether the image with this key was lost here, as by corruption, and must come from the registry again."""
    row_key = _quarantine_key(REGISTRY, key)
    data = txn.get(schema.QUARANTINE, row_key)
    return data is not None and not _decode_row(row_key, data)["data"]


def _decode_row(row_key: bytes, data: bytes) -> QuarantineRow:
    """Decode a row of the quarantine table. For a corrupt row, return a placeholder with the source and key only."""
    try:
        return msgspec.convert(unpack(data), QuarantineRow)
    except (ValueError, TypeError, msgspec.ValidationError):
        source, _, key = row_key.partition(b"\x00")
        reason = "its row in the quarantine is corrupt"
        return {"source": source.decode(errors="replace"), "key": key, "data": None, "reason": reason, "since_us": 0}


def _quarantine_key(source: str, key: bytes) -> bytes:
    """Return a record's key in the quarantine table. A long key is hashed, so that it fits LMDB's limit with its
    prefix.
    """
    return source.encode() + b"\x00" + (key if len(key) <= 64 else blake2b(key, digest_size=32).digest())


def packed(record: Any) -> bytes:
    """Encode any record for the quarantine, falling back to its `repr` if MessagePack can't encode it."""
    try:
        return pack(record)
    except (TypeError, ValueError, OverflowError, RecursionError):
        return pack(repr(record))
