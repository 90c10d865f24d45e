"""The projects that a zone with `registry.learn_tenants` has learnt, as rows of `meta`.

A project is *asked for* first: from then on the changefeed includes it. It is *held* once its images were read.
"""

from hashlib import blake2b

from zonegw.database.listing import successor
from zonegw.database.store import Txn, pack

TENANTS_ROW = b"feed.tenants"
MARK = "*learnt*"
"""Stands for all learnt projects in TENANTS_ROW. So earlier releases know too that the catalogue lacks images."""
_PACKED_MARK = pack(MARK)
_PREFIX = b"feed.project."
_SIZE = b"feed.projects"


def is_partial(txn: Txn) -> bool:
    """Whether the catalogue may lack images of projects that are not held."""
    return _PACKED_MARK in (txn.get("meta", TENANTS_ROW) or b"")


def is_asked_for(txn: Txn, project: str) -> bool:
    return txn.get("meta", _key(project)) is not None


def is_held(txn: Txn, project: str) -> bool:
    row = txn.row("meta", _key(project))
    return row is not None and bool(row[1])


def projects(txn: Txn) -> dict[str, bool]:
    """Whether each is held."""
    return dict(txn.decode("meta", key, row) for key, row in txn.scan("meta", _PREFIX, successor(_PREFIX)))


def size(txn: Txn) -> tuple[int, int]:
    """The number of projects, and the bytes of their IDs."""
    count, size_bytes = txn.row("meta", _SIZE) or (0, 0)
    return count, size_bytes


def put(txn: Txn, project: str, *, held: bool) -> None:
    if not is_asked_for(txn, project):
        count, size_bytes = size(txn)
        txn.put_row("meta", _SIZE, [count + 1, size_bytes + len(project.encode())])
    txn.put_row("meta", _key(project), [project, held])


def forget_all(txn: Txn) -> None:
    for project in projects(txn):
        txn.delete("meta", _key(project))
    txn.delete("meta", _SIZE)


def _key(project: str) -> bytes:
    return _PREFIX + blake2b(project.encode(errors="replace"), digest_size=16).digest()
