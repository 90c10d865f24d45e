"""Validates and reads lists of byte ranges of an image. The ranges are ascending, non-empty and disjoint."""

from collections import deque
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing

from zonegw.blobs.data import Data
from zonegw.errors import BadRequest, DataUnavailable

# Start and end; the end is exclusive.
Range = tuple[int, int]
# Reading this many unneeded bytes costs a store about as much as another request.
_GAP_BYTES = 1 << 20


def check(ranges: Sequence[Range], size: int) -> None:
    """Raise BadRequest unless the ranges are ascending, non-empty, disjoint and within `size` bytes."""
    reached = 0
    for start, end in ranges:
        if not reached <= start < end <= size:
            raise BadRequest(
                f"the range {start} to {end} is empty, out of order, or not within the {size} bytes of the data"
            )
        reached = end


def advance(ranges: deque[Range], size: int) -> None:
    """Remove `size` bytes from the start of the first range, and drop the range if that empties it."""
    start, end = ranges.popleft()
    if start + size < end:
        ranges.appendleft((start + size, end))


def read(data: Data, ranges: Sequence[Range], chunk_bytes: int) -> AsyncGenerator[bytes]:
    """Stream the bytes of these ranges of `data`, one range after the other.

    Raises the errors of `data`, and DataUnavailable if the stored object ends early.
    """
    if data.chunked is not None:
        return data.chunked.ranges(ranges, chunk_bytes)
    return _of_whole(data, ranges, chunk_bytes)


async def _of_whole(data: Data, ranges: Sequence[Range], chunk_bytes: int) -> AsyncGenerator[bytes]:
    spans: list[list[Range]] = []
    for start, end in ranges:
        if not spans or start - spans[-1][-1][1] > _GAP_BYTES:
            spans.append([])
        spans[-1].append((start, end))
    for span in spans:
        async with aclosing(selected(data.read(span[0][0], span[-1][1], chunk_bytes), span)) as pieces:
            async for piece in pieces:
                yield piece


async def selected(body: AsyncGenerator[bytes], ranges: Sequence[Range]) -> AsyncGenerator[bytes]:
    """Yield only the bytes of `ranges` from `body`, a contiguous stream that starts at the first range.

    Raises the errors of `body`, and DataUnavailable if it ends early.
    """
    left = deque(ranges)
    offset = ranges[0][0]
    async with aclosing(body):
        async for piece in body:
            parts = []
            while left and (part := piece[left[0][0] - offset : left[0][1] - offset]):
                parts.append(part)
                advance(left, len(part))
            offset += len(piece)
            if parts:
                yield b"".join(parts)
            if not left:
                return
    raise DataUnavailable("the image data ended before the end of the requested range")
