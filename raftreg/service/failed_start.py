"""Context managers that close what a server has opened when its start fails, without hiding the original error.

An open LMDB environment of a server always has a write transaction, whose lock belongs to one thread. If Python's
garbage collector frees it in another thread, the owning thread's next LMDB lock can crash the process.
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
