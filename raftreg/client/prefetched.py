"""An iterator of IDs that keeps a reserve, so that a program can work while the registry is unreachable."""

from __future__ import annotations

import asyncio
import os
from collections import deque
from collections.abc import Awaitable, Callable
from typing import Self

from raftreg import errors
from raftreg.service import unpatched
from raftreg.state.limits import BLOCK_SIZE_MAX, IDS_PER_COMMAND_MAX

RESERVE = 10_000
_RETRY_S = 1.0  # after a refill has failed


class PrefetchedIds:
    """An asynchronous iterator of IDs that were allocated in advance. `Client.prefetch_ids` creates it.

    Its IDs are unique and increase. They may be lower than IDs that other iterators or clients have returned earlier.
    Once the reserve is used up, a call waits for a refill, and raises the error if that fails. The iterator stays
    usable after that.
    """

    def __init__(self, allocate: Callable[[int], Awaitable[tuple[int, int]]], reserve: int) -> None:
        if type(reserve) is not int or not 0 < reserve <= BLOCK_SIZE_MAX:
            raise errors.BadRequest(f"reserve={reserve!r} must be a whole number from 1 to {BLOCK_SIZE_MAX}")
        self._allocate = allocate
        self._reserve = reserve
        self._loop = asyncio.get_running_loop()
        self._pid = os.getpid()
        self._lock = unpatched.new_lock()
        self._ranges: deque[range] = deque()
        self._request: asyncio.Task[None] | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._is_closed = False
        self.remaining = 0
        """The number of IDs left in the reserve."""

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> int:
        while (number := self.take()) is None:
            await self._next_range()
        return number

    def take(self) -> int | None:
        """Return the next ID without waiting, or None if the reserve is empty. Any thread may call it."""
        if os.getpid() != self._pid:
            raise RuntimeError("these IDs belong to the parent process: create a new client after fork")
        with self._lock:
            if not self._ranges:
                return None
            numbers = self._ranges.popleft()
            if len(numbers) > 1:
                self._ranges.appendleft(numbers[1:])
            self.remaining -= 1
            if self.remaining == self._reserve:
                self._loop.call_soon_threadsafe(self._refill)
            return numbers[0]

    async def fill(self) -> None:
        """Wait until the reserve of IDs is full. Raises errors of `raftreg.errors`."""
        while self.remaining <= self._reserve:
            await self._next_range()

    def close(self) -> None:
        """Discard the reserve, and stop refilling it."""
        with self._lock:
            self._is_closed = True
            self.remaining = 0
            self._ranges.clear()
        if self._request is not None:
            self._request.cancel()

    async def _next_range(self) -> None:
        self._refill()
        if (request := self._request) is not None:
            await asyncio.wait([request])  # if this caller is cancelled, the request continues for the others
        if request is None or request.cancelled():
            raise errors.Unreachable("the client was closed")
        request.result()

    def _refill(self) -> None:
        if self._request is None and not self._is_closed and (self.remaining <= self._reserve or not self._ranges):
            self._request = asyncio.create_task(self._fetch())
            self._request.add_done_callback(self._fetched)

    async def _fetch(self) -> None:
        first, last = await self._allocate(min(self._reserve, IDS_PER_COMMAND_MAX))
        with self._lock:
            self._ranges.append(range(first, last + 1))
            self.remaining += last + 1 - first

    def _fetched(self, request: asyncio.Task[None]) -> None:
        self._request = None
        if self._timer is not None:
            self._timer.cancel()
        if not request.cancelled():
            self._timer = self._loop.call_later(_RETRY_S if request.exception() else 0, self._refill)
