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
    at = start
    failures = 0
    while at < end:
        before = at
        try:
            async with aclosing(read(at)) as pieces:
                async for piece in pieces:
                    if len(piece) > end - at:
                        raise DataUnavailable(f"store {store} sent more bytes than were requested")
                    at += len(piece)
                    yield piece
            if at < end:
                raise DataUnavailable(f"store {store} sent fewer bytes than the image has")
        except DataUnavailable:
            failures = failures + 1 if at == before else 0
            if at == start or failures >= failures_max:
                raise
