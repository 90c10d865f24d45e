"""Chunks: cutting, hashing and compression, and the threads in which they run.

The libraries release the interpreter's lock for each chunk, so the event loop never waits long for it.
"""

import asyncio
import itertools
import os
import threading
from array import array
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from operator import eq, lt
from typing import NamedTuple, TypeVar, TypeVarTuple

import zstandard
from blake3 import blake3
from pyfastcdc import FastCDC

from zonegw.errors import DataUnavailable
from zonegw.stores.filesystem import batches

Arguments = TypeVarTuple("Arguments")
Result = TypeVar("Result")

# Chunks have about 14 KiB: guests change blocks of 4 to 16 KiB. Other sizes would find none of the stored chunks.
_CHUNK_MIN_BYTES = 4 << 10
_CHUNK_NORMAL_BYTES = 12 << 10
CHUNK_MAX_BYTES = 64 << 10
# In place of the digest of a hole.
ZEROS = bytes(32)
_EMPTY = bytes(CHUNK_MAX_BYTES)
_BATCH_BYTES = 1 << 20
# A download expands two windows at once. The digests need the other cores, and more threads would mostly wait for the
# interpreter's lock.
_THREADS = ThreadPoolExecutor(max(2, min(4, (os.cpu_count() or 1) // 2)), "chunks")


class Damaged(DataUnavailable):
    """Stored or received bytes are not what was written."""

    def __init__(self, cause: str) -> None:
        super().__init__("the image data are damaged", cause=cause)


class Entry(NamedTuple):
    """A chunk without its data."""

    digest: bytes
    size: int


class Chunk(NamedTuple):
    digest: bytes
    size: int
    data: memoryview


class _Tools(threading.local):
    def __init__(self) -> None:
        self.cutter = FastCDC(
            _CHUNK_NORMAL_BYTES, min_size=_CHUNK_MIN_BYTES, max_size=CHUNK_MAX_BYTES, normalized_chunking=2
        )
        self.compressor = zstandard.ZstdCompressor(level=1)
        self.decompressor = zstandard.ZstdDecompressor()


_tools = _Tools()


async def in_thread(work: Callable[[*Arguments], Result], *arguments: *Arguments) -> Result:
    """Do short work beside the event loop. A cancelled caller waits for its end, and can then close what it uses."""
    call = _THREADS.submit(work, *arguments)
    try:
        return await asyncio.wrap_future(call)
    except asyncio.CancelledError:
        if not call.cancel():
            await asyncio.gather(asyncio.wrap_future(call), return_exceptions=True)
        raise


def chunks_in(data: bytes, start: int, *, is_last: bool) -> Iterator[Chunk]:
    """The chunks from `start` on. Unless the stream ends here, the last one is left out: it may go on."""
    view = memoryview(data)
    while start < len(data):
        if data.startswith(_EMPTY, start):  # the cutter finds no boundary in zeros
            yield Chunk(ZEROS, CHUNK_MAX_BYTES, view[start : (start := start + CHUNK_MAX_BYTES)])
            continue
        for found in _tools.cutter.cut_buf(view[start:]):
            if (start := start + found.length) == len(data) and not is_last:
                return
            if _EMPTY.startswith(found.data):
                yield Chunk(ZEROS, found.length, found.data)
                break
            yield Chunk(blake3(found.data).digest(), found.length, found.data)


class Cutter:
    """Cuts one stream. The cuts depend only on the data since the cut before, not on how they arrive."""

    def __init__(self) -> None:
        self._tail = b""

    def take(self, batch: list[bytes]) -> list[Chunk]:
        """The chunks that these further bytes complete. An empty list ends the stream."""
        data = b"".join([self._tail, *batch])
        chunks = list(chunks_in(data, 0, is_last=not batch))
        self._tail = data[sum(chunk.size for chunk in chunks) :]
        return chunks


async def cut(body: AsyncIterator[bytes]) -> AsyncGenerator[list[Chunk]]:
    """The chunks of a stream, some at a time."""
    cutter = Cutter()
    async for batch in batches(body, lambda: _BATCH_BYTES):
        if chunks := await in_thread(cutter.take, batch):
            yield chunks
    if chunks := await in_thread(cutter.take, list[bytes]()):
        yield chunks


def compress(data: bytes | memoryview) -> bytes | memoryview:
    """The payload of a chunk: a zstd frame if that is shorter, else the data."""
    frame = _tools.compressor.compress(data)
    return frame if len(frame) < len(data) else data


def expand(digest: bytes, size: int, payload: bytes) -> bytes:
    """The verified data of a chunk that is no hole. Raises Damaged."""
    data = payload
    try:
        # The library allocates what the frame announces.
        if len(payload) < size <= CHUNK_MAX_BYTES and zstandard.frame_content_size(payload) == size:
            data = _tools.decompressor.decompress(payload)
    except zstandard.ZstdError:
        raise Damaged("a chunk can't be decompressed") from None
    if len(data) != size or blake3(data).digest() != digest:
        raise Damaged("a chunk has another digest than recorded")
    return data


def expand_all(digests: Sequence[bytes], sizes: Sequence[int], payloads: Sequence[bytes]) -> list[bytes] | None:
    """`expand` of many chunks, which gives up the interpreter's lock half as often. None if one is damaged, or this
    build of the library can't do it."""
    data = list(payloads)
    are_frames = list(map(lt, map(len, payloads), sizes))
    if any(are_frames):
        if "multi_decompress_to_buffer" not in zstandard.backend_features or max(sizes) > CHUNK_MAX_BYTES:
            return None
        frames: list[bytes | bytearray | memoryview] = list(itertools.compress(data, are_frames))
        if not all(frames):  # the pack is shorter than its remembered index says; the library would raise ValueError
            return None
        wanted = array("Q", itertools.compress(sizes, are_frames))
        try:
            expanded = _tools.decompressor.multi_decompress_to_buffer(frames, wanted.tobytes())
        except zstandard.ZstdError:
            return None
        for number, place in enumerate(itertools.compress(itertools.count(), are_frames)):
            data[place] = expanded[number].tobytes()
    return data if all(map(eq, map(blake3.digest, map(blake3, data)), digests)) else None
