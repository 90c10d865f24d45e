"""Connections that are not ready for a request yet. Each is prepared in a task that can outlast its request."""

import asyncio
import math
import socket
from collections.abc import Callable, Coroutine
from contextvars import ContextVar
from functools import partial
from http import HTTPStatus
from typing import Any

import aiohttp

from raftreg.service import unpatched
from raftreg.service.aiohttp_client_internals import ClientProtocol, discard_response, on_response
from raftreg.wan import tcp
from raftreg.wan.handshake_notices import notices_received
from raftreg.wan.paths import Path
from raftreg.wan.tls_sessions import Resumption, Tickets

# The interval of measurements while connecting, so that the request's own timeout learns the round trip before it
# expires.
_MEASURE_EVERY_S = 0.1
# How long a busy peer may take for its next step. After that, the path may have broken unnoticed.
_QUEUED_MAX_S = 10.0
# One for TCP, and one for TLS.
_HANDSHAKE_ROUND_TRIPS = 2
# A handshake that suggests a longer round trip has waited for a busy or paused peer.
_HANDSHAKE_ROUND_TRIP_MAX_S = 1.5

DIAL: ContextVar["Dial"] = ContextVar("dial")
"""The attempt to connect that runs in the current task."""


class Pending:
    """A connection that waits for the other host. Its `task` returns it when it can take a request.

    `progress` rises when `measure` finds that the program at either end has done its next step.
    """

    def __init__(self, path: Path, preparation: Coroutine[Any, Any, ClientProtocol]) -> None:
        self._path = path
        self._loop = asyncio.get_running_loop()
        self._sockets: list[socket.socket] = []
        self._began_at = self._loop.time()
        self._moved_at = self._began_at
        self._notices = 0
        self._is_acknowledged = False
        self.progress = 0
        self.task = asyncio.create_task(preparation)

    @property
    def lookup_s(self) -> float:
        """How long the lookup of the host's name has taken so far."""
        return 0.0

    @property
    def is_connected(self) -> bool:
        task = self.task
        return task.done() and not task.cancelled() and not task.exception() and task.result().is_connected()

    @property
    def is_queued(self) -> bool:
        """Whether the other host has recently received all that was sent, and its program still owes the response.

        This is the state at the last `measure`.
        """
        return self._is_acknowledged and not self.task.done() and self._loop.time() - self._moved_at < _QUEUED_MAX_S

    def poll_max_s(self) -> float:
        """Return the longest interval between calls of `measure`. Frequent calls would burden a crowd of clients."""
        return math.inf if self.progress else _MEASURE_EVERY_S

    def measure(self) -> None:
        """Record TCP's round trip, the progress, and the host's notices on a queued handshake."""
        self._is_acknowledged = False
        for info in filter(None, map(tcp.read_info, self._sockets)):
            self._path.record_at_least(info.round_trip_s)
            self._is_acknowledged |= info.acked_bytes > 0 and not info.unacked_segments
            # A frozen host acknowledges too. But on a fast path, a late acknowledgement means that this end was late.
            own_bytes = info.acked_bytes if info.round_trip_s * _HANDSHAKE_ROUND_TRIPS < _MEASURE_EVERY_S else 0
            if (progress := own_bytes + info.received_bytes) > self.progress:
                self.progress = progress
                self._moved_at = self._loop.time()
            if (notices := notices_received(info)) > self._notices:
                self._notices = notices
                self._path.record_busy()

    def close(self) -> None:
        if self.is_connected:
            self.task.result().abort()
        self.task.cancel()


class Dial(Pending):
    """One attempt to connect. It offers one of the host's `tickets` to resume a TLS session."""

    def __init__(
        self, path: Path, tickets: Tickets, connect: Callable[[], Coroutine[Any, Any, ClientProtocol]]
    ) -> None:
        super().__init__(path, self._run(connect))
        self.resumption = Resumption(tickets)
        self._resolved_at: float | None = None

    async def _run(self, connect: Callable[[], Coroutine[Any, Any, ClientProtocol]]) -> ClientProtocol:
        token = DIAL.set(self)
        try:
            protocol = await connect()
        finally:
            DIAL.reset(token)
        info = tcp.read_info(tcp.socket_of(protocol.transport))
        # After a retransmission, the duration may include the end of a partition.
        if len(self._sockets) == 1 and (info is None or not info.retransmissions):
            round_trip_s = (self._loop.time() - self._began_at - self.lookup_s) / _HANDSHAKE_ROUND_TRIPS
            self._path.record_round_trip(min(round_trip_s, _HANDSHAKE_ROUND_TRIP_MAX_S))
            if round_trip_s > _HANDSHAKE_ROUND_TRIP_MAX_S:
                self._path.record_busy()
        self.measure()
        on_response(protocol, partial(_record_processing, self._path))
        on_response(protocol, self.resumption.record_response)
        return protocol

    @staticmethod
    def create_socket(address: aiohttp.AddrInfoType) -> socket.socket:
        """Create a socket, and register it with the connection attempt that runs in the calling task."""
        dial = DIAL.get()
        if dial._resolved_at is None:
            dial._resolved_at = dial._loop.time()
        dial._sockets.append(unpatched.original("socket", "socket")(*address[:3]))
        return dial._sockets[-1]

    @property
    def lookup_s(self) -> float:
        return (self._resolved_at or self._loop.time()) - self._began_at


class Owed(Pending):
    """A connection whose request has given up. It is ready again when the response has arrived, which is discarded."""

    def __init__(self, path: Path, protocol: ClientProtocol) -> None:
        super().__init__(path, discard_response(protocol))
        self._protocol = protocol
        if (own := tcp.socket_of(protocol.transport)) is not None:
            self._sockets.append(own)

    def close(self) -> None:
        super().close()
        self._protocol.abort()


def _record_processing(path: Path, status: int) -> None:
    if status == HTTPStatus.PROCESSING:
        path.record_busy()
