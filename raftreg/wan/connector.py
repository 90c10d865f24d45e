"""HTTP over the WAN: a connector that measures the round-trip time to each host, and a timeout that expires when a
request stops making progress.
"""

import asyncio
import math
import socket
import ssl
from collections import defaultdict
from collections.abc import Callable, Coroutine
from contextlib import suppress
from contextvars import ContextVar
from functools import lru_cache, partial
from http import HTTPStatus
from types import TracebackType
from typing import Any
from weakref import WeakKeyDictionary

import aiohttp
from aiohttp.connector import Connection
from yarl import URL

from raftreg.service import unpatched
from raftreg.service.aiohttp_client_internals import ClientProtocol, OpenConnection, on_response
from raftreg.wan import tcp
from raftreg.wan.handshake_notices import notices_received
from raftreg.wan.idle_timeout import IdleTimeout
from raftreg.wan.outgoing import HttpConnector
from raftreg.wan.paths import STALL_MAX_S, Path, Paths
from raftreg.wan.tls_sessions import Resumption, Tickets

# How long a connection attempt, or its finished connection, is kept after its request has given up.
_SPARE_MAX_S = STALL_MAX_S
# The interval of measurements while connecting, so that the request's own timeout learns the round trip before it
# expires.
_MEASURE_EVERY_S = 0.1
# How long a busy peer may take to begin a TLS handshake. After that, the path may have broken unnoticed.
_QUEUED_MAX_S = 10.0
# How long a request waits for the handshake of a host that seems busy, before it tries another host.
_BUSY_HANDSHAKE_S = 5.0
# One for TCP, and one for TLS.
_HANDSHAKE_ROUND_TRIPS = 2
# A handshake that suggests a longer round trip has waited for a busy or paused peer.
_HANDSHAKE_ROUND_TRIP_MAX_S = 1.5
# A host acknowledges packets within this time on a fast link, however busy its program is.
_ACK_MAX_S = 0.9

_DIAL: ContextVar["_Dial"] = ContextVar("dial")
_REQUEST: ContextVar["RequestTimeout | None"] = ContextVar("request", default=None)


@lru_cache(256)
def address_of(url: str) -> tuple[str | None, int | None]:
    """Return a URL's host and port, which are its key in `Paths`. For an invalid URL return (None, None); the request
    itself then reports the error.
    """
    try:
        parsed = URL(url)
        return parsed.raw_host, parsed.port
    except ValueError:
        return None, None


class _Dial:
    """One attempt to connect. It runs in a `task` of its own, so that it can outlast its request."""

    def __init__(
        self, path: Path, tickets: Tickets, connect: Callable[[], Coroutine[Any, Any, ClientProtocol]]
    ) -> None:
        self._path = path
        self.resumption = Resumption(tickets)
        self.progress = 0  # the bytes of the handshake that have arrived at either end
        self._notices = 0
        self._loop = asyncio.get_running_loop()
        self._sockets: list[socket.socket] = []
        self._resolved_at: float | None = None
        self._began_at = self._loop.time()
        self.task = asyncio.create_task(self._run(connect))

    async def _run(self, connect: Callable[[], Coroutine[Any, Any, ClientProtocol]]) -> ClientProtocol:
        token = _DIAL.set(self)
        try:
            protocol = await connect()
        finally:
            _DIAL.reset(token)
        info = tcp.read_info(tcp.socket_of(protocol.transport))
        # After a retransmission, the duration may include the end of a partition.
        if len(self._sockets) == 1 and (info is None or not info.retransmissions):
            round_trip_s = (self._loop.time() - self._began_at - self.lookup_s) / _HANDSHAKE_ROUND_TRIPS
            self._path.record_round_trip(min(round_trip_s, _HANDSHAKE_ROUND_TRIP_MAX_S))
        self.measure()
        on_response(protocol, partial(_record_processing, self._path))
        on_response(protocol, self.resumption.record_response)
        return protocol

    @staticmethod
    def create_socket(address: aiohttp.AddrInfoType) -> socket.socket:
        """Create a socket, and register it with the connection attempt that runs in the calling task."""
        dial = _DIAL.get()
        if dial._resolved_at is None:
            dial._resolved_at = dial._loop.time()
        dial._sockets.append(unpatched.original("socket", "socket")(*address[:3]))
        return dial._sockets[-1]

    @property
    def lookup_s(self) -> float:
        """How long the lookup of the host's name has taken so far."""
        return (self._resolved_at or self._loop.time()) - self._began_at

    @property
    def is_connected(self) -> bool:
        task = self.task
        return task.done() and not task.cancelled() and not task.exception() and task.result().is_connected()

    @property
    def is_queued(self) -> bool:
        """Whether the other host has recently accepted the connection, and its program still owes the handshake."""
        if self.task.done() or self._loop.time() - self._began_at > _QUEUED_MAX_S:
            return False
        infos = filter(None, map(tcp.read_info, self._sockets))
        return any(info.acked_bytes and not info.unacked_segments for info in infos)

    def poll_max_s(self) -> float:
        """Return the longest interval between calls of `measure`. Frequent calls would burden a crowd of clients."""
        return math.inf if self.progress else _MEASURE_EVERY_S

    def measure(self) -> None:
        """Record TCP's round trip, the progress of the TLS handshake, and the host's notices."""
        for info in filter(None, map(tcp.read_info, self._sockets)):
            self._path.record_at_least(info.round_trip_s)
            self.progress = max(self.progress, info.acked_bytes + info.received_bytes)
            if (notices := notices_received(info)) > self._notices:
                self._notices = notices
                self._path.record_busy()

    def close(self) -> None:
        if self.is_connected:
            self.task.result().abort()
        self.task.cancel()


def _record_processing(path: Path, status: int) -> None:
    if status == HTTPStatus.PROCESSING:
        path.record_busy()


class Connector(HttpConnector):
    """An HTTP connector that measures round-trip times, and extends the connect timeout (`sock_connect`) on slow
    network paths.

    One abandoned connection attempt for each host goes on as a *spare*. If the timeout was only too short for the link,
    the spare measures the round trip and serves the next request. So timeouts need no backoff, which would slow down
    the failover from a dead host.

    A host that reports a queued handshake (`raftreg.wan.handshake_notices`) is waited for. A further connection to a
    host resumes an earlier TLS session (`raftreg.wan.tls_sessions`).

    With `one_service`, all hosts are peers of one service, which a wave of new clients may keep busy. While a spare is
    queued at such a host, the next request waits for it, since a new attempt would only join the end of that queue.
    """

    def __init__(
        self, paths: Paths, tls: ssl.SSLContext | None = None, *, one_service: bool = False, **options: Any
    ) -> None:
        super().__init__(tls, socket_factory=_Dial.create_socket, **options)
        self._paths = paths
        self._is_one_service = one_service
        self._spares: dict[object, _Dial] = {}
        self._tickets: defaultdict[object, Tickets] = defaultdict(Tickets)
        self._used_at: WeakKeyDictionary[ClientProtocol, float] = WeakKeyDictionary()

    async def connect(self, req: aiohttp.ClientRequest, *arguments: Any, **options: Any) -> Connection:
        """Return a connection, and hand it to the caller's `RequestTimeout`."""
        path = self._paths[req.url.raw_host, req.url.port]
        while True:
            self.prefer_latest_connection(req)
            connection = await super().connect(req, *arguments, **options)
            assert connection.protocol is not None
            used_at = self._used_at.get(connection.protocol)
            if used_at is None or used_at >= path.broken_at:
                break
            connection.close()  # a NAT that has forgotten one idle connection has forgotten the others too
        self._used_at[connection.protocol] = asyncio.get_running_loop().time()
        if (request := _REQUEST.get()) is not None:
            request.watch(connection, path, is_reused=used_at is not None)
        return connection

    async def dial(
        self, request: aiohttp.ClientRequest, timeout: aiohttp.ClientTimeout, open_connection: OpenConnection
    ) -> ClientProtocol:
        key = request.connection_key
        if (protocol := self._take_spare(key)) is not None:
            return protocol
        path = self._paths[request.url.raw_host, request.url.port]
        if self._is_one_service and key in self._spares and self._spares[key].is_queued:
            dial = self._spares.pop(key)
        else:
            dial = _Dial(path, self._tickets[key], partial(open_connection, aiohttp.ClientTimeout()))

        request_timeout = _REQUEST.get()

        def progress() -> int:
            """A handshake takes several iterations of the event loop, and those of a busy client are slow."""
            before = dial.progress
            for running in (dial, *self._spares.values()):
                running.measure()
            if request_timeout is not None and dial.progress != before:
                request_timeout.progress += 1
            return dial.progress

        def limit_s() -> float:
            busy_s = _BUSY_HANDSHAKE_S if self._seems_busy(key, path) and dial.is_queued else 0.0
            if request_timeout is not None:
                request_timeout.connect_s = busy_s
            return dial.lookup_s + max(timeout.sock_connect or math.inf, path.stall_s, busy_s)

        try:
            async with IdleTimeout(limit_s, progress, poll_max_s=dial.poll_max_s):
                return await self._race_with_spare(key, dial)
        except (TimeoutError, asyncio.CancelledError):
            self._keep_as_spare(key, dial)
            raise

    def adapt_tls(self, tls: ssl.SSLContext) -> ssl.SSLContext:
        return _DIAL.get().resumption.offering(tls)

    def _seems_busy(self, key: object, path: Path) -> bool:
        """Return whether a host that delays a handshake is more likely busy than frozen.

        That holds if it has reported being busy, or if another host has delayed a handshake too: two rarely freeze
        together, but a wave of new clients reaches them all. Trying each host would only prolong that wave.
        """
        if not self._is_one_service:
            return False
        others = (spare for other, spare in self._spares.items() if other != key)
        return bool(path.busy_silence_s) or any(spare.is_queued or spare.is_connected for spare in others)

    async def _race_with_spare(self, key: object, dial: _Dial) -> ClientProtocol:
        """Return the connection of whichever attempt finishes first: `dial`, or a successful earlier attempt (the
        spare). The spare alone is not enough, since it may date from a partition.
        """
        if (spare := self._spares.get(key)) is not None:
            await asyncio.wait([dial.task, spare.task], return_when=asyncio.FIRST_COMPLETED)
            if (protocol := self._take_spare(key)) is not None:
                self._keep_as_spare(key, dial)
                return protocol
        await asyncio.wait([dial.task])
        return dial.task.result()

    def _take_spare(self, key: object) -> ClientProtocol | None:
        spare = self._spares.get(key)
        if spare is None or not spare.task.done():
            return None
        del self._spares[key]
        return spare.task.result() if spare.is_connected else None

    def _keep_as_spare(self, key: object, dial: _Dial) -> None:
        if self.closed or key in self._spares:
            dial.close()
        else:
            self._spares[key] = dial
            asyncio.get_running_loop().call_later(_SPARE_MAX_S, self._drop_spare, key, dial)

    def _drop_spare(self, key: object, dial: _Dial) -> None:
        if self._spares.get(key) is dial:
            self._spares.pop(key).close()

    async def close(self, *, abort_ssl: bool = False) -> None:
        while self._spares:
            self._spares.popitem()[1].close()
        await super().close(abort_ssl=abort_ssl)


class StaleConnection(aiohttp.ClientConnectionError):
    """A pooled connection has lost all packets of a request, as when a NAT has forgotten it. A new one may work."""


class RequestTimeout:
    """An idle timeout for one HTTP request, which must use a `Connector`.

    It raises TimeoutError when no data have moved for `idle_s`. A slow path or a busy host extends that time, and so
    does a long transfer (see `IdleTimeout`). The block may be entered again, to read more of the response; each time it
    ends after `total_s` in any case.

    - `shares_progress`: the progress of other such requests to the host counts too, since they wait for each other
      there.
    - `retries_stale`: raise StaleConnection early if a pooled connection seems dead, so that the caller can retry.
    - `limits_connect`: if false, the idle time counts only once there is a connection.
    """

    def __init__(
        self,
        path: Path,
        idle_s: float,
        *,
        total_s: float = math.inf,
        shares_progress: bool = False,
        retries_stale: bool = False,
        limits_connect: bool = True,
    ) -> None:
        self.path = path
        self._idle_s = idle_s
        self._total_s = total_s
        self._shares_progress = shares_progress
        self._retries_stale = retries_stale
        self._limits_connect = limits_connect
        self._clock = asyncio.get_running_loop().time
        self._sent_at = self._clock()
        self._timeout: IdleTimeout | None = None
        self._connection: Connection | None = None
        self._transport: asyncio.Transport | None = None
        self._info: tcp.TcpInfo | None = None
        self._is_reused = False
        self._is_stale = False
        self.progress = 0
        self.connect_s = 0.0  # the connector's extension of the wait for a connection

    @property
    def elapsed_s(self) -> float:
        """The request's duration so far, without the time to connect, for measuring the round trip."""
        return self._clock() - self._sent_at

    @property
    def has_connected(self) -> bool:
        return self._connection is not None

    async def __aenter__(self) -> None:
        self._timeout = IdleTimeout(self.limit_s, self._poll, total_s=self._total_s)
        await self._timeout.__aenter__()
        self._task = asyncio.current_task()
        self._token = _REQUEST.set(self)

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        assert self._timeout is not None
        if kind is not GeneratorExit:  # the garbage collector runs in another context
            _REQUEST.reset(self._token)
        try:
            await self._timeout.__aexit__(kind, error, trace)
        except TimeoutError:
            self._abandon_connection()
            if self._is_stale:
                raise StaleConnection("the connection was dropped on the way, as by a NAT or a firewall") from None
            raise
        finally:
            self._timeout = None  # it refers back to this object
            self._task = None

    def limit_s(self) -> float:
        """Return how long the request may be idle."""
        if not (self._limits_connect or self.has_connected):
            return math.inf
        connect_s = 0.0 if self.has_connected else self.connect_s
        return max(self._idle_s, self.path.stall_s, self.path.busy_silence_s, connect_s)

    def watch(self, connection: Connection, path: Path, *, is_reused: bool) -> None:
        """Start watching the request's connection for progress, and restart the idle time."""
        if self._timeout is None or asyncio.current_task() is not self._task:
            return  # a task that was started in the block has inherited its context
        self._connection = connection
        self._transport = connection.transport
        self._info = None
        self._is_reused = is_reused
        self._sent_at = self._clock()
        self.path = path
        self._timeout.restart()

    def record_progress(self) -> None:
        """Report that data have moved. Callers do so for what they read, since only Linux has TCP's counters."""
        self.progress += 1
        if self._shares_progress:
            self.path.shared_progress += 1

    def _poll(self) -> int:
        before = self._info
        # A connection that is back in the pool has no transport here, so its next request doesn't count.
        self._info = tcp.read_info(tcp.socket_of(self._connection.transport)) if self._connection else None
        if self._info is not None:
            self.path.record_at_least(self._info.round_trip_s)
            if before is not None and self._info.progress != before.progress:
                self.record_progress()
        is_overdue = self.elapsed_s >= max(_ACK_MAX_S, self.path.stall_s)
        self._is_stale = self._retries_stale and self._is_reused and is_overdue and self._is_unacknowledged()
        if self._is_stale and self._timeout is not None:
            self._timeout.expire()
        return self.path.shared_progress if self._shares_progress else self.progress

    def _is_unacknowledged(self) -> bool:
        """Return whether packets are outstanding and the other host has acknowledged none for most of the request's
        time.
        """
        info = self._info
        return info is not None and info.unacked_segments > 0 and info.last_ack_ms_ago / 1000 > 0.9 * self.elapsed_s

    def _abandon_connection(self) -> None:
        if self._is_unacknowledged():
            self.path.broken_at = self._clock()
        # Closing a TLS connection sends all that is buffered, and waits for the other end.
        if self._transport is not None and self._transport.is_closing():
            tcp.discard_on_close(tcp.socket_of(self._transport))
            with suppress(AttributeError):  # it has closed completely
                self._transport.abort()
