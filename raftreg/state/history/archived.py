"""The state's records of archive files (`raftreg.archive`), and of the deleted images that were moved to them.

| key | value |
|---|---|
| `F` | `Totals` |
| `F`, serial | `File`, until it expires |
| `N`, image number without its last byte | for each file: its serial, and the last bytes of its numbers |
| `W`, the highest UUID that it may hold | sorted entries: UUID (16 bytes), number (7), revision of the delete (6) |

Many images share a row, because the duration of scrubs, snapshots and backups grows with the number of rows.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from raftreg.state.context import Context
from raftreg.state.encoding.tables import (
    ARCHIVE_FILES,
    ARCHIVED_NUMBERS,
    ARCHIVED_UUIDS,
    View,
    pack,
    prefix_end,
    u64,
    unpack,
    uuid_bytes,
)
from raftreg.state.schema import ImageRef

_ENTRY_BYTES = 29
_ENTRIES_MAX = 24  # longer rows leave more of each page unused
_UUIDS_END = prefix_end(ARCHIVED_UUIDS)


class Totals(NamedTuple):
    """The archive's counters: files ever added, files ever removed, and images ever archived.

    Serial numbers of files start at 1, so `added` is also the latest serial number.
    """

    added: int = 0
    removed: int = 0
    images: int = 0


class File(NamedTuple):
    """The state's record of one archive file, which holds tombstones and histories of deleted images.

    `images` counts the images that were moved from the state to the file. The file's retention period counts from
    `ended_us`: the time, by `Context.age_us`, by which all their deletes had left the changefeed.
    """

    serial: int
    digest: bytes
    size: int
    images: int = 0
    ended_us: int = 0

    @property
    def name(self) -> str:
        return f"{self.serial:08d}-{self.digest.hex()}"


class ArchivedImage(NamedTuple):
    """The identifiers that the state still has of an archived image.

    `uuid` and `revision` (the revision of the delete) are set only if the image was looked up by UUID.
    """

    number: int
    uuid: str | None = None
    revision: int | None = None


def file_key(serial: int) -> bytes:
    return ARCHIVE_FILES + u64(serial)


def _numbers_key(number: int) -> bytes:
    return ARCHIVED_NUMBERS + u64(number)[:-1]


def _entries(row: bytes) -> list[bytes]:
    return [row[offset : offset + _ENTRY_BYTES] for offset in range(0, len(row), _ENTRY_BYTES)]


def totals(view: View) -> Totals:
    row = view.get(ARCHIVE_FILES)
    return Totals() if row is None else Totals(*unpack(row))


def files(view: View) -> list[File]:
    """Return the records of all archive files that the state lists, oldest first."""
    return [File(*unpack(row)) for _, row in view.scan(file_key(0), prefix_end(ARCHIVE_FILES))]


def get_file(view: View, serial: int) -> File | None:
    row = view.get(file_key(serial))
    return None if row is None else File(*unpack(row))


def serial_of(view: View, number: int) -> int:
    """Return the serial number of an image's archive file, which may have expired, or 0 if the image is not
    archived.
    """
    row = view.get(_numbers_key(number))
    if row is None:
        return 0
    return next((serial for serial, last_bytes in unpack(row) if number & 0xFF in last_bytes), 0)


def by_uuid(view: View, uuid: str) -> ArchivedImage | None:
    """Return the archived image with this UUID, or None."""
    if view.get(ARCHIVE_FILES) is None:  # every create calls this, and a lookup is faster than a cursor
        return None
    wanted = uuid_bytes(uuid)
    _, row = next(view.scan(ARCHIVED_UUIDS + wanted, _UUIDS_END), (b"", b""))
    if wanted not in row:
        return None
    for entry in _entries(row):
        if entry.startswith(wanted):
            return ArchivedImage(int.from_bytes(entry[16:23], "big"), uuid, int.from_bytes(entry[23:], "big"))
    return None


def find(view: View, ref: ImageRef) -> ArchivedImage | None:
    """Return the archived image that `ref` names, or None. If its number and UUID disagree, the number wins."""
    number = ref.get("number")
    with_uuid = by_uuid(view, ref["uuid"]) if "uuid" in ref else None
    if number is None or (with_uuid is not None and with_uuid.number == number):
        return with_uuid
    return ArchivedImage(number) if serial_of(view, number) else None


def record_archived(ctx: Context, serial: int, number: int, uuid: str, revision: int) -> None:
    """Record the number and UUID of an image that was moved to archive file `serial`, so that neither is reused."""
    by_file = dict(ctx.row(_numbers_key(number)) or ())
    by_file[serial] = by_file.get(serial, b"") + bytes((number & 0xFF,))
    ctx.put(_numbers_key(number), pack(list(by_file.items())))
    name = uuid_bytes(uuid)
    key, row = next(ctx.view.scan(ARCHIVED_UUIDS + name, _UUIDS_END), (ARCHIVED_UUIDS + b"\xff" * 16, b""))
    entries = sorted([*_entries(row), name + number.to_bytes(7, "big") + revision.to_bytes(6, "big")])
    half = len(entries) // 2 if len(entries) > _ENTRIES_MAX else 0
    ctx.put(key, b"".join(entries[half:]))
    if half:
        ctx.insert(ARCHIVED_UUIDS + entries[half - 1][:16], b"".join(entries[:half]))


def check_rows(view: View, others: Iterable[tuple[int, str]]) -> None:
    """Assert that the archive's rows are consistent, and contain no number or UUID of the unarchived images
    `others`.
    """
    for number, uuid in others:
        assert (serial_of(view, number), by_uuid(view, uuid)) == (0, None), f"image {number} is archived too"
    total = totals(view)
    listed = files(view)
    lower = b""
    counts = dict.fromkeys(range(1, total.added + 1), 0)
    difference = uuids = 0
    for key, row in view.scan(ARCHIVED_NUMBERS, prefix_end(ARCHIVED_NUMBERS)):
        for serial, last_bytes in unpack(row):
            assert serial in counts, f"archive file {serial} was never added"
            counts[serial] += len(last_bytes)
            difference += (int.from_bytes(key[1:], "big") << 8) * len(last_bytes) + sum(last_bytes)
    for key, row in view.scan(ARCHIVED_UUIDS, _UUIDS_END):
        for entry in _entries(row):
            assert lower < entry[:16] <= key[1:], "archived UUIDs are not in order"
            lower = entry[:16]
            uuids += 1
            difference -= int.from_bytes(entry[16:23], "big")
    assert (difference, uuids) == (0, sum(counts.values())), "archived UUIDs and numbers do not match"
    assert (total.added - total.removed, total.images) == (len(listed), uuids), "the totals of the archive are wrong"
    assert all(file.images == counts[file.serial] for file in listed), "an archive file's image count is wrong"
