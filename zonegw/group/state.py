"""The replicated state of a group: the rows of the zone's database, and the log entries that change them.

    head          HEAD                       -> Head
    row           code of its table, key     -> checksum, value (`zonegw.database.checksums`)
    waiting part  PARTS, number              -> changes

An entry has the rows that one commit of the leader changes, so applying it runs no use case. It names the commit that
it was computed on, and is skipped if that is not the last one. A large commit is split into parts, which wait in the
state and take effect with the last one.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

import msgspec

from raftreg.storage.view import DamagedRecord, UnknownLevel, View
from zonegw.database.checksums import CODES, checksum, is_intact, with_checksum
from zonegw.database.store import TABLES
from zonegw.database.table import MetaRow

FORMAT: Final = 1
"""The format of the state. Hellos compare it with feature levels, so a new one must be the level that brings it."""
HEAD: Final = b"\x00"
PARTS: Final = b"\xff"
# LMDB's limit, less the code of the table.
KEY_BYTES_MAX: Final = 510
# The most bytes of changes in one entry: far below the 2 MiB that the engine accepts.
PART_BYTES_MAX: Final = 512 << 10
DIGEST_MODULUS: Final = 1 << 64
DIGEST_MISMATCH: Final = "the rows of the group's state don't match its digest"

Changes = list[tuple[bytes, bytes | None]]
"""A list of row changes: each key with its table's code, and its new value with checksum, or None to delete the row."""


class Head(msgspec.Struct, array_like=True):
    """The header row of a group's replicated state, with its format and applied index.

    `commit` is the ID of the last commit, and `counts` has the number of rows by table. `partial` is the ID of a split
    commit of which `parts` parts have arrived.

    `digest` is the sum of the checksums of all rows. It is optional: `zonegw.group.scrub` adds a missing one.
    """

    format: int = FORMAT
    applied: int = 0
    commit: bytes = b""
    counts: list[int] = []
    partial: bytes = b""
    parts: int = 0
    digest: int | None = None


class _Entry(msgspec.Struct, array_like=True):
    """The payload of a log entry: one part of the commit `commit`, which was computed on top of the commit `base`.

    `changes` is a slice of the encoded `Changes`. Only the last part has `counts`.
    """

    format: int
    base: bytes
    commit: bytes
    part: int
    changes: bytes
    counts: list[int] | None


_encode = msgspec.msgpack.Encoder().encode
_head = msgspec.msgpack.Decoder(Head).decode
_entry = msgspec.msgpack.Decoder(_Entry).decode
_changes = msgspec.msgpack.Decoder(Changes).decode


def read_head(view: View) -> Head:
    """Read the header row of the replicated state. Raises UnknownLevel if it has the format of a newer release."""
    packed = view.get(HEAD)
    head = Head() if packed is None else _head(packed)
    _check_format(head.format)
    head.counts += [0] * (len(TABLES) - len(head.counts))
    return head


def write_head(view: View, head: Head) -> None:
    view.put(HEAD, _encode(head))


def applied_index(view: View) -> int:
    return read_head(view).applied


def _check_format(stored_format: int) -> None:
    if stored_format > FORMAT:
        raise UnknownLevel(
            f"the group's database has format {stored_format}, but this release reads format {FORMAT}: run a newer "
            "release"
        )


def checked_rows(_view: View, rows: Iterator[list[tuple[bytes, bytes]]]) -> Iterator[list[tuple[bytes, bytes]]]:
    """Yield the rows of a snapshot unchanged, verifying their checksums and the digest. Raises DamagedRecord."""
    digest = None
    total = 0
    for piece in rows:
        for key, row in piece:
            if key == HEAD:
                digest = _head(row).digest
            elif key < PARTS:
                if not is_intact(key, row):
                    raise DamagedRecord("the checksum of a row does not match")
                total += checksum(row)
        yield piece
    if digest not in (None, total % DIGEST_MODULUS):
        raise DamagedRecord(DIGEST_MISMATCH)


def entries(
    base: bytes,
    commit: bytes,
    tables: Mapping[str, Mapping[bytes, bytes | None]],
    counts: Sequence[int],
    part_bytes: int = PART_BYTES_MAX,
) -> Iterator[bytes]:
    """Encode a commit's changed rows as one or more log entries. `base` is the ID of the preceding commit."""
    coded = ((CODES[table] + key, value) for table, rows in tables.items() for key, value in rows.items())
    changes = _encode([(key, None if value is None else with_checksum(key, value)) for key, value in coded])
    for part, start in enumerate(range(0, len(changes), part_bytes)):
        end = start + part_bytes
        last = list(counts) if end >= len(changes) else None
        yield _encode(_Entry(FORMAT, base, commit, part, changes[start:end], last))


def may_change(payload: bytes, row: MetaRow[Any]) -> bool:
    """Return whether a log entry may change this row. A part of a split commit can't be decoded alone, so it always
    may.
    """
    if not payload:
        return False
    entry = _entry(payload)
    is_whole = entry.part == 0 and entry.counts is not None
    return not is_whole or any(coded == CODES[row.name] + row.prefix for coded, _ in _changes(entry.changes))


def apply(view: View, index: int, payload: bytes | None) -> Changes | None:
    """Apply a committed log entry to the replicated state, and return the row changes that took effect.

    Returns None if the entry is skipped, because it doesn't build on the state's last commit or part.
    """
    head = read_head(view)
    head.applied = index
    changes = _take(view, head, _entry(payload)) if payload else []
    for key, value in changes or ():
        difference = checksum(value) - checksum(view.get(key))
        if head.digest is not None:
            head.digest = (head.digest + difference) % DIGEST_MODULUS
        if view.watch is not None and key < view.watch.position:
            view.watch.total += difference
        if value is None:
            view.delete(key)
        else:
            view.put(key, value)
    write_head(view, head)
    return changes


def _take(view: View, head: Head, entry: _Entry) -> Changes | None:
    _check_format(entry.format)
    if entry.base != head.commit:
        return None
    is_next_part = (entry.commit, entry.part) == (head.partial, head.parts)
    if entry.part and not is_next_part:
        return None
    if not entry.part:
        _remove_parts(view, head)  # their leader was replaced before it had sent the last one
    if entry.counts is None:
        view.put(_part_key(entry.part), entry.changes)
        head.partial = entry.commit
        head.parts = entry.part + 1
        return []
    head.commit = entry.commit
    head.counts = entry.counts
    return _changes(b"".join([*_remove_parts(view, head), entry.changes]))


def _remove_parts(view: View, head: Head) -> list[bytes]:
    keys = [_part_key(part) for part in range(head.parts)]
    parts = [view.get(key) or b"" for key in keys]
    for key in keys:
        view.delete(key)
    head.partial = b""
    head.parts = 0
    return parts


def _part_key(part: int) -> bytes:
    return PARTS + part.to_bytes(4, "big")
