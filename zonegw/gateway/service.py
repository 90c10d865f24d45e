"""The one order in which a single gateway, a gateway of a group and a witness start and stop.

Start: listen, then begin the background work. So clients are served whether or not the registry is reachable.

Stop:
1. Drain. A gateway of a group hands its work to the others, while it still serves.
2. Finish what is under way: uploads, imports and other requests, and the events that they caused.
3. Stop the background work.
4. Close connections and databases.

Steps 2 and 3 together take at most `limits.shutdown_grace_s`.
"""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Awaitable
from contextlib import AsyncExitStack, suppress
from typing import Self

from aiohttp import web

from raftreg.service.failed_start import stopped_on_failure

# When each kind of work is cut off, as a share of the grace period. The work that follows always has some time left.
UPLOADS_UNTIL = 0.7
REQUESTS_UNTIL = 0.8
EVENTS_UNTIL = 0.95
# How long a request gets for its cleanup after it was cut off. aiohttp may wait twice as long.
_CLEANUP_SHARE = 0.05


class Grace:
    """The grace period of a stop, which begins now and lasts `period_s`."""

    def __init__(self, period_s: float) -> None:
        self._period_s = period_s
        self._began = asyncio.get_running_loop().time()

    async def allow(self, work: Awaitable[object], until: float = 1.0) -> bool:
        """Await `work`, but cancel it when the share `until` of the period has passed. Return whether it finished."""
        with suppress(TimeoutError):
            async with asyncio.timeout_at(self._began + until * self._period_s):
                await work
            return True
        return False

    async def stop_listener(self, listener: web.AppRunner) -> None:
        """Accept no more requests, and cancel those that don't finish in time."""
        if not await self.allow(listener.cleanup(), REQUESTS_UNTIL) and listener.server is not None:
            await listener.server.shutdown(_CLEANUP_SHARE * self._period_s)
            await listener.cleanup()


class Service(ABC):
    """The base class of a running gateway or witness. `async with` starts and stops it.

    The future `failed` resolves when the process must end: with a fatal error, or with None if the process was removed
    from its group.
    """

    def __init__(self, grace_s: float) -> None:
        self.failed: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._grace_s = grace_s

    async def __aenter__(self) -> Self:
        async with stopped_on_failure(self._stop):
            await self._listen()
            await self._start_work()
        return self

    async def __aexit__(self, *_error: object) -> None:
        if not self.failed.done():
            await self._drain()
        await self._stop()

    async def _stop(self) -> None:
        grace = Grace(self._grace_s)
        async with AsyncExitStack() as later:  # an error skips none of the later steps
            later.push_async_callback(self._close)
            later.push_async_callback(lambda: grace.allow(self._stop_work()))
            await self._finish_requests(grace)

    def _fail(self, error: BaseException) -> None:
        """Make the process stop after a fatal error: a failure of the database, or a lack of memory."""
        if not self.failed.done():
            self.failed.set_exception(error)

    def _end(self) -> None:
        """Make the process stop without an error."""
        if not self.failed.done():
            self.failed.set_result(None)

    @abstractmethod
    async def _listen(self) -> None:
        """Start the listeners. Raises OSError."""

    @abstractmethod
    async def _start_work(self) -> None:
        """Start the workers and, in a group, the Raft node."""

    async def _drain(self) -> None:  # noqa: B027 - only a gateway of a group has work to hand over
        """Hand running work over to other processes."""

    @abstractmethod
    async def _finish_requests(self, grace: Grace) -> None:
        """Stop the listeners, and let the work that they have accepted finish within the grace period."""

    @abstractmethod
    async def _stop_work(self) -> None:
        """Cancel the workers, and wait for their cleanup."""

    @abstractmethod
    async def _close(self) -> None:
        """Close the Raft node, if there is one, and then the connections and databases."""
