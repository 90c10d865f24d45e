"""Context managers that close what a server has opened when its start fails, without hiding the original error.

A store always has a write transaction, whose lock belongs to one thread. If the garbage collector frees the store in
another thread, the next LMDB lock of the first one can crash the process.
"""

from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress


@contextmanager
def closed_on_failure(close: Callable[[], None]) -> Iterator[None]:
    try:
        yield
    except BaseException:
        with suppress(Exception):
            close()
        raise


@asynccontextmanager
async def stopped_on_failure(stop: Callable[[], Awaitable[None]]) -> AsyncIterator[None]:
    try:
        yield
    except BaseException:
        with suppress(Exception):
            await stop()
        raise
