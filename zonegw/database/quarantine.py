"""Quarantine: records that this gateway can't process, set aside so that all others go on.

There are two kinds: images from the registry (source `registry`), and rows of this store that a background task could
not process (their table is the source). Each is kept as it was, with the reason. An image leaves the quarantine with
the next version that can be processed, a row when it is put back.
"""

import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from hashlib import blake2b
from itertools import islice
from typing import Any, TypedDict, TypeVar

import lmdb
import msgspec

from zonegw.config.limits import Limits
from zonegw.database.store import Store, Txn, pack, unpack
from zonegw.errors import GatewayError, NotLeader, RegistryAway, RegistryRefused

logger = logging.getLogger(__name__)

Row = TypeVar("Row")
REGISTRY = "registry"
_BYTES = b"quarantine.bytes"
_DROPPED = b"quarantine.dropped"


class QuarantineRow(TypedDict):
    """`data` is the packed record, None if there was no room for it or it is lost."""

    source: str
    key: bytes
    data: bytes | None
    reason: str
    since_us: int


def is_fatal(error: BaseException) -> bool:
    """Whether the process must not go on: the metadata store or memory failed."""
    if isinstance(error, BaseExceptionGroup):
        return any(map(is_fatal, error.exceptions))
    if isinstance(error, lmdb.BadValsizeError):
        return False  # a key that is empty or too long
    return isinstance(error, (lmdb.Error, MemoryError)) or not isinstance(error, Exception)


def concerns_record(error: Exception) -> bool:
    """Whether the record that was processed is at fault, and not a disk, another process or the configuration."""
    if isinstance(error, RegistryRefused):
        return error.malformed
    return not is_fatal(error) and not isinstance(error, (GatewayError, OSError, RegistryAway))


@contextmanager
def skipped(what: str) -> Iterator[None]:
    """Work on one of many things in the background: if it is at fault, that is logged, and the others follow."""
    try:
        yield
    except Exception as error:
        if not concerns_record(error):
            raise
        logger.exception("%s is skipped", what)


class Quarantine:
    """`quarantine` by source and key."""

    def __init__(self, store: Store, limits: Limits, now_us: Callable[[], int]) -> None:
        self._store = store
        self._limits = limits
        self._now_us = now_us

    # Setting aside.

    def put(self, txn: Txn, source: str, key: bytes, data: bytes | None, error: BaseException) -> bool:
        """Set a record aside. False if the quarantine is full: of an image then only the fact is counted. An image
        without `data` must come from the registry again."""
        self.resolve(txn, source, key)
        reason = f"{type(error).__name__}: {error}"[: self._limits.quarantine_reason_max_chars]
        logger.error("%s record %s is set aside (zonegw quarantine list): %s", source, key.hex(), reason)
        if txn.count("quarantine") >= self._limits.quarantine_records_max:
            if source == REGISTRY:
                txn.put_row("meta", _DROPPED, self.dropped(txn) + 1)
            return False
        used = int(txn.row("meta", _BYTES) or 0)
        size = len(data or b"")
        fits = used + size <= self._limits.quarantine_max_bytes
        row: QuarantineRow = {
            "source": source,
            "key": key,
            "data": data if fits else None,
            "reason": reason,
            "since_us": self._now_us(),
        }
        txn.put_row("quarantine", _place(source, key), row)
        txn.put_row("meta", _BYTES, used + (size if fits else 0))
        return fits

    @contextmanager
    def row(self, table: str, key: bytes) -> Iterator[None]:
        """Work on one row of a table in the background: if that fails because of the row, it is moved here and the
        caller goes on with the next one. A row stays in its table if there is no room here."""
        try:
            yield
        except Exception as error:
            if not concerns_record(error):
                raise
            with self._store.transaction() as txn:
                is_moved = self.move(txn, table, key, error)
            if not is_moved:
                raise

    def move(self, txn: Txn, table: str, key: bytes, error: Exception) -> bool:
        """Move a row here; False if there is no room."""
        data = txn.get(table, key)
        if data is None:
            return True
        is_kept = self.put(txn, table, key, data, error)
        if is_kept:
            txn.delete(table, key)
        return is_kept

    def readable(self, table: str, form: type[Row]) -> Iterator[tuple[bytes, Row]]:
        """At start: the keys and rows of a table; those of another form are set aside, or left to the leader."""
        for key, data in list(self._store.read().scan(table)):
            found: list[Row] = []
            with suppress(NotLeader), self.row(table, key):
                found.append(msgspec.convert(unpack(data), form))
            yield from ((key, row) for row in found)

    def sweep(self, table: str, check: Callable[[Any], object]) -> int:
        """Set aside the rows for which `check` fails; returns how many. It reads the whole table: call it after a
        failure only."""
        before = self._store.read().count(table)
        for key in [key for key, _ in self._store.read().scan(table)]:
            with self.row(table, key):
                check(self._store.read().row(table, key))
        return before - self._store.read().count(table)

    # Leaving.

    def resolve(self, txn: Txn, source: str, key: bytes) -> None:
        """The record, if it is here, can be processed by now, or was replaced."""
        place = _place(source, key)
        data = txn.get("quarantine", place)
        if data is not None:
            row = _read(place, data)
            txn.delete("quarantine", place)
            txn.put_row("meta", _BYTES, int(txn.row("meta", _BYTES) or 0) - len(row["data"] or b""))

    def put_back(self) -> int:
        """Put all rows back into their tables; returns how many there were."""
        rows = [row for row in self.listed(self._store.read()) if row["source"] != REGISTRY and row["data"] is not None]
        with self._store.transaction() as txn:
            for row in rows:
                if txn.get(row["source"], row["key"]) is None:  # else it was replaced meanwhile
                    txn.put(row["source"], row["key"], row["data"] or b"")
                self.resolve(txn, row["source"], row["key"])
        return len(rows)

    def begin_resync(self, txn: Txn) -> dict[bytes, int]:
        """The registry is about to send all images again; returns what `end_resync` needs."""
        txn.delete("meta", _DROPPED)
        return self._images(txn)

    def _images(self, txn: Txn) -> dict[bytes, int]:
        """The images that are here, and since when."""
        return {row["key"]: row["since_us"] for row in self.listed(txn) if row["source"] == REGISTRY}

    def end_resync(self, txn: Txn, before: dict[bytes, int]) -> None:
        """The registry has sent all images: those that were here `before`, and did not come again, don't exist."""
        after = self._images(txn)
        for key, since_us in before.items():
            if after.get(key) == since_us:
                self.resolve(txn, REGISTRY, key)

    # Queries.

    def listed(self, txn: Txn, rows_max: int | None = None) -> list[QuarantineRow]:
        return [_read(place, data) for place, data in islice(txn.scan("quarantine"), rows_max)]

    def count(self, txn: Txn) -> int:
        """Records that are set aside, including images of which nothing is kept."""
        return txn.count("quarantine") + self.dropped(txn)

    def dropped(self, txn: Txn) -> int:
        """Images that can't be processed and of which nothing is kept: only a resync brings them again."""
        return int(txn.row("meta", _DROPPED) or 0)

    def lost(self, txn: Txn) -> list[bytes]:
        """The keys of the images of which only these are kept."""
        return [row["key"] for row in self.listed(txn) if row["source"] == REGISTRY and not row["data"]]

    def problem(self, txn: Txn) -> str | None:
        """What the status says."""
        first = next(iter(self.listed(txn, 1)), None)
        if first is None:
            return None
        return (
            f"{self.count(txn)} records are set aside, see `zonegw quarantine list`; the first, of {first['source']}: "
            f"{first['reason']}"
        )


def count_of(txn: Txn, source: str) -> int:
    """How many records of one source are set aside."""
    return sum(1 for _ in txn.scan("quarantine", source.encode() + b"\x00", source.encode() + b"\x01"))


def _read(place: bytes, data: bytes) -> QuarantineRow:
    """A row of the quarantine itself. Of a damaged one, its place still says what it was about."""
    try:
        return msgspec.convert(unpack(data), QuarantineRow)
    except (ValueError, TypeError, msgspec.ValidationError):
        source, _, key = place.partition(b"\x00")
        reason = "its row in the quarantine is damaged"
        return {"source": source.decode(errors="replace"), "key": key, "data": None, "reason": reason, "since_us": 0}


def _place(source: str, key: bytes) -> bytes:
    """A prefix must not make a key too long for LMDB."""
    return source.encode() + b"\x00" + (key if len(key) <= 64 else blake2b(key, digest_size=32).digest())


def packed(record: Any) -> bytes:
    """A record as it is kept here, whatever it contains."""
    try:
        return pack(record)
    except (TypeError, ValueError, OverflowError, RecursionError):
        return pack(repr(record))
