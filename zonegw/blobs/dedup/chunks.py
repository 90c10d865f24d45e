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
# The placeholder digest of a chunk of zeros (a hole).
ZEROS = bytes(32)
_EMPTY = bytes(CHUNK_MAX_BYTES)
_BATCH_BYTES = 1 << 20
# A download expands two windows at once. The digests need the other cores, and more threads would mostly wait for the
# interpreter's lock.
_THREADS = ThreadPoolExecutor(max(2, min(4, (os.cpu_count() or 1) // 2)), "chunks")


class Damaged(DataUnavailable):
    """Stored or received deduplicated data are corrupt or incomplete."""

    def __init__(self, cause: str) -> None:
        super().__init__("the image data are corrupt", cause=cause)


class Entry(NamedTuple):
    """The digest and size of a chunk, without its data."""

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
    """Run short, blocking `work` in a worker thread, and return its result.

    On cancellation it waits for running work to end, so that the caller can safely close what the work uses.
    """
    call = _THREADS.submit(work, *arguments)
    try:
        return await asyncio.wrap_future(call)
    except asyncio.CancelledError:
        if not call.cancel():
            await asyncio.gather(asyncio.wrap_future(call), return_exceptions=True)
        raise


def chunks_in(data: bytes, start: int, *, is_last: bool) -> Iterator[Chunk]:
    """Cut `data` into content-defined chunks from `start` on, and yield them with their digests.

    Unless `is_last`, a final chunk that may continue in later data is left out.
    """
    view = memoryview(data)
    while start < len(data):
        if data.startswith(_EMPTY, start):  # the cutter finds no boundary in zeros
            yield Chunk(ZEROS, CHUNK_MAX_BYTES, view[start : start + CHUNK_MAX_BYTES])
            start += CHUNK_MAX_BYTES
            continue
        for chunk in _tools.cutter.cut_buf(view[start:]):
            start += chunk.length
            if start == len(data) and not is_last:
                return
            if _EMPTY.startswith(chunk.data):
                yield Chunk(ZEROS, chunk.length, chunk.data)
                break
            yield Chunk(blake3(chunk.data).digest(), chunk.length, chunk.data)


class Cutter:
    """Cuts one stream into chunks. A boundary depends only on the data since the previous one, not on the batching."""

    def __init__(self) -> None:
        self._tail = b""

    def take(self, batch: list[bytes]) -> list[Chunk]:
        """Add the stream's next bytes, and return the chunks that they complete. An empty `batch` ends the stream."""
        data = b"".join([self._tail, *batch])
        chunks = list(chunks_in(data, 0, is_last=not batch))
        self._tail = data[sum(chunk.size for chunk in chunks) :]
        return chunks


async def cut(body: AsyncIterator[bytes]) -> AsyncGenerator[list[Chunk]]:
    """Cut a stream into content-defined chunks, and yield them in batches."""
    cutter = Cutter()
    async for batch in batches(body, lambda: _BATCH_BYTES):
        if chunks := await in_thread(cutter.take, batch):
            yield chunks
    if chunks := await in_thread(cutter.take, list[bytes]()):
        yield chunks


def compress(data: bytes | memoryview) -> bytes | memoryview:
    """Return the stored form of a chunk: a zstd frame if that is shorter, and otherwise the data unchanged."""
    frame = _tools.compressor.compress(data)
    return frame if len(frame) < len(data) else data


def expand(digest: bytes, size: int, payload: bytes) -> bytes:
    """Decompress a chunk's stored payload if needed, verify it, and return its data. Raises Damaged.

    It doesn't handle chunks of zeros, which have no payload.
    """
    data = payload
    try:
        # The library allocates what the frame announces.
        if len(payload) < size <= CHUNK_MAX_BYTES and zstandard.frame_content_size(payload) == size:
            data = _tools.decompressor.decompress(payload)
    except zstandard.ZstdError:
        raise Damaged("a chunk can't be decompressed") from None
    if len(data) != size or blake3(data).digest() != digest:
        raise Damaged("a chunk doesn't match its recorded digest")
    return data


def expand_all(digests: Sequence[bytes], sizes: Sequence[int], payloads: Sequence[bytes]) -> list[bytes] | None:
    """Decompress and verify many chunks at once, releasing the GIL half as often as `expand` would.

    Returns None if a chunk is corrupt, or if this build of zstandard lacks batch decompression.
    """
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
