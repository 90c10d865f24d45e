"""Manifests: a row for each piece of data that is deduplicated, and the totals of each store, in the table `meta`.

    writing ─► written ─► deleted ─► no row

While data are being written, their parents' manifests stay. Nothing builds on a `deleted` manifest, and the next
sweep removes it, unless a rollback has made it a last copy again.
Full passes restore the rows that a lost or older database lacks.
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import msgspec

from zonegw.blobs.ledger import series, users
from zonegw.database.store import Txn

_ROWS = b"dedup.key."
_TOTALS = b"dedup.store."
_PASSES = b"dedup.pass."
_CHECKPOINTS = b"dedup.checkpoint."


class Row(msgspec.Struct):
    """`size` is None until the manifest is durable. `serial` orders the writes of a store. `entries`: see `series`.

    `added_bytes` is what the write has added to the store, if that is known. All its packs were verified at
    `verified_us` or later. With `is_indexed`, `users` has it in its `family`. `is_listed`: it was copied by its lists
    of chunks, and this zone has not computed its sha512. A leader of release 0.2.0 drops these four from a row that it
    changes. `revocable` is the UUID of an image whose copy was deleted only because it was no last copy.
    """

    store: str
    parents: list[str] = []
    size: int | None = None
    serial: int = 0
    is_deleted: bool = False
    entries: list[str] = []
    added_bytes: int | None = None
    verified_us: int = 0
    family: str = ""
    is_indexed: bool = False
    is_listed: bool = False
    revocable: str = ""


class Usage(msgspec.Struct):
    """`stored_bytes` counts one copy. `serial` grows with each write, `chores` with each reason for a sweep."""

    images: int = 0
    uploaded_bytes: int = 0
    stored_bytes: int = 0
    serial: int = 0
    chores: int = 0


@dataclass(frozen=True, slots=True)
class Marks:
    """A set of packs and manifests for each store, by their IDs."""

    prefix: bytes

    def _key(self, store: str, container: bytes) -> bytes:
        return self.prefix + f"{store}.{container.hex()}".encode()

    def of(self, txn: Txn, store: str, after: bytes = b"") -> Iterator[bytes]:
        return map(bytes.fromhex, users.below(txn, self._key(store, b""), after.hex()))

    def has(self, txn: Txn, store: str, container: bytes) -> bool:
        return txn.get("meta", self._key(store, container)) is not None

    def add(self, txn: Txn, store: str, container: bytes) -> bool:
        """Returns whether it is new."""
        if is_new := not self.has(txn, store, container):
            txn.put_row("meta", self._key(store, container), True)
        return is_new

    def remove(self, txn: Txn, store: str, container: bytes) -> None:
        if self.has(txn, store, container):
            txn.delete("meta", self._key(store, container))


# Packs and manifests that a gateway has found damaged or missing.
DAMAGED = Marks(b"dedup.damaged.")
# Manifests that a sweep must remove; and those that it must read, since `users` lacks them.
DELETED = Marks(b"dedup.deleted.")
UNINDEXED = Marks(b"dedup.unindexed.")
# Packs in which chunks may have died: those for the next sweep, and those for the next full pass.
DUE = Marks(b"dedup.due.")
DEFERRED = Marks(b"dedup.deferred.")


def get(txn: Txn, key: str) -> Row | None:
    row = txn.row("meta", _ROWS + key.encode())
    return None if row is None else msgspec.convert(row, Row)


def _put(txn: Txn, key: str, row: Row) -> None:
    txn.put_row("meta", _ROWS + key.encode(), msgspec.to_builtins(row))


def change(txn: Txn, key: str, **fields: object) -> None:
    if (row := get(txn, key)) is not None:
        _put(txn, key, msgspec.structs.replace(row, **fields))


def keys(txn: Txn, after: str) -> Iterator[str]:
    return users.below(txn, _ROWS, after)


def is_written(txn: Txn, store: str, key: str) -> bool:
    row = get(txn, key)
    return row is not None and row.store == store and row.size is not None and not row.is_deleted


def is_writing(txn: Txn, key: str, row: Row) -> bool:
    """Whether the upload can still finish."""
    return row.size is None and not row.is_deleted and txn.get("uploads", key.encode()) is not None


def pinned(txn: Txn) -> set[str]:
    """The keys on which running uploads build."""
    rows = (get(txn, key.decode(errors="replace")) for key, _ in txn.scan("uploads"))
    return {parent for row in rows if row is not None for parent in row.parents}


def begin(txn: Txn, store: str, key: str, parents: list[str], entries: Sequence[str] = (), family: str = "") -> Row:
    """Before the first pack of an arrival. It may build on the parents in the result."""
    row = Row(
        store, [parent for parent in parents if is_written(txn, store, parent)], entries=list(entries), family=family
    )
    _put(txn, key, row)
    count(txn, store)
    return row


def add_parent(txn: Txn, key: str, parent: str) -> bool:
    """Returns whether the running arrival may build on it from now on."""
    row = get(txn, key)
    if row is None or not is_writing(txn, key, row) or not is_written(txn, row.store, parent):
        return False
    if parent not in row.parents:
        _put(txn, key, msgspec.structs.replace(row, parents=[*row.parents, parent]))
    return True


def written(txn: Txn, store: str, key: str, size: int, stored_bytes: int | None, entries: Sequence[str] = ()) -> None:
    """The manifest is durable. Without `stored_bytes` a sweep has found it, counts them, and gives its `entries`."""
    row = get(txn, key) or Row(store, entries=list(entries))
    if row.size is None and not row.is_deleted:
        totals = count(txn, store, images=1, uploaded_bytes=size, stored_bytes=stored_bytes or 0, serial=1)
        serial = 0 if stored_bytes is None else totals.serial
        _put(txn, key, Row(store, [], size, serial, entries=row.entries, added_bytes=stored_bytes, family=row.family))
        series.add(txn, row.entries)
        UNINDEXED.add(txn, store, bytes.fromhex(key))


def index(txn: Txn, key: str, family: str, uploads: Iterable[bytes]) -> None:
    """The manifest refers to packs of these uploads, and of no other."""
    if (row := get(txn, key)) is not None:
        users.add(txn, family, key, uploads)
        _put(txn, key, msgspec.structs.replace(row, family=family, is_indexed=True))
        UNINDEXED.remove(txn, row.store, bytes.fromhex(key))


def members(txn: Txn, family: str) -> dict[str, Row]:
    """The manifests of a family that are not removed yet."""
    return {key: row for key in users.members(txn, family) if (row := get(txn, key)) is not None}


def delete(txn: Txn, store: str, key: str, revocable: str = "") -> None:
    """The data are garbage, or are stored whole now."""
    row = get(txn, key) or Row(store)
    if not row.is_deleted:
        _put(txn, key, msgspec.structs.replace(row, is_deleted=True, revocable=revocable))
        series.remove(txn, row.entries)
        DELETED.add(txn, row.store, bytes.fromhex(key))
        count(txn, row.store, images=-(row.size is not None), uploaded_bytes=-(row.size or 0), chores=1)


def undelete(txn: Txn, key: str) -> None:
    """Only for a manifest that is still in the store: its chunks have stayed with it."""
    if (row := get(txn, key)) is not None and row.is_deleted:
        _put(txn, key, msgspec.structs.replace(row, is_deleted=False, revocable="", verified_us=0))
        series.add(txn, row.entries)
        DELETED.remove(txn, row.store, bytes.fromhex(key))
        count(txn, row.store, images=row.size is not None, uploaded_bytes=row.size or 0)


def removed(txn: Txn, store: str, key: str) -> None:
    if (row := get(txn, key)) is not None:
        users.remove_member(txn, row.family, key)
        txn.delete("meta", _ROWS + key.encode())
    for marks in (DELETED, UNINDEXED, DAMAGED):
        marks.remove(txn, store, bytes.fromhex(key))


# Checkpoints: for an image whose copy is unfinished, a manifest of its beginning.


class Checkpoint(NamedTuple):
    key: str
    written_us: int


def checkpoint(txn: Txn, store: str, uuid: str) -> Checkpoint | None:
    row = txn.row("meta", _CHECKPOINTS + f"{store}.{uuid}".encode())
    return None if row is None else Checkpoint(*row)


def with_checkpoints(txn: Txn, store: str) -> list[str]:
    """The UUIDs of these images."""
    return list(users.below(txn, _CHECKPOINTS + f"{store}.".encode()))


def set_checkpoint(txn: Txn, store: str, uuid: str, new: Checkpoint | None) -> None:
    """The one before is deleted."""
    row = _CHECKPOINTS + f"{store}.{uuid}".encode()
    if (old := checkpoint(txn, store, uuid)) is not None and (new is None or old.key != new.key):
        delete(txn, store, old.key)
        txn.delete("meta", row)
    if new is not None:
        txn.put_row("meta", row, list(new))


# Totals.


def usage(txn: Txn) -> dict[str, Usage]:
    """Of the stores that have or had deduplicated data."""
    return {
        store: msgspec.convert(txn.row("meta", _TOTALS + store.encode()), Usage) for store in users.below(txn, _TOTALS)
    }


def count(txn: Txn, store: str, **changes: int) -> Usage:
    """Add to fields of the store's `Usage`."""
    before = msgspec.structs.asdict(usage(txn).get(store) or Usage())
    after = {name: max(0, value + changes.get(name, 0)) for name, value in before.items()}
    txn.put_row("meta", _TOTALS + store.encode(), after)
    return Usage(**after)


# Full passes.


class Pass(NamedTuple):
    """The last one of a store, and how many manifests have been removed since."""

    ended_us: int
    removals: int


def last_pass(txn: Txn, store: str) -> Pass | None:
    """None if one is wanted."""
    row = txn.row("meta", _PASSES + store.encode())
    return None if row is None else Pass(*row)


def set_pass(txn: Txn, store: str, last: Pass) -> None:
    txn.put_row("meta", _PASSES + store.encode(), list(last))


def want_pass(txn: Txn, store: str) -> None:
    txn.delete("meta", _PASSES + store.encode())
    count(txn, store, chores=1)
