"""The snapshot file format: a sequence of chunks with a header, the rows in key order, and a trailer.

    file     frame...                         frame   length (4 bytes, big-endian), msgpack of a chunk
    chunk    [snapshot ID, sequence, crc32 of the body, body]
    body     msgpack of ["header", log entry at the applied index, the entry before it]   sequence 0
                     or ["rows", content]
                     or ["trailer", number of rows, blake2b of all bodies with rows]
    content  compressed (zstd): msgpack of [[key, value]...], one list after the other

Compression leaves a tenth of the size, on disk and on the link, and takes less time than writing the rest would. The
chunks are sent to a peer that lags, or are part of a backup (`raftreg.backup.file`).
"""

from __future__ import annotations

import gc
import os
import random
import struct
import time
import zlib
from collections.abc import Callable, Iterable, Iterator
from hashlib import blake2b
from itertools import chain, islice
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple

import msgpack
import zstandard

from raftreg import config
from raftreg.config import MIB
from raftreg.storage.records import LogEntry
from raftreg.storage.state_reader import StateReader
from raftreg.storage.view import View

Row = tuple[bytes, bytes]


class Chunk(NamedTuple):
    """One numbered piece of a snapshot. `checksum` is the CRC-32 of the body."""

    snapshot_id: bytes
    sequence: int
    checksum: int
    body: bytes


_LENGTH = struct.Struct(">I")
_HEADER = "header"
_ROWS = "rows"
_TRAILER = "trailer"
_ID_BYTES = 8
_CHECKSUM_BYTES = 16
# Bytes that may wait in the page cache: writing back gigabytes at once would delay every fsync of the peer by seconds.
_UNSYNCED_BYTES_MAX = 32 * MIB
_ROWS_AT_ONCE = 64
_COMPRESSION_LEVEL = 1
# The size limit of a frame and of its decompressed content: far above what any configuration can write.
_BYTES_MAX = 2 * config.Limits.frame_bytes_max

CheckedRows = Callable[[View, Iterator[list[Row]]], Iterator[list[Row]]]
"""A function that passes on all rows of a view, in batches in key order, and raises DamagedRecord if they are
corrupt.
"""


def unchecked_rows(_view: View, rows: Iterator[list[Row]]) -> Iterator[list[Row]]:
    """Return the rows without verifying them. This is the `CheckedRows` of a state that has no digest."""
    return rows


class Malformed(ValueError):
    """The chunks are not those of one intact snapshot; the message says what is wrong."""


# -- writing ------------------------------------------------------------------------------------------------------


def copy_to_spool(
    reader: StateReader,
    index: int,
    path: Path,
    chunk_bytes: int,
    reader_max_s: float,
    go_on: Callable[[], bool] = lambda: True,
    checked_rows: CheckedRows = unchecked_rows,
) -> None:
    """Write a snapshot of the state at log index `index` to the file `path`, with one chunk in memory at a time.

    Raises TimeoutError after `reader_max_s`, InterruptedError when `go_on()` is false.
    """
    deadline = time.monotonic() + reader_max_s

    def in_time(_rows: int) -> None:
        if time.monotonic() > deadline:
            raise TimeoutError(f"copying a snapshot took more than {reader_max_s} s; see snapshot_reader_max_s")
        if not go_on():
            raise InterruptedError("the peer that started this snapshot copy has stopped")

    with path.open("wb") as file:
        write_snapshot(reader, index, ChunkWriter(file, chunk_bytes), in_time, checked_rows)


def write_snapshot(
    reader: StateReader,
    index: int,
    writer: ChunkWriter,
    after_chunk: Callable[[int], None],
    checked_rows: CheckedRows = unchecked_rows,
) -> None:
    """Write a snapshot of the state at log index `index`, with one chunk in memory at a time.

    `after_chunk(rows)` is called after each chunk with the number of rows written so far; it may raise to stop.
    """
    writer.write(_HEADER, reader.log_entry(index), reader.log_entry(index - 1))
    checksum = blake2b(digest_size=_CHECKSUM_BYTES)
    written = 0
    pieces = checked_rows(reader.view(), _pieces(reader.rows()))
    for count, content in _contents(pieces, writer.chunk_bytes):
        checksum.update(writer.write_compressed(_ROWS, content))
        written += count
        after_chunk(written)
    writer.write(_TRAILER, written, checksum.digest())


def _pieces(rows: Iterator[Row]) -> Iterator[list[Row]]:
    """Yield the rows in batches. With millions of rows, handling each separately would dominate the time of the
    copy.
    """
    while piece := list(islice(rows, _ROWS_AT_ONCE)):
        yield piece


def _contents(pieces: Iterator[list[Row]], chunk_bytes: int) -> Iterator[tuple[int, bytes]]:
    """Yield the row count and the encoded rows for each chunk. A chunk ends with the batch of rows that makes it reach
    `chunk_bytes`; a batch above that size is split into single rows.
    """
    packed: list[bytes] = []
    count = size = 0
    for piece in pieces:
        encoded = msgpack.packb(piece)
        parts = [(piece, encoded)] if len(encoded) <= chunk_bytes else [([row], msgpack.packb([row])) for row in piece]
        for rows, part in parts:
            packed.append(part)
            count += len(rows)
            size += len(part)
            if size >= chunk_bytes:
                yield count, b"".join(packed)
                packed = []
                count = 0
                size = 0
    if packed:
        yield count, b"".join(packed)


class ChunkWriter:
    """Numbers chunks and writes them to a file. `chunk_bytes` is the wanted size of their uncompressed content."""

    def __init__(self, file: BinaryIO, chunk_bytes: int) -> None:
        self.chunk_bytes = chunk_bytes
        self._file = file
        self._id = random.randbytes(_ID_BYTES)
        self._sequence = self._unsynced = 0
        self._compressor = zstandard.ZstdCompressor(level=_COMPRESSION_LEVEL)

    def write_compressed(self, kind: str, content: bytes) -> bytes:
        """Compress `content`, write it as the next chunk, and return the chunk's body."""
        return self.write(kind, self._compressor.compress(content))

    def write(self, *parts: Any) -> bytes:
        """Write `parts` as the next chunk, and return the chunk's encoded body."""
        body: bytes = msgpack.packb(parts)
        frame = msgpack.packb((self._id, self._sequence, zlib.crc32(body), body))
        self._file.write(_LENGTH.pack(len(frame)))
        self._file.write(frame)
        self._sequence += 1
        self._unsynced += len(frame)
        if self._unsynced > _UNSYNCED_BYTES_MAX:
            self._file.flush()
            os.fsync(self._file.fileno())
            self._unsynced = 0
        return body


# -- reading ------------------------------------------------------------------------------------------------------


def read_chunk(file: BinaryIO) -> Chunk | None:
    """Read the next chunk without verifying its checksum, or return None at the end of the file. Raises Malformed if
    the frame is incomplete or invalid.
    """
    prefix = file.read(_LENGTH.size)
    if not prefix:
        return None
    length = int.from_bytes(prefix, "big")
    if length > _BYTES_MAX:
        raise Malformed(f"a snapshot frame of {length} bytes exceeds the size limit")
    frame = file.read(length) if len(prefix) == _LENGTH.size else b""
    try:
        parts = msgpack.unpackb(frame)
    except (ValueError, msgpack.exceptions.UnpackException) as error:
        raise Malformed(f"a snapshot frame cannot be read: {error}") from error
    if type(parts) is not list or _kinds(parts) != [bytes, int, int, bytes]:
        raise Malformed("a snapshot frame does not contain a chunk")
    return Chunk(*parts)


def frame_end(file: BinaryIO, written: int) -> int | None:
    """Return the offset at which the next frame ends, or None if it is not complete within the first `written` bytes.

    The position in the file does not change.
    """
    offset = file.tell()
    if written - offset < _LENGTH.size:
        return None
    prefix = file.read(_LENGTH.size)
    file.seek(offset)
    end: int = offset + _LENGTH.size + _LENGTH.unpack(prefix)[0]
    return end if end <= written else None


def is_first(chunk: Chunk) -> bool:
    """Return whether this is the first chunk of a snapshot."""
    return chunk.sequence == 0


class Content:
    """Decodes and verifies the chunks of one snapshot, in order. `index` is the log index that the state has applied.

    `content_bytes` is the decompressed size of the latest chunk.
    """

    def __init__(self, first: Chunk) -> None:
        """Start decoding a snapshot from its header chunk. Raises Malformed."""
        kind, *parts = _open(first)
        if kind != _HEADER or not is_first(first):
            raise Malformed("the snapshot does not begin with a header")
        if len(parts) != 2 or not all(type(entry) is tuple and _kinds(entry) == [bytes, int, int] for entry in parts):
            raise Malformed("the snapshot's header does not name two log entries")
        self.snapshot_id = first.snapshot_id
        self.entries = (LogEntry(*parts[0]), LogEntry(*parts[1]))
        last, previous = self.entries
        if last.log_index != previous.log_index + 1 or not 0 <= previous.term <= last.term:
            raise Malformed("the snapshot's header does not name two successive log entries")
        self.next_sequence = 1
        self.rows = 0
        self.content_bytes = 0
        self._checksum = blake2b(digest_size=_CHECKSUM_BYTES)
        self._decompressor = zstandard.ZstdDecompressor()

    @property
    def index(self) -> int:
        return self.entries[0].log_index

    def open(self, chunk: Chunk) -> tuple[Any, ...]:
        """Verify the next chunk's sequence number and checksum, and return its decoded body as (kind, *parts). Raises
        Malformed.
        """
        if (chunk.snapshot_id, chunk.sequence) != (self.snapshot_id, self.next_sequence):
            raise Malformed(f"snapshot chunk {chunk.sequence} arrived where {self.next_sequence} was due")
        self.next_sequence += 1
        return _open(chunk)

    def take(self, chunk: Chunk) -> list[Row] | None:
        """Verify the next chunk and return its rows. For the trailer, verify the whole snapshot and return None. Raises
        Malformed.
        """
        kind, *parts = self.open(chunk)
        if kind == _ROWS and len(parts) == 1:
            self._checksum.update(chunk.body)
            rows: list[Row] = list(chain.from_iterable(self.lists(parts[0])))
            return self._checked(rows)
        if kind != _TRAILER or parts != [self.rows, self._checksum.digest()]:
            raise Malformed("the snapshot's row count or checksum does not match its trailer")
        return None

    def lists(self, compressed: Any) -> list[tuple[Any, ...]]:
        """Decompress a chunk's content, and return the msgpack lists in it. Raises Malformed."""
        try:
            if zstandard.frame_content_size(compressed) > _BYTES_MAX:
                raise Malformed("a chunk is larger than any that a peer writes")
            content = self._decompressor.decompress(compressed, max_output_size=_BYTES_MAX)
        except (TypeError, zstandard.ZstdError) as error:
            raise Malformed(f"a chunk cannot be decompressed: {error}") from error
        self.content_bytes = len(content)
        unpacker = msgpack.Unpacker(use_list=False, max_buffer_size=_BYTES_MAX)
        unpacker.feed(content)
        lists: list[tuple[Any, ...]] = _unpacked(lambda: list(unpacker))
        if unpacker.tell() != len(content) or not set(map(type, lists)) <= {tuple}:
            raise Malformed("a snapshot chunk contains something other than lists")
        return lists

    def _checked(self, rows: list[Any]) -> list[Row]:
        # Sets of types and lengths: a loop over the rows would take longer than storing them.
        if not set(map(type, rows)) <= {tuple} or not set(map(len, rows)) <= {2}:
            raise Malformed("the snapshot's rows are not pairs of key and value")
        if not set(map(type, chain.from_iterable(rows))) <= {bytes}:
            raise Malformed("the snapshot's rows are not pairs of bytes")
        self.rows += len(rows)
        return rows


def _kinds(parts: Iterable[Any]) -> list[type]:
    return [type(part) for part in parts]


def check(chunk: Chunk) -> None:
    """Verify a chunk's checksum, and raise Malformed if it does not match."""
    if zlib.crc32(chunk.body) != chunk.checksum:
        raise Malformed("checksum of a chunk does not match")


def _open(chunk: Chunk) -> tuple[Any, ...]:
    check(chunk)
    parts = _unpacked(lambda: msgpack.unpackb(chunk.body, use_list=False))
    if type(parts) is not tuple or not parts:
        raise Malformed("a snapshot chunk has unknown content")
    return parts


def _unpacked(unpack: Callable[[], Any]) -> Any:
    collects = gc.isenabled()
    gc.disable()  # thousands of new tuples would trigger garbage collections that take as long as the rest
    try:
        return unpack()
    except (ValueError, TypeError, msgpack.exceptions.UnpackException) as error:
        raise Malformed(f"a chunk cannot be read: {error}") from error
    finally:
        if collects:
            gc.enable()
