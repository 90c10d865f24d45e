"""An index of manifests by creation time, which finds earlier images whose chunks a new upload could reuse.

A *series* lists the manifests of one server, of one project, or of the project's builds that have a certain sample
(`dedup.samples`). Entries are keys. They show where to search for chunks, not who may use them. The
value is true or, in a project's series, the image's samples.
"""

from collections.abc import Iterator
from contextlib import suppress
from hashlib import blake2b
from itertools import islice

from zonegw.database import schema
from zonegw.database.store import Txn, pack, unpack


def name(store: str, project: str | None, server: str | None) -> str:
    return blake2b(pack((store, project, server)), digest_size=8).hexdigest()


def with_sample(sample: bytes, of_project: str) -> str:
    """Return the name under which the index lists a project's images that have the sampled chunk digest `sample`.

    `of_project` is the name of the project's series. If it is a whole entry instead, return the corresponding entry.
    """
    project, dot, rest = of_project.partition(".")
    return f"sample-{project}{sample.hex()}{dot}{rest}"


def entry(series: str, created_us: int, uuid: str, key: str) -> str:
    return f"{series}.{created_us:016x}.{uuid}.{key}"


def add(txn: Txn, entries: list[str]) -> None:
    for entry in entries:
        txn.put_row(schema.MANIFEST_SERIES, entry.encode(), True)


def put_samples(txn: Txn, series: str, entries: list[str], samples: bytes) -> None:
    for entry in entries:
        if entry.startswith(series):
            txn.put_row(schema.MANIFEST_SERIES, entry.encode(), samples)


def latest(txn: Txn, series: str, before: str | None, count: int) -> list[tuple[str, bytes]]:
    """Return up to `count` index entries of a series of manifests, such as one project's, newest first. Each comes with
    its image's sampled chunk digests, or with b"" if the entry stores none.

    With `before`, start with the entry that precedes it.
    """
    first = series.encode()
    end = first + b"\xff" if before is None else before.encode()
    rows = txn.scan(schema.MANIFEST_SERIES, first, end, reverse=True)
    return [(key.decode(), _samples_in(data)) for key, data in islice(rows, count)]


def _samples_in(data: bytes) -> bytes:
    with suppress(ValueError, TypeError):  # a corrupt row is no reason to fail an upload
        value = unpack(data)
        if isinstance(value, bytes):
            return value
    return b""


def image_of(entry: str) -> tuple[str, str]:
    """Return the image UUID and the data key that an index entry contains."""
    *_rest, uuid, key = entry.split(".")
    return uuid, key


def remove(txn: Txn, entries: list[str]) -> None:
    for entry in entries:
        txn.delete(schema.MANIFEST_SERIES, entry.encode())


def around(txn: Txn, series: str, created_us: int) -> Iterator[tuple[str, str]]:
    """Yield (image UUID, data key) for the manifests in a series, such as one server's backups: first backwards in time
    from `created_us`, then forwards.
    """
    first = series.encode()
    middle = entry(series, created_us + 1, "", "").encode()
    for start, end, reverse in ((first, middle, True), (middle, first + b"\xff", False)):
        for row_key, _ in txn.scan(schema.MANIFEST_SERIES, start, end, reverse=reverse):
            yield image_of(row_key.decode())
