"""The commands that register an archive file, move tombstones and histories to it, and expire it.

Apply never reads a file. The leader proposes `archive_images` only when enough voters have the file
(`raftreg.archive`).
"""

from __future__ import annotations

import zlib
from typing import Any, NamedTuple

from raftreg.state import queries
from raftreg.state.context import Context
from raftreg.state.encoding.tables import (
    ARCHIVE_FILES,
    IMPORTS,
    TOMBSTONES,
    View,
    ended_history_key,
    import_key,
    pack,
    prefix_end,
    read_head,
    tombstone_key,
    unpack,
    uuid_key,
)
from raftreg.state.history import archived
from raftreg.state.history.archived import File, file_key
from raftreg.state.schema import AddArchiveFile, ArchiveChanged, ArchiveImages, ExpireArchive, Tombstone

# Limits of one step of the search for images to archive, and so of one command. A step takes a few milliseconds.
_STEP_ROWS_MAX = 200
_STEP_BYTES_MAX = 512 * 1024


class Record(NamedTuple):
    """An image's entry in an archive file: its tombstone and its history. `acts` have the fields of
    `image_history.StoredAct`.
    """

    tombstone: Tombstone
    acts: list[Any]


class DueImage(NamedTuple):
    """An image that is ready to be archived, with its packed `Record` and the checksum of the record's source rows."""

    number: int
    record: bytes
    checksum: int


class _SettledTombstones:
    """The set of tombstones that may be archived, because no command will need or change them any more."""

    def __init__(self, view: View, floor: int) -> None:
        self._view = view
        self._floor = floor
        self._importing: list[str] = []
        start = IMPORTS
        while row := next(view.scan(start, prefix_end(IMPORTS)), None):
            self._importing.append(row[0][len(IMPORTS) :].partition(b"\x00")[0].decode())
            start = prefix_end(import_key(self._importing[-1]))

    def __contains__(self, tombstone: Tombstone) -> bool:
        return (
            tombstone["revision"] < self._floor
            and not queries.unconfirmed_holders(self._view, tombstone)
            and not any(self._view.get(import_key(zone, tombstone["uuid"])) for zone in self._importing)
        )


def find_due(view: View, after: int, until_us: int) -> tuple[list[DueImage], int | None]:
    """Return the next images above number `after` that can be archived, and the next `after`, or None at the end.

    An image's deletion must have been confirmed by `until_us`. One call reads few rows, so it may find no image before
    the end.
    """
    settled = _SettledTombstones(view, read_head(view).floor)
    size = 0
    ready: list[DueImage] = []
    for rows, (_, packed) in enumerate(view.scan(tombstone_key(after + 1), prefix_end(TOMBSTONES))):
        if rows == _STEP_ROWS_MAX or size >= _STEP_BYTES_MAX:
            return ready, after
        tombstone: Tombstone = unpack(packed)
        after = tombstone["number"]
        size += len(packed)
        if tombstone.get("confirmed_at", tombstone["deleted_at"]) <= until_us and tombstone in settled:
            history = view.get(ended_history_key(tombstone["revision"])) or b""
            size += len(history)
            record = Record(tombstone, unpack(history)[2] if history else [])
            ready.append(DueImage(after, pack(record), zlib.crc32(packed + history)))
    return ready, None


def is_expired(file: File, age_us: int, keep_s: int) -> bool:
    """Return whether an archive file can be deleted: the deletes of all its images left the changefeed at least
    `keep_s` ago.

    `age_us` is the current `Context.age_us`. A file without images counts as expired, since an interrupted leader has
    left it.
    """
    return not file.images or age_us - file.ended_us >= keep_s * 1_000_000


def add_archive_file(ctx: Context, command: AddArchiveFile) -> ArchiveChanged:
    """Register an archive file under the next serial number. All peers then fetch the file."""
    serial = archived.totals(ctx.view).added + 1
    ctx.insert(file_key(serial), pack(File(serial, command["digest"], command["size"])))
    return _update_totals(ctx, added=1)


def archive_images(ctx: Context, command: ArchiveImages) -> ArchiveChanged:
    """Remove from the state the tombstones and histories that an archive file contains.

    Rows that don't match the command's checksums stay: a leader with a corrupt row must not make other peers drop their
    intact rows.
    """
    file = archived.get_file(ctx.view, command["serial"])
    settled = _SettledTombstones(ctx.view, ctx.head.floor)
    if file is None:
        return _update_totals(ctx)
    checksums = dict(zip(command["numbers"], command.get("checksums", ()), strict=False))
    count = 0
    ended_us = file.ended_us
    for number in command["numbers"]:
        packed = ctx.get(tombstone_key(number))
        if packed is None:
            continue
        tombstone = unpack(packed)
        if tombstone not in settled:
            continue
        history = ctx.get(ended_history_key(tombstone["revision"])) or b""
        if checksums.get(number) not in (None, zlib.crc32(packed + history)):
            continue
        ctx.delete(tombstone_key(number))
        ctx.delete(ended_history_key(tombstone["revision"]))
        ctx.delete_derived(uuid_key(tombstone["uuid"]))
        archived.record_archived(ctx, file.serial, number, tombstone["uuid"], tombstone["revision"])
        count += 1
        ended_us = max(ended_us, unpack(history)[0] if history else ctx.age_us)
    ctx.head.tombstones -= count
    ctx.put(file_key(file.serial), pack(file._replace(images=file.images + count, ended_us=ended_us)))
    return _update_totals(ctx, images=count)


def expire_archive(ctx: Context, command: ExpireArchive) -> ArchiveChanged:
    """Unregister the command's archive files, as far as they have expired. All peers then delete these files."""
    count = 0
    for serial in command["serials"]:
        file = archived.get_file(ctx.view, serial)
        if file is not None and is_expired(file, ctx.age_us, command["history_keep_s"]):
            count += ctx.delete(file_key(serial))
    return _update_totals(ctx, removed=count)


def _update_totals(ctx: Context, added: int = 0, removed: int = 0, images: int = 0) -> ArchiveChanged:
    """Add to the archive's totals, and return the command's result."""
    before = archived.totals(ctx.view)
    ctx.put(ARCHIVE_FILES, pack([before.added + added, before.removed + removed, before.images + images]))
    return {"serial": before.added + added, "revision": ctx.head.revision}
