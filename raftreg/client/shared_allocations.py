"""Lets concurrent allocations of IDs share one request.

Small allocations have one request in flight at a time, and the callers that arrive meanwhile share the next. A caller
never joins a request that was sent: its IDs may be lower than those that another client has received since.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any

from raftreg import errors
from raftreg.client.requests import not_sent
from raftreg.state.limits import IDS_PER_COMMAND_MAX

# The largest count that shares a request. Larger counts would make the other callers wait.
_COUNT_MAX = IDS_PER_COMMAND_MAX // 16
_UNKNOWN = "an allocation that several callers shared got no response; call again, which only leaves a gap in the IDs"

_Range = tuple[int, int]
_Caller = tuple[int, float, asyncio.Future[_Range]]  # count, deadline, result


class SharedAllocations:
    """Combines a client's concurrent ID allocations into shared requests.

    `send(count, deadline_s)` makes one request.
    """

    def __init__(self, send: Callable[[int, float], Coroutine[Any, Any, _Range]]) -> None:
        self._send = send
        self._is_busy = False
        self._waiting: deque[_Caller] = deque()
        self._request: asyncio.Task[_Range] | None = None
        self._timer: asyncio.TimerHandle | None = None

    async def allocate(self, count: int, deadline_s: float) -> _Range:
        """Allocate `count` IDs, and return the first and the last. An invalid or large count gets its own request."""
        if type(count) is not int or not 0 < count <= _COUNT_MAX:
            return await self._send(count, deadline_s)
        if self._is_busy:
            result: asyncio.Future[_Range] = asyncio.get_running_loop().create_future()
            self._waiting.append((count, time.monotonic() + deadline_s, result))
            return await result
        self._is_busy = True
        try:
            return await self._send(count, deadline_s)
        finally:
            self._schedule_next(1)

    def close(self) -> None:
        """Fail the allocations that still wait, and cancel the shared request in flight."""
        while self._waiting:
            _, _, result = self._waiting.popleft()
            if not result.done():
                result.set_exception(not_sent("the client was closed"))
        if self._request is not None:
            self._request.cancel()

    def _schedule_next(self, served: int) -> None:
        """Schedule the next shared ID request, after a request for `served` callers has ended.

        It starts one loop iteration later, so that these callers can allocate again and share it. Nothing is scheduled
        if there was at most one caller and none is waiting.
        """
        self._is_busy = served > 1 or bool(self._waiting)
        if self._is_busy:
            asyncio.get_running_loop().call_soon(self._send_waiting)

    def _send_waiting(self) -> None:
        callers = deque[_Caller]()
        total = 0
        now = time.monotonic()
        while self._waiting and total + self._waiting[0][0] <= IDS_PER_COMMAND_MAX:
            count, deadline, result = caller = self._waiting.popleft()
            if result.done():  # cancelled
                continue
            if deadline <= now:
                result.set_exception(not_sent("no response in time"))
            else:
                callers.append(caller)
                total += count
        if not callers:
            self._is_busy = False
            return
        self._request = asyncio.create_task(self._send(total, callers[-1][1] - now))
        self._request.add_done_callback(partial(self._distribute, callers))
        self._expire(callers)

    def _expire(self, callers: deque[_Caller]) -> None:
        """Fail the callers whose deadline has passed, and set a timer for the next deadline.

        The shared request itself lasts until the deadline of its last caller.
        """
        now = time.monotonic()
        while callers and callers[0][1] <= now:
            _, _, result = callers.popleft()
            if not result.done():
                result.set_exception(errors.OutcomeUnknown(_UNKNOWN))
        if callers:
            self._timer = asyncio.get_running_loop().call_later(callers[0][1] - now, self._expire, callers)

    def _distribute(self, callers: deque[_Caller], request: asyncio.Task[_Range]) -> None:
        if self._timer is not None:
            self._timer.cancel()
        error = errors.OutcomeUnknown(_UNKNOWN) if request.cancelled() else request.exception()
        first = 0 if error else request.result()[0]
        for count, _, result in callers:
            if result.done():
                continue
            if error:
                result.set_exception(_without_key(error))
            else:
                result.set_result((first, first + count - 1))
                first += count
        self._schedule_next(len(callers))


def _without_key(error: BaseException) -> BaseException:
    """Return the error of a shared request for one of its callers, without the idempotency key.

    Callers that retried with the shared key would all get the same IDs.
    """
    if not isinstance(error, errors.RegistryError):
        return error
    if "key" in error.details:
        return errors.OutcomeUnknown(_UNKNOWN)
    return errors.from_fields(error.to_wire()["error"], error.http_status)
