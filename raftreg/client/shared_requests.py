"""Lets the concurrent calls of one client share requests: a request costs more than the work of a small call.

A call that finds no request in flight is sent alone and at once. The calls that arrive meanwhile wait, and share the
next request. A call never joins a request that was sent. Each call has its own result and deadline, and can be
cancelled without effect on the others.
"""

from __future__ import annotations

import asyncio
import time
from abc import ABC, abstractmethod
from collections import deque
from dataclasses import dataclass
from typing import Generic, TypeVar

from raftreg import errors
from raftreg.client.requests import ATTEMPT_MIN_S, not_sent

Item = TypeVar("Item")
Result = TypeVar("Result")

_OVERTAKE_S = 0.1
"""How long calls wait for a slow request before they may go ahead of it. A normal request takes a fraction of this."""


@dataclass(slots=True, eq=False)
class Call(Generic[Item, Result]):
    """A call that waits for a shared request, or is part of one. It has ended once its `result` is done."""

    item: Item
    size: int
    deadline: float
    result: asyncio.Future[Result]
    request: asyncio.Task[None] | None = None


class SharedRequests(ABC, Generic[Item, Result]):
    """Combines concurrent calls into shared requests. A subclass sends the requests for one kind of call.

    The sizes of the calls in one request add up to at most `size_max`.
    """

    def __init__(self, size_max: int) -> None:
        self._size_max = size_max
        self._waiting: deque[Call[Item, Result]] = deque()
        # Stands for the request whose end starts the next one. It is None only if no call waits.
        self._turn: object | None = None
        self._overtaking: asyncio.TimerHandle | None = None
        self._requests: dict[asyncio.Task[None], list[Call[Item, Result]]] = {}

    @abstractmethod
    async def _send_alone(self, item: Item, deadline_s: float) -> Result:
        """Send a call in a request of its own."""

    @abstractmethod
    async def _send_together(self, calls: list[Call[Item, Result]], deadline_s: float) -> None:
        """Send calls in one request, and set the result of each that has not ended. An error goes to all of them."""

    @abstractmethod
    def _error_for(self, item: Item, error: errors.RegistryError) -> errors.RegistryError:
        """Return the error of a shared request as one of its calls raises it."""

    @abstractmethod
    def _size_of(self, item: Item) -> int | None:
        """Prepare a call for a shared request, and return its size, or None if it needs a request of its own."""

    def _may_overtake(self) -> bool:
        """Return whether waiting calls may start another request while the previous request is slow."""
        return False

    def close(self) -> None:
        """Fail the calls that still wait, and cancel the shared requests in flight."""
        while self._waiting:
            call = self._waiting.popleft()
            if not call.result.done():
                call.result.set_exception(not_sent("the client was closed"))
        for request in self._requests:
            request.cancel()

    async def _call(self, item: Item, deadline_s: float) -> Result:
        """Send a call at once if no request is in flight, and otherwise with the next request."""
        size = self._size_of(item)
        if size is None:
            return await self._send_alone(item, deadline_s)
        if self._turn is None:
            turn = self._turn = object()
            try:
                return await self._send_alone(item, deadline_s)
            finally:
                self._pass_on(turn, 1)
        call = Call(item, size, time.monotonic() + deadline_s, asyncio.get_running_loop().create_future())
        self._waiting.append(call)
        self._watch_turn()
        try:
            result: Result = await call.result
        except asyncio.CancelledError:
            self._cancel_if_unwanted(call.request)
            raise
        return result

    def _cancel_if_unwanted(self, request: asyncio.Task[None] | None) -> None:
        if request in self._requests and all(call.result.done() for call in self._requests[request]):
            request.cancel()

    def _watch_turn(self) -> None:
        if self._waiting and self._overtaking is None:
            self._overtaking = asyncio.get_running_loop().call_later(_OVERTAKE_S, self._overtake)

    def _overtake(self) -> None:
        self._overtaking = None
        if self._may_overtake():
            self._send_waiting(self._turn)
        self._watch_turn()

    def _pass_on(self, turn: object, served: int) -> None:
        """Schedule the next request, after a request for `served` calls has ended, unless that was overtaken.

        It starts one loop iteration later, so that these callers can call again and share it. Nothing is scheduled if
        there was at most one caller and none is waiting.
        """
        if turn is not self._turn:
            return
        if served > 1 or self._waiting:
            asyncio.get_running_loop().call_soon(self._send_waiting, turn)
        else:
            self._turn = None

    def _send_waiting(self, after: object) -> None:
        """Start a request for the waiting calls, if the turn is still `after`."""
        if after is not self._turn:
            return
        if self._overtaking is not None:
            self._overtaking.cancel()
            self._overtaking = None
        calls = self._take_calls()
        if not calls:
            self._turn = None
            return
        request = self._turn = asyncio.create_task(self._serve(calls))
        self._requests[request] = calls
        request.add_done_callback(self._finish)
        for call in calls:
            call.request = request
        self._watch_turn()

    def _take_calls(self) -> list[Call[Item, Result]]:
        calls = []
        size = 0
        now = time.monotonic()
        while self._waiting and size + self._waiting[0].size <= self._size_max:
            call = self._waiting.popleft()
            if call.result.done():  # cancelled
                continue
            if call.deadline <= now + ATTEMPT_MIN_S:
                call.result.set_exception(not_sent("no response in time"))
            else:
                calls.append(call)
                size += call.size
        return calls

    async def _serve(self, calls: list[Call[Item, Result]]) -> None:
        """Send one request, and fail each of its calls whose deadline passes meanwhile.

        The request ends just before the last deadline, so that calls which began together get its more exact error.
        """
        ends_at = max(call.deadline for call in calls) - ATTEMPT_MIN_S
        timer: asyncio.TimerHandle | None = None

        def expire() -> None:
            nonlocal timer
            now = time.monotonic()
            self._fail([call for call in calls if call.deadline <= now], _no_response())
            if deadlines := [call.deadline for call in calls if not call.result.done()]:
                timer = asyncio.get_running_loop().call_later(min(deadlines) - now, expire)

        expire()
        try:
            await self._send_together(calls, ends_at - time.monotonic())
        except Exception as error:
            self._fail(calls, error)
        finally:
            if timer is not None:
                timer.cancel()

    def _finish(self, request: asyncio.Task[None]) -> None:
        calls = self._requests.pop(request)
        if request.cancelled():
            self._fail(calls, _no_response())
        self._pass_on(request, len(calls))

    def _fail(self, calls: list[Call[Item, Result]], error: Exception) -> None:
        for call in calls:
            if call.result.done():
                continue
            if isinstance(error, errors.RegistryError):
                call.result.set_exception(self._error_for(call.item, error))
            else:
                call.result.set_exception(error)


def _no_response() -> errors.OutcomeUnknown:
    return errors.OutcomeUnknown("a request that several calls shared got no response in time", key=None)


def copy_of(error: errors.RegistryError) -> errors.RegistryError:
    """Return an equal error for another caller, since raising an error changes its traceback."""
    return errors.from_fields(error.to_wire()["error"], error.http_status)
