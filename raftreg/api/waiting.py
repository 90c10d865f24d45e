"""Bounds the time that requests wait at a peer, so that overload causes refusals and not collapse.

A request that has waited too long is refused before any costly work, and while its client still waits for the response.
The time counts from the arrival of the request's last byte, so a slow link doesn't use it up.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from weakref import WeakValueDictionary

from aiohttp import web

from raftreg import errors
from raftreg.config import Limits
from raftreg.listeners.fair_slots import FairSlots
from raftreg.listeners.intake import intake_of
from raftreg.listeners.monitoring import PROBE_PATHS
from raftreg.peer.proposer import QUEUE_WAIT_S, overloaded
from raftreg.protocol import wire

BULK_ROUTES = frozenset(
    f"POST {wire.PREFIX}/{path}" for path in ("batch", "sessions/{session}/operations", "zones/{zone}/imports")
)
"""The routes whose requests carry many commands. They queue before their bodies are decoded."""
LOAD_ROUTES = BULK_ROUTES | {
    f"POST {wire.PREFIX}/ids",
    f"POST {wire.PREFIX}/images",
    f"PATCH {wire.PREFIX}/images/{{image}}",
    f"DELETE {wire.PREFIX}/images/{{image}}",
    f"GET {wire.PREFIX}/images",
    f"GET {wire.PREFIX}/images/{{image}}",
}
"""The routes that are refused when they have waited too long. Leases, ID blocks and administration are not."""
URGENT_ROUTES = frozenset(
    {
        *(f"GET {path}" for path in ("/healthcheck", *PROBE_PATHS, "/metrics", f"{wire.PREFIX}/status")),
        *(f"{method} {wire.PREFIX}/zones/{{zone}}/heartbeat" for method in ("GET", "POST")),
        f"POST {wire.PREFIX}/heartbeats",
    }
)
"""The routes of health checks and heartbeats, which never wait behind other requests with the same certificate."""

QUEUE_WAIT_MAX_S = 5.0
"""How long a request may wait in a very long queue, or to be parsed.

Waiting costs the registry almost nothing, but a refusal and its retry cost as much as a small write.
"""
# The wait grows with the queue, from QUEUE_WAIT_S to the maximum, so that about this many requests are refused per
# second. That takes a tenth of a core.
_REFUSALS_PER_S = 250
# A shorter wait is no sign of overload, and not worth reading the headers for.
_LATE_MIN_S = 0.05
# Bulk requests that are decoded ahead of the log. One caller gets half, which keeps the next log entry full.
_BULK_SLOTS = 8
# Long bodies are received in order: all together, they would arrive when their clients have given up. Each caller has
# slots of its own, since a body may take minutes on a slow link. It can use half of them.
_RECEIVING_SLOTS = 16
_BULK_CALLER = web.RequestKey("bulk_caller", str)


class Waiting:
    """Computes the deadlines of requests, and queues bulk requests fairly until the log can take their commands."""

    def __init__(self, limits: Limits) -> None:
        self._limits = limits
        self._bulk = FairSlots(_BULK_SLOTS)
        self._receiving: WeakValueDictionary[str, FairSlots] = WeakValueDictionary()

    @property
    def bulk_waiting(self) -> int:
        """The number of bulk requests that wait to be decoded."""
        return self._bulk.waiting

    def deadline_s(self, request: web.Request) -> float:
        """Return the seconds in which the caller expects a response if it gets no busy notice. Raises BadRequest."""
        return self._seconds(request, wire.HEADER_DEADLINE_MS) or self._limits.propose_deadline_s

    def left_s(self, request: web.Request) -> float:
        """Return the seconds for which the caller will still wait; negative after its deadline. Raises BadRequest."""
        return self._patience_s(request) - _waited_s(request)

    def refuse_if_late(self, request: web.Request) -> None:
        """Raise Overloaded if the request has used up the time that it may spend in queues."""
        waited_s = _waited_s(request)
        if waited_s > _LATE_MIN_S and self.queue_left_s(request) <= 0:
            raise overloaded(waited_s)

    async def take_slot(self, slots: FairSlots, caller: str, request: web.Request, wait_min_s: float = 0.0) -> None:
        """Take one of `slots` for a request, within the time that it may spend in queues.

        Raises Overloaded after that time, and ConnectionResetError if the client has disconnected meanwhile.
        """
        if slots.take_if_free(caller):
            return
        wait_s = min(max(QUEUE_WAIT_S, wait_min_s, slots.waiting / _REFUSALS_PER_S), QUEUE_WAIT_MAX_S)
        try:
            async with asyncio.timeout(self.queue_left_s(request, wait_s)):
                await slots.take(caller)
        except TimeoutError:
            raise overloaded(wait_s) from None
        if request.transport is None:
            slots.release(caller)
            raise ConnectionResetError("the client has disconnected")

    @asynccontextmanager
    async def receiving(self, request: web.Request, caller: str) -> AsyncIterator[None]:
        """Wait until the block may receive one of the caller's long bodies. Raises as `take_slot` does."""
        slots = self._receiving.setdefault(caller, FairSlots(_RECEIVING_SLOTS))
        await self.take_slot(slots, caller, request, QUEUE_WAIT_MAX_S)  # a refused body must be received too
        try:
            yield
        finally:
            slots.release(caller)

    async def enter_bulk(self, request: web.Request, caller: str) -> None:
        """Wait until a bulk request may be decoded. It holds a slot until `leave_bulk`. Raises as `take_slot` does."""
        await self.take_slot(self._bulk, caller, request)
        request[_BULK_CALLER] = caller

    def leave_bulk(self, request: web.Request) -> None:
        """Let the next bulk request be decoded, if this request holds a slot."""
        if _BULK_CALLER in request:
            self._bulk.release(request.pop(_BULK_CALLER))

    def queue_left_s(self, request: web.Request, wait_s: float = QUEUE_WAIT_MAX_S) -> float:
        """Return what is left of a queue's limit `wait_s`. Half of the request's deadline stays for the work."""
        return min(wait_s, self._patience_s(request) / 2) - _waited_s(request)

    def _patience_s(self, request: web.Request) -> float:
        return self._seconds(request, wire.HEADER_WAIT_MS) or self.deadline_s(request)

    def _seconds(self, request: web.Request, header: str) -> float | None:
        text = request.headers.get(header)
        if text is None:
            return None
        if not (text.isascii() and text.isdecimal() and int(text[:12]) > 0):
            raise errors.BadRequest(f"{header} must be a whole number of milliseconds above 0")
        return min(int(text[:12]) / 1000, self._limits.propose_deadline_max_s)


def _waited_s(request: web.Request) -> float:
    intake = intake_of(request)
    return 0.0 if intake is None else time.monotonic() - intake.input_at
