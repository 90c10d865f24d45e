"""Rebuilds files that a power failure may leave, from a record of writes and syncs.

Synced data are kept. Of later writes the disk may have stored any part, because the kernel writes pages back at any
time and in any order. A disk stores a sector of 512 bytes entirely or not at all. So each sector contains what the last
sync left in it, or what any later write put there.
"""

from __future__ import annotations

import enum
import random
import struct
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from chaos import config
from raftreg.storage.identity import DATA, WRITE_AHEAD

# struct note in recorder.c
_HEADER = struct.Struct("=cB6xQQQ")
FILES = (DATA, WRITE_AHEAD)
"""The names of the recorded files, as in recorder.c."""
SECTOR_BYTES = 512
PAGE_BYTES = 4096


class BadRecord(Exception):
    """The record of writes and syncs is corrupt or unsupported, so no file can be rebuilt from it."""


class Kept(enum.StrEnum):
    """The ways to choose which unsynced writes survive a power failure."""

    NOTHING = "nothing"
    EVERYTHING = "everything"
    FIRST = "first"  # a prefix of the writes
    WRITES = "writes"  # any subset of the writes, each complete
    PAGES = "pages"  # each page of 4 KiB in any of its versions
    SECTORS = "sectors"  # each sector of 512 bytes in any of its versions


@dataclass(frozen=True)
class Note:
    """One recorded event on a file, such as a write or a sync. recorder.c lists the kinds."""

    kind: str
    sequence: int
    offset: int
    length: int
    data: bytes = b""
    file: str = DATA


def notes(record: Path) -> Iterator[Note]:
    """Yield the writes, syncs and other events of a record file. An incomplete last entry is ignored."""
    with record.open("rb") as file:
        while len(header := file.read(_HEADER.size)) == _HEADER.size:
            kind, file_number, sequence, offset, length = _HEADER.unpack(header)
            if file_number >= len(FILES):
                raise BadRecord(f"{record}: there is no file number {file_number}; the record is corrupt")
            if kind == b"W" and length > config.RECORDED_WRITE_BYTES_MAX:
                raise BadRecord(f"{record}: a write of {length} bytes is too large; the record is corrupt")
            data = file.read(length) if kind == b"W" else b""
            if kind == b"W" and len(data) < length:
                return
            yield Note(kind.decode("ascii"), sequence, offset, length, data, FILES[file_number])


class Disk:
    """The model of one file on disk: its durable content, and the writes that are not synced yet."""

    def __init__(self, base: bytes = b"") -> None:
        self._durable = bytearray(base)
        self._pending: list[Note] = []
        self.marks: list[int] = []

    def take(self, note: Note) -> None:
        """Apply one recorded event to the model. Raises BadRecord for an event that is invalid or unsupported."""
        match note.kind:
            case "W":
                self._pending.append(note)
            case "R":
                self._shorten(note)
            case "D":
                self._sync_write(note)
            case "S":
                self._sync()
            case "T":
                self._truncate(note)
            case "N":
                self.marks.append(note.sequence)
            case "M":
                raise BadRecord("the file was mapped for writing (MDB_WRITEMAP); such writes can't be recorded")
            case _:
                raise BadRecord(f"unknown kind of event {note.kind!r}; the record of writes is corrupt")

    @property
    def pending_writes(self) -> int:
        """The number of writes that can still be lost. After a synchronous write, earlier writes count once for each
        page.
        """
        return len(self._pending)

    def after_power_loss(self, kept: Kept, chance: random.Random) -> bytes:
        """Return a possible content of the file after a power failure."""
        content = bytearray(self._durable)
        match kept:
            case Kept.NOTHING:
                pass
            case Kept.EVERYTHING:
                _apply(content, self._pending)
            case Kept.FIRST:
                _apply(content, self._pending[: chance.randint(0, len(self._pending))])
            case Kept.WRITES:
                _apply(content, [write for write in self._pending if chance.random() < 0.5])
            case Kept.PAGES | Kept.SECTORS:
                self._mix(content, PAGE_BYTES if kept is Kept.PAGES else SECTOR_BYTES, chance)
        return bytes(content)

    def _mix(self, content: bytearray, block_bytes: int, chance: random.Random) -> None:
        """Set each block of `content` to a random version: as last synced, or as after any later write that touched
        it.
        """
        blocks = sorted({block for write in self._pending for block in _blocks(write, block_bytes)})
        versions = dict.fromkeys(blocks, 0)
        for write in self._pending:
            for block in _blocks(write, block_bytes):
                versions[block] += 1
        chosen = {block: chance.randint(0, versions[block]) for block in blocks}
        seen = dict.fromkeys(blocks, 0)
        for write in self._pending:
            for block in _blocks(write, block_bytes):
                seen[block] += 1
                if seen[block] <= chosen[block]:
                    _apply(content, [_within(write, block * block_bytes, (block + 1) * block_bytes)])

    def _sync(self) -> None:
        _apply(self._durable, self._pending)
        self._pending.clear()

    def _sync_write(self, note: Note) -> None:
        """Apply a synchronous write: the pages that it touches become durable, including earlier writes to them."""
        upto = next((rank for rank, write in enumerate(self._pending) if write.sequence == note.sequence), None)
        if upto is None:
            raise BadRecord(f"write {note.sequence} became durable without having happened; the record is corrupt")
        stored = set(_blocks(self._pending[upto], PAGE_BYTES))
        rest = []
        for rank, write in enumerate(self._pending):
            for block in _blocks(write, PAGE_BYTES):
                part = _within(write, block * PAGE_BYTES, (block + 1) * PAGE_BYTES)
                if rank <= upto and block in stored:
                    _apply(self._durable, [part])
                else:
                    rest.append(part)
        self._pending = rest

    def _shorten(self, note: Note) -> None:
        self._pending = [
            _within(write, write.offset, write.offset + note.length) if write.sequence == note.sequence else write
            for write in self._pending
        ]

    def _truncate(self, note: Note) -> None:
        """Apply a change of the file's length, and treat it and all earlier writes as durable.

        LMDB changes the length only outside of transactions.
        """
        self._sync()
        _extend(self._durable, note.length)
        del self._durable[note.length :]


def _blocks(write: Note, block_bytes: int) -> range:
    """Return the numbers of the blocks that a write touches."""
    end = write.offset + len(write.data)
    return range(write.offset // block_bytes, -(-end // block_bytes))


def _within(write: Note, start: int, end: int) -> Note:
    """Return the part of a write that lies in [start, end)."""
    first = max(start, write.offset)
    last = min(end, write.offset + len(write.data))
    data = write.data[first - write.offset : max(first, last) - write.offset]
    return Note("W", write.sequence, first, len(data), data)


def _apply(file: bytearray, writes: list[Note]) -> None:
    for write in writes:
        end = write.offset + len(write.data)
        _extend(file, end)
        file[write.offset : end] = write.data


def _extend(file: bytearray, length: int) -> None:
    """Make the file at least this long; a hole reads as zeros."""
    if length > config.RECORDED_FILE_BYTES_MAX:
        raise BadRecord(f"the file grows to {length} bytes, above chaos.config.RECORDED_FILE_BYTES_MAX")
    if length > len(file):
        file.extend(bytes(length - len(file)))


def disk_of(record: Path, base: bytes = b"", name: str = DATA) -> Disk:
    """Replay the recorded writes and syncs of the file `name` on a model with the initial content `base`."""
    disk = Disk(base)
    for note in notes(record):
        if note.file == name or note.kind == "N":
            disk.take(note)
    return disk


def rebuild(record: Path, base: bytes, file: Path, *, seed: int) -> str:
    """Overwrite `file` with a content that a power failure at the end of the record may have left.

    `seed` decides which unsynced writes survive. Returns a description of that choice, for the log of a test.
    """
    chance = random.Random(seed)
    disk = disk_of(record, base, file.name if file.name in FILES else DATA)
    kept = chance.choice(list(Kept))
    data = disk.after_power_loss(kept, chance)
    file.write_bytes(data)
    return f"{file}: {len(data)} bytes, {disk.pending_writes} writes since the last sync, kept: {kept} (seed {seed})"
