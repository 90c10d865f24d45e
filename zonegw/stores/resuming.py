"""Reads that resume after an interrupted connection."""

from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing

from zonegw.errors import DataUnavailable


async def resumed(
    store: str, read: Callable[[int], AsyncGenerator[bytes]], start: int, end: int, failures_max: int
) -> AsyncGenerator[bytes]:
    """Yield the bytes from `start` up to `end`, and resume with `read(offset)` when the stream breaks.

    Raises DataUnavailable after `failures_max` consecutive failures without progress. A failure before the first piece
    is raised at once, because the connection has already retried it.
    """
    offset = start
    failures = 0
    while offset < end:
        before = offset
        try:
            async with aclosing(read(offset)) as pieces:
                async for piece in pieces:
                    if len(piece) > end - offset:
                        raise DataUnavailable(f"store {store} sent more bytes than were requested")
                    offset += len(piece)
                    yield piece
            if offset < end:
                raise DataUnavailable(f"store {store} sent fewer bytes than were requested")
        except DataUnavailable:
            failures = failures + 1 if offset == before else 0
            if offset == start or failures >= failures_max:
                raise
