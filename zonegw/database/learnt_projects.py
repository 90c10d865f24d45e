"""Stores the projects that a zone with `registry.learn_tenants` has added to its catalogue on demand ("learnt").

A project is first *requested*: from then on the changefeed includes it. It is *held* once its images were read.
"""

from hashlib import blake2b

from zonegw.database import schema
from zonegw.database.store import Txn, pack

MARK = "*learnt*"
"""The placeholder for all learnt projects in `schema.TENANTS`.

It shows earlier releases that the catalogue is partial.
"""
_PACKED_MARK = pack(MARK)


def is_partial(txn: Txn) -> bool:
    """Return whether the catalogue loads projects on demand, and so may lack the images of projects not loaded yet."""
    return _PACKED_MARK in (txn.get(schema.TENANTS) or b"")


def is_requested(txn: Txn, project: str) -> bool:
    return txn.get(schema.LEARNT_PROJECTS, _key(project)) is not None


def is_held(txn: Txn, project: str) -> bool:
    row = txn.row(schema.LEARNT_PROJECTS, _key(project))
    return row is not None and bool(row[1])


def projects(txn: Txn) -> dict[str, bool]:
    """Return the projects that are loaded on demand, each mapped to whether the catalogue already holds its images."""
    return dict(txn.decode(schema.LEARNT_PROJECTS, key, row) for key, row in txn.scan(schema.LEARNT_PROJECTS))


def size(txn: Txn) -> tuple[int, int]:
    """Return the number of projects that are loaded on demand, and the total length of their IDs in bytes."""
    count, size_bytes = txn.row(schema.LEARNT_SIZE) or (0, 0)
    return count, size_bytes


def put(txn: Txn, project: str, *, held: bool) -> None:
    if not is_requested(txn, project):
        count, size_bytes = size(txn)
        txn.set_row(schema.LEARNT_SIZE, (count + 1, size_bytes + len(project.encode())))
    txn.put_row(schema.LEARNT_PROJECTS, _key(project), (project, held))


def forget_all(txn: Txn) -> None:
    for project in projects(txn):
        txn.delete(schema.LEARNT_PROJECTS, _key(project))
    txn.delete(schema.LEARNT_SIZE)


def _key(project: str) -> bytes:
    return blake2b(project.encode(errors="replace"), digest_size=16).digest()
