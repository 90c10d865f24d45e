"""Reads that resume after an interrupted connection."""

from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing

from zonegw.errors import DataUnavailable


async def resumed(
    store: str, read: Callable[[int], AsyncGenerator[bytes]], start: int, end: int, failures_max: int
) -> AsyncGenerator[bytes]:
    """The data from `start` up to `end`; `read(offset)` yields them from an offset on. It may fail `failures_max` times
    in a row without progress. Failures before the first piece are not retried here, but by the connection."""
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
