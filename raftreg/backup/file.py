"""The format of a backup: the replicated state of one commit, compressed, with the log after it.

    file      magic, frame..., archived..., label, footer
    magic     "raftreg-backup", 0, version of this format                                              16 bytes
    frame     see `raftreg.storage.snapshot_file`: the chunks of a snapshot, then chunks of the log after it
    log       the body of such a chunk: ["log", compressed (zstd) log entries, one after the other]
    archived  an archive file: length of name (1) and content (4), crc32 of name (4), name, content.
              Without content, the file is beside the backup (`raftreg.backup.folder`): all of them, or none
    label     msgpack map, the fields of `Label`
    footer    magic (16 bytes), offset of the label (8), crc32 of label, magic and offset (4)

Integers are big-endian. The log is included because the state on a peer's disk may lag a second behind it. Every byte
is covered by a checksum, and chunks and entries are numbered, so that a lost or swapped one is noticed.
"""

from __future__ import annotations

import os
import struct
import zlib
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, BinaryIO, TypeVar

import msgpack
import msgspec

from raftreg.archive.directory import is_name, matches
from raftreg.archive.file import BYTES_MAX
from raftreg.config import MIB
from raftreg.state.encoding.tables import (
    DIGEST_MODULUS,
    DIGESTED,
    HEAD,
    DamagedHead,
    Head,
    UnknownLevel,
    decode_any_head,
    row_hash,
)
from raftreg.storage.errors import StoreError
from raftreg.storage.records import LogEntry
from raftreg.storage.snapshot_file import Chunk, ChunkWriter, Content, Malformed, Row, read_chunk

VERSION = 3
_MAGIC_START = b"raftreg-backup\0"
_MAGIC = b"%s%c" % (_MAGIC_START, VERSION)
_FOOTER = struct.Struct(">16sQI")
_FOOTER_FACTS = struct.Struct(">16sQ")
_CRC = struct.Struct(">I")
_ARCHIVED = struct.Struct(">BII")
_LOG = "log"
_LABEL_BYTES_MAX = 1 * MIB

T = TypeVar("T")
_Count = Annotated[int, msgspec.Meta(ge=0, le=2**53 - 1)]

Progress = Callable[[int, int], None]
"""A progress callback, which is called periodically with the amount done and the total."""


def no_progress(_done: int, _total: int) -> None:
    """Ignore a progress report. This is the default `Progress` callback."""


class BackupError(StoreError):
    """A backup can't be created, or a file is not a complete and intact backup. The message says what to do."""


class Unreadable(BackupError):
    """A new backup cannot be read back."""


@dataclass(frozen=True)
class Label:
    """A backup's metadata: its origin, time and content. Its state has applied `log_index`, and its log ends at
    `log_last`. The entries up to `log_committed` are known to be committed, if the label records that.

    `created_us` is the time of the backup's state: it has every write that the registry acknowledged until then.
    `written_us` is when the file was written. Releases up to 0.6.0 lack it, and have the file's time in `created_us`;
    `raftreg.backup.create.verify` corrects their labels.

    `archive_bytes` is the size of the archive section before the label. `archive_missing` counts the archive files that
    the peer lacked, and `archive_beside` those that are stored in a folder beside the backup.
    """

    version: _Count
    cluster_id: str
    epoch: _Count
    generation: _Count
    voters: tuple[str, ...]
    peer: str
    release: str
    created_us: _Count
    log_index: _Count
    log_last: _Count
    revision: _Count
    next_id: _Count
    images: _Count
    archive_bytes: _Count = 0
    archive_missing: _Count = 0
    archive_beside: _Count = 0
    log_committed: _Count = 0
    written_us: _Count = 0

    def age_s(self, now_us: int) -> float:
        return max(0.0, (now_us - self.created_us) / 1_000_000)


# -- writing ------------------------------------------------------------------------------------------------------


class BackupWriter(ChunkWriter):
    """Writes a backup into an empty file. Pass it to `write_snapshot`, then call `write_log`, `write_archived` and
    `finish`.
    """

    def __init__(self, file: BinaryIO, chunk_bytes: int) -> None:
        super().__init__(file, chunk_bytes)
        self._file = file
        file.write(_MAGIC)

    def write_log(self, entries: Iterable[LogEntry], after_chunk: Callable[[], None]) -> None:
        """Write the log entries after the snapshot, with one chunk of them in memory at a time."""
        packed: list[bytes] = []
        size = 0
        for entry in entries:
            packed.append(msgpack.packb(entry))
            size += len(packed[-1])
            if size >= self.chunk_bytes:
                self.write_compressed(_LOG, b"".join(packed))
                packed = []
                size = 0
                after_chunk()
        if packed:
            self.write_compressed(_LOG, b"".join(packed))

    def write_archived(self, name: str, data: bytes) -> None:
        self._file.writelines((_ARCHIVED.pack(len(name), len(data), zlib.crc32(name.encode())), name.encode(), data))

    def finish(self, label: Label) -> None:
        """Write label and footer; afterwards the whole file is durable."""
        packed = msgpack.packb(vars(label))
        facts = _FOOTER_FACTS.pack(_MAGIC, self._file.tell())
        self._file.write(packed + facts + _CRC.pack(zlib.crc32(packed + facts)))
        self._file.flush()
        os.fsync(self._file.fileno())


# -- reading ------------------------------------------------------------------------------------------------------


def read_label(path: Path) -> Label:
    """Read a backup's label (its metadata) without reading the rest of the file. Raises BackupError, OSError."""
    with path.open("rb") as file:
        return _read_label(path, file)[0]


def names_beside(path: Path) -> list[str]:
    """Return the names of the archive files that a backup refers to but does not contain. Raises BackupError,
    OSError.
    """
    with path.open("rb") as file:
        label, end = _read_label(path, file)
        file.seek(max(0, end - label.archive_bytes))
        names = []
        while label.archive_beside and file.tell() < end:
            names.append(_read_archived(path, file, label)[0])
        return names


def _read_archived(path: Path, file: BinaryIO, label: Label) -> tuple[str, bytes]:
    name_bytes, size, crc = _ARCHIVED.unpack(file.read(_ARCHIVED.size))
    name = file.read(name_bytes).decode(errors="replace")
    data = file.read(min(size, 2 * BYTES_MAX))
    fits = (is_name(name) and not size) if label.archive_beside else matches(name, data)
    if zlib.crc32(name.encode()) != crc or not fits:
        raise BackupError(f"{path} is corrupt in its archive, before byte {file.tell()}; take another backup")
    return name, data


def _read_label(path: Path, file: BinaryIO) -> tuple[Label, int]:
    """Read and verify a backup's label, and return it with its offset in the file."""
    size = file.seek(0, os.SEEK_END)
    if size < len(_MAGIC) + _FOOTER.size:
        raise BackupError(f"{path} is not a backup, or is incomplete: it has only {size} bytes")
    file.seek(0)
    _check_magic(path, file.read(len(_MAGIC)), "begin")
    file.seek(size - _FOOTER.size)
    footer = file.read(_FOOTER.size)
    magic, offset, crc = _FOOTER.unpack(footer)
    _check_magic(path, magic, "end")
    length = size - _FOOTER.size - offset
    if not 0 < length <= _LABEL_BYTES_MAX:
        raise BackupError(f"{path} is corrupt: its label is not where the footer says; take another backup")
    file.seek(offset)
    packed = file.read(length)
    if zlib.crc32(packed + footer[: _FOOTER_FACTS.size]) != crc:
        raise BackupError(f"{path} is corrupt: the checksum of label and footer does not match; take another backup")
    try:
        # A later release may add fields in the same format.
        return msgspec.convert(msgpack.unpackb(packed), Label), offset
    except (ValueError, msgpack.exceptions.UnpackException) as error:
        raise BackupError(f"{path} is corrupt: its label cannot be read: {error}; take another backup") from None


def _check_magic(path: Path, magic: bytes, where: str) -> None:
    if magic == _MAGIC:
        return
    if magic[:-1] == _MAGIC_START:
        raise BackupError(
            f"{path} has format {magic[-1]}, this release reads format {VERSION}; verify and restore it with the "
            "release of raftreg that made it, then take a backup with this one"
        )
    raise BackupError(f"{path} is not a backup, or is incomplete: it does not {where} like one; take another backup")


class Backup:
    """A backup file that is open for reading.

    Consume `rows`, `log` and `archived` completely, once each and in that order; they verify their content. `progress`
    counts bytes. After `rows`, `state_us` is the time of the last write that the state has applied.
    """

    def __init__(self, path: Path, progress: Progress = no_progress) -> None:
        """Open a backup, and read its label and header. Raises BackupError, OSError."""
        self._path = path
        self._progress = progress
        self.state_us = 0
        self._file = path.open("rb")
        try:
            self.label, self._end = _read_label(path, self._file)
            self._file.seek(len(_MAGIC))
            self._content = self._checked(lambda: Content(self._next_chunk()))
            self.last, self.previous = self._content.entries
        except BaseException:
            self._file.close()
            raise

    def __enter__(self) -> Backup:
        return self

    def __exit__(self, *_: object) -> None:
        self._file.close()

    def _next_chunk(self) -> Chunk:
        chunk = read_chunk(self._file)
        if chunk is None or self._file.tell() > self._end:
            raise Malformed("the backup's chunks end too early")
        self._progress(self._file.tell(), self._end)
        return chunk

    def _checked(self, step: Callable[[], T]) -> T:
        try:
            return step()
        except Malformed as error:
            raise self._damaged(error) from error

    def _damaged(self, why: object) -> BackupError:
        return BackupError(f"{self._path} is corrupt before byte {self._file.tell()}: {why}; take another backup")

    def rows(self) -> Iterator[list[Row]]:
        """Yield the state's rows in key order, chunk by chunk, and verify their digest at the end."""
        rows_digest = 0
        head: Head | None = None
        while (rows := self._checked(lambda: self._content.take(self._next_chunk()))) is not None:
            rows_digest += sum(row_hash(key, value) for key, value in rows if key[0] in DIGESTED)
            head = next((self._head(value) for key, value in rows if key == HEAD), head)
            yield rows
        if head is None or head.rows_digest != rows_digest % DIGEST_MODULUS:
            raise BackupError(
                f"{self._path}: the state's digest is not that of its rows: the peer it was taken from was corrupt; "
                "take another backup from another peer"
            )
        label = self.label
        if (head.applied, head.revision, head.next_id) != (label.log_index, label.revision, label.next_id):
            raise self._damaged("its label does not match its state")
        self.state_us = head.time_us

    def _head(self, row: bytes) -> Head:
        """Decode the head row of the backup's state, which holds its counters and digest. Raises BackupError if the row
        is corrupt or needs a later release.
        """
        try:
            return decode_any_head(row)
        except UnknownLevel as unknown:
            raise BackupError(f"{self._path} was made by another release: {unknown}") from None
        except DamagedHead as damage:
            raise self._damaged(f"the row with its state's counters and digest cannot be read: {damage}") from None

    def log(self) -> Iterator[LogEntry]:
        """Yield the log entries that follow the backup's applied index, in order."""
        expected = self.label.log_index
        while self._file.tell() < self._end - self.label.archive_bytes:
            for entry in self._checked(self._next_entries):
                expected += 1
                if entry[1] != expected:
                    raise self._damaged("an entry of its log is missing")
                yield entry
        if expected != self.label.log_last:
            raise self._damaged(f"its log ends at index {expected}, but its label states {self.label.log_last}")
        self._progress(self._file.tell(), self._end)

    def archived(self) -> Iterator[tuple[str, bytes]]:
        """Yield the name and content of each archive file that the backup contains."""
        while self._file.tell() < self._end:
            name, data = _read_archived(self._path, self._file, self.label)
            self._progress(self._file.tell(), self._end)
            if data:
                yield name, data

    def _next_entries(self) -> list[LogEntry]:
        kind, *parts = self._content.open(self._next_chunk())
        entries = self._content.lists(parts[0]) if kind == _LOG and len(parts) == 1 else []
        if not entries or any([type(part) for part in entry] != [bytes, int, int] for entry in entries):
            raise Malformed("the backup's rows are not followed by valid log entries")
        return [LogEntry(*entry) for entry in entries]
