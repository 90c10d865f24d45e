"""Records each deduplicated image's manifest, and the totals of each store.

    writing ─► written ─► deleted ─► no row

An upload reuses the chunks of earlier manifests, its *parents*, which are kept while it runs. No upload reuses a
`deleted` manifest, and the next garbage collection removes it, unless a rollback has made it a last copy again.
A full scan of the store (`dedup.full_pass`) restores the rows that a lost or older database lacks.
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import msgspec

from zonegw.blobs.ledger import pack_references, series
from zonegw.database import schema
from zonegw.database.store import Txn
from zonegw.database.table import CompoundKey, MetaTable
from zonegw.records import DedupUsage, ManifestRow


@dataclass(frozen=True, slots=True)
class Marks:
    """A persistent set of pack and manifest IDs for each store, such as the corrupt ones."""

    table: MetaTable[CompoundKey, bool]

    def _key(self, store: str, container: bytes) -> bytes:
        return f"{store}.{container.hex()}".encode()

    def of(self, txn: Txn, store: str, after: bytes = b"") -> Iterator[bytes]:
        return map(bytes.fromhex, pack_references.keys_below(txn, self.table, self._key(store, b""), after.hex()))

    def has(self, txn: Txn, store: str, container: bytes) -> bool:
        return txn.get(self.table, self._key(store, container)) is not None

    def add(self, txn: Txn, store: str, container: bytes) -> bool:
        """Add a pack or manifest ID to the store's set, and return whether it was not yet in it."""
        is_new = not self.has(txn, store, container)
        if is_new:
            txn.put_row(self.table, self._key(store, container), True)
        return is_new

    def remove(self, txn: Txn, store: str, container: bytes) -> None:
        if self.has(txn, store, container):
            txn.delete(self.table, self._key(store, container))


DAMAGED = Marks(schema.CORRUPT_CONTAINERS)
DELETED = Marks(schema.DELETED_MANIFESTS)
UNINDEXED = Marks(schema.UNINDEXED_MANIFESTS)
DUE = Marks(schema.DUE_PACKS)
DEFERRED = Marks(schema.DEFERRED_PACKS)


def get(txn: Txn, key: str) -> ManifestRow | None:
    return txn.row(schema.MANIFESTS, key.encode())


def _put(txn: Txn, key: str, row: ManifestRow) -> None:
    txn.put_row(schema.MANIFESTS, key.encode(), row)


def change(txn: Txn, key: str, **fields: object) -> None:
    if (row := get(txn, key)) is not None:
        _put(txn, key, msgspec.structs.replace(row, **fields))


def keys(txn: Txn, after: str) -> Iterator[str]:
    return pack_references.keys_below(txn, schema.MANIFESTS, b"", after)


def is_written(txn: Txn, store: str, key: str) -> bool:
    row = get(txn, key)
    return row is not None and row.store == store and row.size is not None and not row.is_deleted


def is_writing(txn: Txn, key: str, row: ManifestRow) -> bool:
    """Return whether the manifest's upload is still in progress and can finish."""
    return row.size is None and not row.is_deleted and txn.get(schema.UPLOADS, key.encode()) is not None


def pinned(txn: Txn) -> set[str]:
    """Return the keys of the manifests that must be kept, because running uploads may reuse their chunks."""
    rows = (get(txn, key.decode(errors="replace")) for key, _ in txn.scan(schema.UPLOADS))
    return {parent for row in rows if row is not None for parent in row.parents}


def begin(
    txn: Txn, store: str, key: str, parents: list[str], entries: Sequence[str] = (), family: str = ""
) -> ManifestRow:
    """Create the manifest row of an upload, before it writes its first pack, and return the row.

    `parents` are the manifests whose chunks the upload may reuse. Unfinished and deleted ones are left out.
    """
    usable = [parent for parent in parents if is_written(txn, store, parent)]
    row = ManifestRow(store, usable, entries=list(entries), family=family)
    _put(txn, key, row)
    count(txn, store)
    return row


def add_parent(txn: Txn, key: str, parent: str) -> bool:
    """Let the running upload `key` reuse the chunks of the manifest `parent`. Return False if the upload has ended, or
    if `parent` is not a complete, undeleted manifest of the same store.
    """
    row = get(txn, key)
    if row is None or not is_writing(txn, key, row) or not is_written(txn, row.store, parent):
        return False
    if parent not in row.parents:
        _put(txn, key, msgspec.structs.replace(row, parents=[*row.parents, parent]))
    return True


def note_written(
    txn: Txn, store: str, key: str, size: int, stored_bytes: int | None, entries: Sequence[str] = ()
) -> None:
    """Record that the manifest is durable, and add it to the store's totals.

    Garbage collection passes `stored_bytes=None` for a manifest that it has discovered in the store. It then counts the
    bytes itself, and supplies the index `entries`.
    """
    row = get(txn, key) or ManifestRow(store, entries=list(entries))
    if row.size is None and not row.is_deleted:
        totals = count(txn, store, images=1, uploaded_bytes=size, stored_bytes=stored_bytes or 0, serial=1)
        serial = 0 if stored_bytes is None else totals.serial
        _put(
            txn,
            key,
            ManifestRow(store, [], size, serial, entries=row.entries, added_bytes=stored_bytes, family=row.family),
        )
        series.add(txn, row.entries)
        UNINDEXED.add(txn, store, bytes.fromhex(key))


def index(txn: Txn, key: str, family: str, uploads: Iterable[bytes]) -> None:
    """Record in the index `pack_references` that the manifest uses the packs of these `uploads` and of no others."""
    if (row := get(txn, key)) is not None:
        pack_references.add(txn, family, key, uploads)
        _put(txn, key, msgspec.structs.replace(row, family=family, is_indexed=True))
        UNINDEXED.remove(txn, row.store, bytes.fromhex(key))


def members(txn: Txn, family: str) -> dict[str, ManifestRow]:
    """Return, by key, the manifest rows of a family: the backups of one server's disk, or the copies of one image.

    Deleted manifests are included until garbage collection has removed them.
    """
    return {key: row for key in pack_references.members(txn, family) if (row := get(txn, key)) is not None}


def delete(txn: Txn, store: str, key: str, revocable: str = "") -> None:
    """Mark the manifest as deleted, for garbage collection. Its data are garbage, or are now stored as one object."""
    row = get(txn, key) or ManifestRow(store)
    if not row.is_deleted:
        _put(txn, key, msgspec.structs.replace(row, is_deleted=True, revocable=revocable))
        series.remove(txn, row.entries)
        DELETED.add(txn, row.store, bytes.fromhex(key))
        count(txn, row.store, images=0 if row.size is None else -1, uploaded_bytes=-(row.size or 0), chores=1)


def undelete(txn: Txn, key: str) -> None:
    """Clear a manifest's deletion mark. The manifest must still be in the store, which guarantees that its chunks were
    kept too.
    """
    if (row := get(txn, key)) is not None and row.is_deleted:
        _put(txn, key, msgspec.structs.replace(row, is_deleted=False, revocable="", verified_us=0))
        series.add(txn, row.entries)
        DELETED.remove(txn, row.store, bytes.fromhex(key))
        count(txn, row.store, images=0 if row.size is None else 1, uploaded_bytes=row.size or 0)


def note_removed(txn: Txn, store: str, key: str) -> None:
    if (row := get(txn, key)) is not None:
        pack_references.remove_member(txn, row.family, key)
        txn.delete(schema.MANIFESTS, key.encode())
    for marks in (DELETED, UNINDEXED, DAMAGED):
        marks.remove(txn, store, bytes.fromhex(key))


# Checkpoints: for an image whose copy is unfinished, a manifest of its beginning.


class Checkpoint(NamedTuple):
    key: str
    written_us: int


def checkpoint(txn: Txn, store: str, uuid: str) -> Checkpoint | None:
    row = txn.row(schema.CHECKPOINTS, f"{store}.{uuid}".encode())
    return None if row is None else Checkpoint(*row)


def with_checkpoints(txn: Txn, store: str) -> list[str]:
    """Return the UUIDs of the images whose unfinished copy in `store` has a checkpoint: a manifest of the data stored
    so far.
    """
    return list(pack_references.keys_below(txn, schema.CHECKPOINTS, f"{store}.".encode()))


def set_checkpoint(txn: Txn, store: str, uuid: str, new: Checkpoint | None) -> None:
    """Replace the checkpoint from which the image's unfinished copy can resume, or clear it with None. The old
    checkpoint's manifest is marked as deleted.
    """
    row = f"{store}.{uuid}".encode()
    old = checkpoint(txn, store, uuid)
    if old is not None and (new is None or old.key != new.key):
        delete(txn, store, old.key)
        txn.delete(schema.CHECKPOINTS, row)
    if new is not None:
        txn.put_row(schema.CHECKPOINTS, row, (new.key, new.written_us))


# Totals.


def usage(txn: Txn) -> dict[str, DedupUsage]:
    """Return the totals of each store that has or had deduplicated data, by store name."""
    return {
        store: txn.required_row(schema.DEDUP_USAGE, store.encode())
        for store in pack_references.keys_below(txn, schema.DEDUP_USAGE, b"")
    }


def count(txn: Txn, store: str, **changes: int) -> DedupUsage:
    """Add `changes` to the fields of the store's `DedupUsage`, and return the new totals. No field drops below zero."""
    before = msgspec.structs.asdict(usage(txn).get(store) or DedupUsage())
    after = DedupUsage(**{name: max(0, value + changes.get(name, 0)) for name, value in before.items()})
    txn.put_row(schema.DEDUP_USAGE, store.encode(), after)
    return after


# Full passes.


class Pass(NamedTuple):
    """A store's last full garbage collection pass: when it ended, and how many manifests have been removed since."""

    ended_us: int
    removals: int


def last_pass(txn: Txn, store: str) -> Pass | None:
    """Return the store's last full garbage collection pass; None if none has run, or a new one was requested."""
    row = txn.row(schema.DEDUP_PASSES, store.encode())
    return None if row is None else Pass(*row)


def set_pass(txn: Txn, store: str, last: Pass) -> None:
    txn.put_row(schema.DEDUP_PASSES, store.encode(), (last.ended_us, last.removals))


def request_full_pass(txn: Txn, store: str) -> None:
    txn.delete(schema.DEDUP_PASSES, store.encode())
    count(txn, store, chores=1)
