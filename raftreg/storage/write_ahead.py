"""The write-ahead file, which makes a tick's log entries durable with one sequential write and one sync.

The file has a fixed size and is reused. A *record* holds the changes of one tick, and begins at a multiple of 4 KiB, so
that writing it touches no acknowledged record. A *checkpoint* is a commit of LMDB, which includes all records so far.
After each checkpoint a new *round* of records begins at the start of the file. Record numbers increase across rounds.

    record    sector...; its content is a `Record` in MessagePack
    sector    crc32 of the rest (4), ID of the file (8), record number (8), content length (4), position of the
              sector in its record (2), part of the content, zeros                                          512 bytes

Integers are big-endian. A disk writes a sector entirely or not at all. So after a power failure each sector of the last
record is either new, or intact with an earlier number: that is a torn write, which was never acknowledged. A sector
with a wrong checksum is corruption, even in the last record.
"""

from __future__ import annotations

import os
import secrets
import struct
import zlib
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import msgspec

from raftreg.storage.durable import sync_directory
from raftreg.storage.identity import DATA, WRITE_AHEAD
from raftreg.storage.records import LogEntry

SECTOR_BYTES = 512
FILE_BYTES = 2 << 20
"""The size of the file. It holds 512 small records, which one client writes in less than a second."""
_BLOCK_BYTES = 4096
# Small enough that the allocator reuses the memory of a read.
_COMPARED_BYTES = 64 << 10
_CHECKSUM = struct.Struct(">I")
_STAMP = struct.Struct(">8sQIH")
_HEADER_BYTES = _CHECKSUM.size + _STAMP.size
_PART_BYTES = SECTOR_BYTES - _HEADER_BYTES
# macOS has no fdatasync.
_sync_data = getattr(os, "fdatasync", os.fsync)


class Record(NamedTuple):
    """The changes of one tick: the appended log entries, and the changed rows of `meta` in MessagePack."""

    entries: list[LogEntry]
    rows: dict[bytes, bytes]


class Mark(NamedTuple):
    """What a checkpoint stores in LMDB about the write-ahead file, so that another file, or an older one, is noticed.

    `written` is the number of the last record before the checkpoint, and `following` that of the first one after it.
    """

    file_id: bytes
    size_bytes: int
    written: int
    following: int


class Replay(NamedTuple):
    """The intact records after a checkpoint. `loss` says why acknowledged records may be missing after them."""

    records: list[Record]
    loss: str | None = None


class _Sector(NamedTuple):
    number: int
    length: int
    position: int
    part: bytes


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(Record).decode


class WriteAheadFile:
    """The writer of the write-ahead file in a store's `directory`. `sync=False` is for simulations.

    The constructor overwrites the file and gives it a new ID, so LMDB must not refer to it any more. Raises OSError.
    """

    def __init__(self, directory: Path, size_bytes: int, *, sync: bool) -> None:
        self._id = secrets.token_bytes(8)
        self._size_bytes = size_bytes
        self._syncs = sync
        self._offset = 0
        self._written = 0
        self._following = 1
        self._content = bytearray(size_bytes)  # what the file must hold
        self._path = directory / WRITE_AHEAD
        self._handle = os.open(self._path, os.O_RDWR | os.O_CREAT, 0o600)
        try:
            self._prepare(directory)
        except BaseException:
            self.close()
            raise

    def _prepare(self, directory: Path) -> None:
        """Fill the file with intact sectors of no record. Later writes then allocate no space, and sync no metadata."""
        database = (directory / DATA).stat()
        with suppress(PermissionError):  # a peer that root has started once must still start as its own user
            os.fchown(self._handle, database.st_uid, database.st_gid)
            os.fchmod(self._handle, database.st_mode & 0o666)
        block = self._sector(0, 0, 0, b"") * (_BLOCK_BYTES // SECTOR_BYTES)
        # Linux caches a file in pieces as large as the reads and writes, and the cost of a sync grows with them.
        if hasattr(os, "posix_fadvise"):
            os.posix_fadvise(self._handle, 0, 0, os.POSIX_FADV_DONTNEED)
            os.posix_fadvise(self._handle, 0, 0, os.POSIX_FADV_RANDOM)
        if os.fstat(self._handle).st_size > self._size_bytes:
            os.ftruncate(self._handle, self._size_bytes)
        for offset in range(0, self._size_bytes, _BLOCK_BYTES):
            self._write(block, offset)
        if self._syncs:
            os.fsync(self._handle)
            sync_directory(directory)

    def append(self, record: Record) -> bool:
        """Write a record durably. Return False, and write nothing, if it doesn't fit before the next checkpoint.

        After any exception the process must stop.
        """
        content = _encode(record)
        length = len(content)
        starts = range(0, length, _PART_BYTES)
        end = _next_block(self._offset + len(starts) * SECTOR_BYTES)
        if end > self._size_bytes:
            return False
        number = self._following
        sectors = [
            self._sector(number, length, position, content[start : start + _PART_BYTES])
            for position, start in enumerate(starts)
        ]
        self._write(b"".join(sectors), self._offset)
        if self._syncs:
            _sync_data(self._handle)
        self._offset = end
        self._written = number
        self._following = number + 1
        return True

    def begin_round(self) -> Mark:
        """Continue at the start of the file, and return the mark that LMDB must commit before the next `append`."""
        self._offset = 0
        self._following += 1  # so that later records don't fit an older copy of LMDB's file
        return Mark(self._id, self._size_bytes, self._written, self._following)

    def find_harm(self) -> str | None:
        """Return how the file at its path differs from what was written to it, or None if it is intact.

        It compares every byte, which takes less than a millisecond, because the kernel has the file in its cache.
        """
        try:
            found = self._path.stat()
            if not os.path.samestat(found, os.fstat(self._handle)):
                return "was replaced"
            if found.st_size != self._size_bytes:
                return f"had {found.st_size} bytes instead of {self._size_bytes}"
            for offset in range(0, self._size_bytes, _COMPARED_BYTES):
                if not self._content.startswith(os.pread(self._handle, _COMPARED_BYTES, offset), offset):
                    return "was overwritten or corrupted"
        except FileNotFoundError:
            return "was deleted"
        except OSError as error:
            return f"could not be read ({error.strerror})"
        return None

    def close(self) -> None:
        os.close(self._handle)

    def _sector(self, number: int, length: int, position: int, part: bytes) -> bytes:
        body = _STAMP.pack(self._id, number, length, position) + part.ljust(_PART_BYTES, b"\0")
        return _CHECKSUM.pack(zlib.crc32(body)) + body

    def _write(self, data: bytes, offset: int) -> None:
        self._content[offset : offset + len(data)] = data
        while data:
            written = os.pwrite(self._handle, data, offset)
            data = data[written:]
            offset += written


def read_file(directory: Path) -> bytes | None:
    """Return the content of the write-ahead file in a store's `directory`, or None if it is missing. Raises OSError."""
    try:
        return (directory / WRITE_AHEAD).read_bytes()
    except FileNotFoundError:
        return None


def replay(content: bytes | None, mark: Mark) -> Replay:
    """Find the records that follow the checkpoint `mark` in a write-ahead file's `content`; None is a missing file."""
    if content is None:
        return Replay([], "is missing")
    sectors = [_read_sector(content, offset, mark.file_id) for offset in range(0, mark.size_bytes, SECTOR_BYTES)]
    newest = max((sector.number for sector in sectors if sector is not None), default=None)
    if newest is None:
        return Replay([], f"is empty, or is not the one that was written together with {DATA}")
    if newest < mark.written:
        return Replay([], f"is older than {DATA}")
    records: list[Record] = []
    offset = 0
    while offset < mark.size_bytes:
        number = mark.following + len(records)
        parts = _sectors_of_record(sectors, offset, number)
        intact = [sector for sector in parts if sector is not None]
        if len(intact) < len(parts):
            at = offset + parts.index(None) * SECTOR_BYTES
            return Replay(records, "is cut short" if at + SECTOR_BYTES > len(content) else f"is corrupt at byte {at}")
        if any((sector.number, sector.position) != (number, position) for position, sector in enumerate(intact)):
            break
        records.append(_decode(b"".join(sector.part for sector in intact)[: intact[0].length]))
        offset = _next_block(offset + len(parts) * SECTOR_BYTES)
    # Only one record is written at a time, so a later one proves that the incomplete record was acknowledged.
    if newest > mark.following + len(records):
        return Replay(records, f"lacks a record at byte {offset}, or is newer than {DATA}")
    return Replay(records)


def _sectors_of_record(sectors: list[_Sector | None], offset: int, number: int) -> list[_Sector | None]:
    """Return the sectors that record `number` occupies from byte `offset`; only the first, if that is not its own."""
    start = offset // SECTOR_BYTES
    first = sectors[start]
    if first is None or first.number != number:
        return [first]
    return sectors[start : start + len(range(0, first.length, _PART_BYTES))]


def _read_sector(content: bytes, offset: int, file_id: bytes) -> _Sector | None:
    """Decode the sector at `offset`. Return None if it is missing, corrupt, or of another file."""
    sector = content[offset : offset + SECTOR_BYTES]
    if len(sector) < SECTOR_BYTES or sector[: _CHECKSUM.size] != _CHECKSUM.pack(zlib.crc32(sector[_CHECKSUM.size :])):
        return None
    found_id, number, length, position = _STAMP.unpack_from(sector, _CHECKSUM.size)
    return _Sector(number, length, position, sector[_HEADER_BYTES:]) if found_id == file_id else None


def _next_block(offset: int) -> int:
    return offset + -offset % _BLOCK_BYTES
