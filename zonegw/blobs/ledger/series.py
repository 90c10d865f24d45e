"""Series: the written manifests of one server, or of one project, in the order of their images' creation.

Entries are keys in the table `meta`. They say where to look for chunks, not who may use them.
"""

from collections.abc import Iterator
from hashlib import blake2b

from zonegw.database.store import Txn, pack

_ENTRIES = b"dedup.series."


def name(store: str, project: str | None, server: str | None) -> str:
    return blake2b(pack((store, project, server)), digest_size=8).hexdigest()


def entry(series: str, created_us: int, uuid: str, key: str) -> str:
    return f"{series}.{created_us:016x}.{uuid}.{key}"


def add(txn: Txn, entries: list[str]) -> None:
    for one in entries:
        txn.put_row("meta", _ENTRIES + one.encode(), True)


def remove(txn: Txn, entries: list[str]) -> None:
    for one in entries:
        txn.delete("meta", _ENTRIES + one.encode())


def around(txn: Txn, series: str, created_us: int) -> Iterator[tuple[str, str]]:
    """UUIDs and keys: backwards from that time, then forwards."""
    first, middle = _ENTRIES + series.encode(), _ENTRIES + entry(series, created_us + 1, "", "").encode()
    for start, end, reverse in ((first, middle, True), (middle, first + b"\xff", False)):
        for found, _ in txn.scan("meta", start, end, reverse=reverse):
            *_rest, uuid, key = found.decode().split(".")
            yield uuid, key
