"""The scrub, which reads all rows of a state to find corruption.

Apply updates the state's digest without reading all rows, so it does not notice corruption on the disk. A scrub sums
the hashes of the rows that the digest covers (the *canonical* rows) in bounded steps, without one long read
transaction. Apply updates the sum when it changes a row that was read already (`tables.RowWatch`). At the end the sum
equals the stored one, or a row is corrupt. The scrub also compares these rows with their indexes, in both directions.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

from raftreg.state.encoding.image_rows import read_image, unpack_image
from raftreg.state.encoding.indexes import PREFIXES, compact_keys, number_in_key
from raftreg.state.encoding.tables import (
    DIGEST_MODULUS,
    DIGESTED,
    HEAD,
    IMAGES,
    KEYS,
    KEYS_BY_AGE,
    PROJECTS,
    TOMBSTONES,
    UUIDS,
    DamagedRecord,
    RowWatch,
    View,
    image_key,
    project_key,
    read_head,
    row_hash,
    tombstone_key,
    u64,
    unpack,
    uuid_key,
)
from raftreg.state.schema import Image, Project, Tombstone

FINDINGS_MAX = 20
"""The most findings that a scrub reports. A disk that loses whole pages corrupts very many rows."""

_Check = Callable[[View, bytes, bytes], str | None]
_END = b"\xff"


class Pass:
    """One scrub of the state, from the first row to the last.

    Every view on which entries are applied meanwhile must have this scrub's `watch`. `findings` are messages, each of
    which proves corruption. When a snapshot replaces the state, start a new pass.
    """

    def __init__(self) -> None:
        self.watch = RowWatch()
        self.rows = 0
        self.findings: list[str] = []

    def step(self, view: View, rows_max: int, bytes_max: int) -> bool:
        """Check the next rows, at least one, until `rows_max` or `bytes_max` is reached. Return whether the scrub is
        done.
        """
        watch = self.watch
        size = 0
        rows_end = self.rows + rows_max
        for key, value in view.scan(watch.position, _END):
            if self.rows >= rows_end or size >= bytes_max:
                return False
            if key[0] in DIGESTED:
                watch.total += row_hash(key, value)
            self._check(_CHECKS.get(key[0]), view, key, value)
            # The lowest key after this one: from now on, apply updates the sum for this row.
            watch.position = key + b"\x00"
            self.rows += 1
            size += len(key) + len(value)
        watch.position = _END
        if not self._matches_digest(view):
            self._add_finding("the rows of the state are not those that its digest was made of")
        return True

    def _matches_digest(self, view: View) -> bool:
        return self.watch.total % DIGEST_MODULUS == read_head(view).rows_digest % DIGEST_MODULUS

    def _check(self, check: _Check | None, view: View, key: bytes, value: bytes) -> None:
        if check is None:
            return
        try:
            problem = check(view, key, value)
        except Exception as error:
            # Decoding corrupt bytes can raise anything.
            problem = f"it cannot be read: {error!r}"
        if problem is not None:
            self._add_finding(f"row {_name(key)}: {problem}")

    def _add_finding(self, sentence: str) -> None:
        if len(self.findings) < FINDINGS_MAX:
            self.findings.append(sentence)


def checked_rows(view: View, pieces: Iterator[list[tuple[bytes, bytes]]]) -> Iterator[list[tuple[bytes, bytes]]]:
    """Yield `pieces`, batches with all rows of the state, unchanged. At the end, raise DamagedRecord if they don't
    match the state's digest.
    """
    total = 0
    for piece in pieces:
        # Most lists belong to one table that the digest does not cover.
        first = piece[0][0][0]
        last = piece[-1][0][0]
        if first != last or first in DIGESTED:
            total += sum(row_hash(key, value) for key, value in piece if key[0] in DIGESTED)
        yield piece
    if total % DIGEST_MODULUS != read_head(view).rows_digest % DIGEST_MODULUS:
        raise DamagedRecord("the rows of the state are not those that its digest was made of")


def _name(key: bytes) -> str:
    return f"{chr(key[0])}:{key[1:].hex()}"


# -- canonical rows, and the rows that must be derived from them -----------------------------------------------------


def _check_image(view: View, key: bytes, value: bytes) -> str | None:
    image = unpack_image(value)
    if key != image_key(image["number"]):
        return f"it holds image {image['number']}"
    missing = sum(view.get(listed) is None for listed in compact_keys(image))
    if missing:
        return f"{missing} rows of its listing indexes are missing"
    return _check_uuid_of(view, image)


def _check_tombstone(view: View, key: bytes, value: bytes) -> str | None:
    tombstone: Tombstone = unpack(value)
    if key != tombstone_key(tombstone["number"]):
        return f"it holds tombstone {tombstone['number']}"
    return _check_uuid_of(view, tombstone)


def _check_uuid_of(view: View, row: Image | Tombstone) -> str | None:
    return None if view.get(uuid_key(row["uuid"])) == u64(row["number"]) else "its UUID does not lead to it"


def _check_project(_view: View, key: bytes, value: bytes) -> str | None:
    project: Project = unpack(value)
    return None if key == project_key(project["project"]) else f"it holds project {project['project']}"


def _check_idempotency(view: View, key: bytes, value: bytes) -> str | None:
    by_age = KEYS_BY_AGE + u64(unpack(value)[0]) + key[1:]
    return "its row by age is missing" if view.get(by_age) is None else None


# -- derived rows, and the canonical ones that they are derived from --------------------------------------------------


def _check_uuid(view: View, key: bytes, value: bytes) -> str | None:
    number = int.from_bytes(value, "big")
    tombstone = view.get(tombstone_key(number))
    row = read_image(view, number) if tombstone is None else unpack(tombstone)
    return None if row is not None and uuid_key(row["uuid"]) == key else f"{number} does not have this UUID"


def _check_listed(view: View, key: bytes, value: bytes) -> str | None:
    number = number_in_key(key)
    image = read_image(view, number)
    if value or image is None or key not in compact_keys(image):
        return f"image {number} is not to be listed there"
    return None


def _check_by_age(view: View, key: bytes, value: bytes) -> str | None:
    row = view.get(KEYS + key[9:])
    if value or row is None or u64(unpack(row)[0]) != key[1:9]:
        return "no idempotency row is that old"
    return None


def _check_unknown(_view: View, key: bytes, _value: bytes) -> str | None:
    return None if key[0] in DIGESTED or key == HEAD else "no table has such rows"


_CHECKS: dict[int, _Check] = {
    **{code: _check_unknown for code in range(256) if code not in DIGESTED},
    IMAGES[0]: _check_image,
    TOMBSTONES[0]: _check_tombstone,
    PROJECTS[0]: _check_project,
    KEYS[0]: _check_idempotency,
    UUIDS[0]: _check_uuid,
    **dict.fromkeys(PREFIXES, _check_listed),
    KEYS_BY_AGE[0]: _check_by_age,
}
