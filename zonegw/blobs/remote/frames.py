"""The compressed frames in which image data travel between zones. One MiB of zeros takes about 250 bytes.

A frame is the length of the rest in four bytes, big-endian, and one Zstandard frame that states its size and checksum.

A receiver can use only whole frames, so an outage loses the frame that is under way. The frames of a stream therefore
begin small, and grow with what the stream has carried. They stay small on a link that soon breaks again.
"""

import asyncio
import struct
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from contextlib import aclosing

import zstandard

from raftreg.listeners.pace import incoming
from zonegw.blobs.remote.bandwidth import Unpacked
from zonegw.errors import DataUnavailable

CONTENT_TYPE = "application/x-zonegw-frames"
# The most image data in one frame. Unpacking it doesn't block the event loop.
FRAME_BYTES = 128 << 10
# The image data in a stream's first frames. TLS delivers records of 16 KiB, so smaller frames would save little.
FIRST_FRAME_BYTES = 8 << 10
# A later frame has at most this fraction of the data before it.
_GROWTH = 1 / 16
PACKED_BYTES_MAX = FRAME_BYTES + 4096
_LENGTH = struct.Struct(">I")
# The length, and the longest header of a Zstandard frame.
HEADER_BYTES_MAX = _LENGTH.size + 18


def pack(data: bytes, position: int | None = None) -> bytes:
    """Compress `data` into length-prefixed frames. The compression level is fast enough to keep up with sha512.

    `position` is the size of the data that precede these in their stream. Without it, frames have their full size.
    """
    compressor = zstandard.ZstdCompressor(level=1, write_checksum=True)
    view = memoryview(data)
    fields: list[bytes] = []
    start = 0
    while start < len(data):
        size = FRAME_BYTES if position is None else _frame_bytes(position + start)
        part = compressor.compress(view[start : start + size])
        fields += (_LENGTH.pack(len(part)), part)
        start += size
    return b"".join(fields)


def _frame_bytes(position: int) -> int:
    """Return the size of the frame at this position of a stream: a multiple of the first, so that blocks stay whole."""
    multiple = max(int(position * _GROWTH) // FIRST_FRAME_BYTES, 1)
    return min(multiple * FIRST_FRAME_BYTES, FRAME_BYTES)


async def packed(body: AsyncIterator[bytes], count: Callable[[int], None]) -> AsyncGenerator[bytes]:
    """Yield `body` as compressed frames, and call `count` with the size of each yielded piece."""
    position = 0
    async for piece in body:
        if piece:
            frames = await asyncio.to_thread(pack, piece, position)
            position += len(piece)
            count(len(frames))
            yield frames


def unpacked_size(start: bytes) -> int:
    """Return the size of a frame's data from its first `HEADER_BYTES_MAX` bytes, or 0 if they are invalid."""
    try:
        return max(zstandard.frame_content_size(start[_LENGTH.size :]), 0)
    except zstandard.ZstdError:
        return 0


def unpack(frame: bytes, decompressor: zstandard.ZstdDecompressor) -> Unpacked:
    """Decompress one frame, and return its data. Raises DataUnavailable if it is invalid."""
    rest = memoryview(frame)[_LENGTH.size :]
    try:
        if not 0 < zstandard.frame_content_size(rest) <= FRAME_BYTES:
            raise _invalid("the frame states no size, or is too large")
        piece = Unpacked(decompressor.decompress(rest))
    except zstandard.ZstdError as error:
        raise _invalid(str(error)) from None
    piece.frame = frame
    return piece


async def unpacked(
    read: Callable[[], Awaitable[bytes]], idle_max_s: float, bytes_per_s_min: int
) -> AsyncGenerator[bytes]:
    """Yield the decompressed data of the frames that `read` returns.

    Raises TimeoutError if the sender stalls or is too slow, and DataUnavailable for an invalid frame.
    """
    async with aclosing(_raw_and_unpacked(read)) as pieces:
        async for piece in incoming(lambda: anext(pieces, b""), idle_max_s, bytes_per_s_min):
            if isinstance(piece, Unpacked):
                yield piece


async def _raw_and_unpacked(read: Callable[[], Awaitable[bytes]]) -> AsyncGenerator[bytes]:
    """Yield both the raw bytes as they arrive and the data of each complete frame, so that both count as progress.

    Then neither a partial frame nor well-compressed zeros make the sender seem slow.
    """
    held = bytearray()
    decompressor = zstandard.ZstdDecompressor()
    while arrived := await read():
        yield arrived
        held += arrived
        while len(held) >= _LENGTH.size:
            end = _LENGTH.size + _LENGTH.unpack_from(held)[0]
            if end > PACKED_BYTES_MAX:
                raise _invalid("the frame is too large")
            if len(held) < end:
                break
            yield unpack(bytes(memoryview(held)[:end]), decompressor)
            del held[:end]
    if held:
        raise _invalid("the frame is incomplete")


def _invalid(cause: str) -> DataUnavailable:
    return DataUnavailable("the other zone sent an invalid frame of image data", cause=cause)
