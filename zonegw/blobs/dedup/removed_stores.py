"""Deletes the database rows of deduplicating stores that the configuration no longer has.

No data are deleted. If such a store returns, a full pass restores its rows, as after the loss of the database.
"""

from collections.abc import Container

from zonegw.blobs.ledger import manifests, pack_references, series
from zonegw.database import schema
from zonegw.database.store import Store, Txn, pages

_ROWS_AT_ONCE = 128
# The tables whose keys begin with a store's name and a dot.
_BY_STORE = (
    schema.CHECKPOINTS,
    schema.CORRUPT_CONTAINERS,
    schema.DELETED_MANIFESTS,
    schema.UNINDEXED_MANIFESTS,
    schema.DUE_PACKS,
    schema.DEFERRED_PACKS,
    schema.PACK_GENERATIONS,
)


async def forget_removed(database: Store, configured: Container[str], abandoned: Container[str]) -> None:
    """Delete the rows of each store that is not `configured`, if it is empty or the operator has `abandoned` its data.

    Call it within `database.writer`.
    """
    for name, totals in manifests.usage(database.read()).items():
        is_empty = not totals.images and not any(manifests.DELETED.of(database.read(), name))
        if name not in configured and (is_empty or name in abandoned):
            await _forget(database, name)


async def _forget(database: Store, name: str) -> None:
    """Delete one store's rows. Its totals go last, so that the next call resumes an interrupted one."""
    with database.transaction() as txn:
        manifests.request_full_pass(txn, name)
    is_in_use = False
    for page in pages(database.read, schema.MANIFESTS, _ROWS_AT_ONCE):
        with database.transaction() as txn:
            is_in_use |= not _forget_manifests(txn, name, [key.decode(errors="replace") for key, _ in page])
        await database.pause()
    if is_in_use:
        return
    for page in pages(database.read, schema.PACK_USES, _ROWS_AT_ONCE):
        with database.transaction() as txn:
            for use, _ in page:
                if not pack_references.members(txn, use.decode().partition(".")[2]):
                    txn.delete(schema.PACK_USES, use)
        await database.pause()
    prefix = f"{name}.".encode()
    for table in _BY_STORE:
        for page in pages(database.read, table, _ROWS_AT_ONCE, prefix, prefix + b"\xff"):
            with database.transaction() as txn:
                for key, _ in page:
                    txn.delete(table, key)
            await database.pause()
    with database.transaction() as txn:
        txn.delete(schema.DEDUP_USAGE, name.encode())


def _forget_manifests(txn: Txn, name: str, keys: list[str]) -> bool:
    """Delete the rows of those of these manifests that are in the store. Return False if an upload still needs one.

    Another gateway of the group may still have the store in its configuration.
    """
    pinned = manifests.pinned(txn)
    is_complete = True
    for key in keys:
        row = manifests.get(txn, key)
        if row is None or row.store != name:
            continue
        if key in pinned or manifests.is_writing(txn, key, row):
            is_complete = False
        else:
            series.remove(txn, row.entries)
            manifests.note_removed(txn, name, key)
    return is_complete
