"""HTTP over the WAN: a connector that measures the round-trip time to each host, and a timeout that expires when a
request stops making progress.
"""

import asyncio
import math
import ssl
from collections import defaultdict
from collections.abc import Callable, MutableMapping
from contextlib import suppress
from contextvars import ContextVar
from functools import lru_cache, partial
from types import TracebackType
from typing import Any
from weakref import WeakKeyDictionary

import aiohttp
from aiohttp.connector import Connection
from yarl import URL

from raftreg.service.aiohttp_client_internals import ClientProtocol, OpenConnection
from raftreg.wan import tcp
from raftreg.wan.dials import DIAL, Dial, Owed, Pending
from raftreg.wan.idle_timeout import IdleTimeout
from raftreg.wan.outgoing import HttpConnector
from raftreg.wan.paths import STALL_MAX_S, Path, Paths
from raftreg.wan.tls_sessions import Tickets

# How long a connection attempt, or its finished connection, is kept after its request has given up.
_SPARE_MAX_S = STALL_MAX_S
# How long a request waits for the handshake of a host that seems busy, before it tries another host.
_BUSY_HANDSHAKE_S = 5.0
# A host acknowledges packets within this time on a fast link, however busy its program is.
_ACK_MAX_S = 0.9
# A shorter wait for a connection hardly changes the time that a request has left.
_DELAY_MIN_S = 0.1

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
    A connection on which a busy host still owes a response at the request's deadline becomes a spare too.
    """

    def __init__(
        self, paths: Paths, tls: ssl.SSLContext | None = None, *, one_service: bool = False, **options: Any
    ) -> None:
        super().__init__(tls, socket_factory=Dial.create_socket, **options)
        self._paths = paths
        self._is_one_service = one_service
        self._spares: dict[object, Pending] = {}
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
            request.watch(connection, path, req.headers, is_reused=used_at is not None)
        return connection

    async def dial(
        self, request: aiohttp.ClientRequest, timeout: aiohttp.ClientTimeout, open_connection: OpenConnection
    ) -> ClientProtocol:
        key = request.connection_key
        if (protocol := self._take_spare(key)) is not None:
            return protocol
        path = self._paths[request.url.raw_host, request.url.port]
        for spare in self._spares.values():
            spare.measure()
        if self._is_one_service and key in self._spares and self._spares[key].is_queued:
            dial = self._spares.pop(key)
        else:
            dial = Dial(path, self._tickets[key], partial(open_connection, aiohttp.ClientTimeout()))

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

    def adopt(self, key: object, protocol: ClientProtocol) -> bool:
        request = _REQUEST.get()
        if not self._is_one_service or request is None or not request.has_outwaited or key in self._spares:
            return False
        info = tcp.read_info(tcp.socket_of(protocol.transport))
        if info is None or info.unacked_segments or info.unsent_bytes:  # the rest of an upload would be wasted
            return False
        self._keep_as_spare(key, Owed(request.path, protocol))
        return True

    def adapt_tls(self, tls: ssl.SSLContext) -> ssl.SSLContext:
        return DIAL.get().resumption.offering(tls)

    def _seems_busy(self, key: object, path: Path) -> bool:
        """Return whether a host that delays a handshake is more likely busy than frozen.

        That holds if it has reported being busy, or if another host has delayed a handshake too: two rarely freeze
        together, but a wave of new clients reaches them all. Trying each host would only prolong that wave.
        """
        if not self._is_one_service:
            return False
        others = (spare for other, spare in self._spares.items() if other != key)
        return bool(path.busy_silence_s) or any(spare.is_queued or spare.is_connected for spare in others)

    async def _race_with_spare(self, key: object, dial: Pending) -> ClientProtocol:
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

    def _keep_as_spare(self, key: object, dial: Pending) -> None:
        if self.closed or key in self._spares:
            dial.close()
        else:
            self._spares[key] = dial
            asyncio.get_running_loop().call_later(_SPARE_MAX_S, self._drop_spare, key, dial)

    def _drop_spare(self, key: object, dial: Pending) -> None:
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
    - `on_connected`: gets the request's headers just before they are sent, if the request has waited for a connection.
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
        on_connected: Callable[[MutableMapping[str, str]], None] | None = None,
    ) -> None:
        self.path = path
        self._idle_s = idle_s
        self._total_s = total_s
        self._shares_progress = shares_progress
        self._retries_stale = retries_stale
        self._limits_connect = limits_connect
        self._on_connected = on_connected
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

    @property
    def has_outwaited(self) -> bool:
        """Whether the block ends because `total_s` is over, while the host is busy and not silent."""
        return self._timeout is not None and self._timeout.is_over and bool(self.path.busy_silence_s)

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

    def watch(self, connection: Connection, path: Path, headers: MutableMapping[str, str], *, is_reused: bool) -> None:
        """Start watching the request's connection for progress, and restart the idle time."""
        if self._timeout is None or asyncio.current_task() is not self._task:
            return  # a task that was started in the block has inherited its context
        if self._on_connected is not None and self.elapsed_s > _DELAY_MIN_S:
            self._on_connected(headers)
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
