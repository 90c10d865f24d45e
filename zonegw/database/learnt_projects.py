"""Stores the projects that a zone with `registry.learn_tenants` has added to its catalogue on demand ("learnt").

A project is first *requested*: from then on the changefeed includes it. It is *held* once its images were read. The
rows are in the table `meta`.
"""

from hashlib import blake2b

from zonegw.database.listing import prefix_end
from zonegw.database.store import Txn, pack

TENANTS_ROW = b"feed.tenants"
MARK = "*learnt*"
"""The placeholder for all learnt projects in TENANTS_ROW. It shows earlier releases that the catalogue is partial."""
_PACKED_MARK = pack(MARK)
_PREFIX = b"feed.project."
_SIZE = b"feed.projects"


def is_partial(txn: Txn) -> bool:
    """Return whether the catalogue loads projects on demand, and so may lack the images of projects not loaded yet."""
    return _PACKED_MARK in (txn.get("meta", TENANTS_ROW) or b"")


def is_requested(txn: Txn, project: str) -> bool:
    return txn.get("meta", _key(project)) is not None


def is_held(txn: Txn, project: str) -> bool:
    row = txn.row("meta", _key(project))
    return row is not None and bool(row[1])


def projects(txn: Txn) -> dict[str, bool]:
    """Return the projects that are loaded on demand, each mapped to whether the catalogue already holds its images."""
    return dict(txn.decode("meta", key, row) for key, row in txn.scan("meta", _PREFIX, prefix_end(_PREFIX)))


def size(txn: Txn) -> tuple[int, int]:
    """Return the number of projects that are loaded on demand, and the total length of their IDs in bytes."""
    count, size_bytes = txn.row("meta", _SIZE) or (0, 0)
    return count, size_bytes


def put(txn: Txn, project: str, *, held: bool) -> None:
    if not is_requested(txn, project):
        count, size_bytes = size(txn)
        txn.put_row("meta", _SIZE, [count + 1, size_bytes + len(project.encode())])
    txn.put_row("meta", _key(project), [project, held])


def forget_all(txn: Txn) -> None:
    for project in projects(txn):
        txn.delete("meta", _key(project))
    txn.delete("meta", _SIZE)


def _key(project: str) -> bytes:
    return _PREFIX + blake2b(project.encode(errors="replace"), digest_size=16).digest()
