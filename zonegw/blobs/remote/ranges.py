"""Lists of byte ranges of an image: ascending, not empty, and without overlap."""

from collections import deque
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing

from zonegw.blobs.data import Data
from zonegw.errors import BadRequest, DataUnavailable

# Start and end; the end is exclusive.
Range = tuple[int, int]
# Reading so much in vain costs a store about as much as another request.
_GAP_BYTES = 1 << 20


def check(ranges: Sequence[Range], size: int) -> None:
    """Raises BadRequest."""
    reached = 0
    for start, end in ranges:
        if not reached <= start < end <= size:
            raise BadRequest(f"the range {start} to {end} is out of order, or not within the {size} bytes of the data")
        reached = end


def advance(ranges: deque[Range], size: int) -> None:
    """Take so many bytes off the first range."""
    start, end = ranges.popleft()
    if start + size < end:
        ranges.appendleft((start + size, end))


def read(data: Data, ranges: Sequence[Range], chunk_bytes: int) -> AsyncGenerator[bytes]:
    """The bytes of these ranges, one after the other. Raises what `selected` does."""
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
    """The same from a body that begins with the first range. Raises its errors, and DataUnavailable if it is short."""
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
    raise DataUnavailable("the data have fewer bytes than the image")
