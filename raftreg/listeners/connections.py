"""Accepts and tracks the incoming connections of a process, and decides which to close if there are too many.

A connection is a *stranger* until a certificate or token identifies its caller. When a limit is exceeded, the
connection that was unused longest is closed: strangers first, then idle connections of known callers, but never a
connection that a known caller is using. So silent connections can't lock out known callers, even if all come through
one proxy. A stranger whose handshake is queued, or whose token is being checked, waits for the server. It does not
count against the limit of its address.
"""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
import logging
import socket
import ssl
import time
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import partial
from random import random
from typing import Final, Literal

from aiohttp import web

from raftreg.credentials.certificates import subject_of
from raftreg.listeners import plain_http, time_slices, transports
from raftreg.listeners.accepting import ACCEPTS_AT_ONCE, Listener, open_files_limit
from raftreg.listeners.intake import InputListener, Intake, Parsing
from raftreg.listeners.precedence import Precedence
from raftreg.listeners.scheduler import Scheduler, Work
from raftreg.listeners.turns import Turns
from raftreg.service.listener_limits import ListenerLimits
from raftreg.wan import tcp
from raftreg.wan.handshake_notices import HandshakeNotices

logger = logging.getLogger(__name__)

# TLS handshakes started per loop iteration: of one address, and of all. Each takes up to a millisecond.
_HANDSHAKES_AT_ONCE = 4
_HANDSHAKES_OVERALL_MAX = 8
# Interval between handshakes of an address whose last handshake failed. It saves CPU time for known callers.
_HANDSHAKE_AGAIN_S = 0.02
# How long that throttling lasts after a failure. A flood comes in waves, and it must last until the next wave.
_FAILING_S = 2.0
# Random fraction by which the timeout of a silent connection is shortened. Otherwise connections that came together
# would be closed, and reconnect, together.
_SILENT_SPREAD = 0.3
# Requests parsed per loop iteration and caller. Parsing and admitting each can take half a millisecond.
_REQUESTS_AT_ONCE = 4
# Additional requests per iteration for a caller that has long been alone. They delay Raft and the next other caller.
_MORE_IF_ALONE = 32
# A known caller with more requests in progress counts as busy, and pauses for other callers (`precedence`).
_QUIET_REQUESTS_MAX = 8
# Interval between the unauthenticated requests of one address. Each takes up to half a millisecond.
_STRANGER_EVERY_S = 0.002
_MOMENT_S = 0.01
_IDLE_CHECK_S = 1.0
# A flood is reported once in this time, with the number of connections that were closed.
_REPORT_S = 10.0
# Providers give a whole /64 to one customer.
_IPV6_CUSTOMER_BITS = 64
_LOCAL = "local"
_IDLE: Final = "connection_idle_max_s"

Factory = Callable[[], asyncio.BaseProtocol]
CloseReason = Literal[
    "connections_max",
    "connections_address_max",
    "connections_caller_max",
    "connection_idle_max_s",
    "open_files",
    "no_hello",
    "slow_reader",
    "shutdown",
]
"""Why this process closed a connection: the setting of a limit, or another cause. Each has a series in the metrics."""


class _Socket(socket.socket):
    """An accepted socket that calls `on_closed` when the event loop closes or detaches its descriptor."""

    def __init__(self, accepted: socket.socket, on_closed: Callable[[], None]) -> None:
        super().__init__(accepted.family, accepted.type, accepted.proto, accepted.detach())
        self._on_closed: Callable[[], None] | None = on_closed

    def close(self) -> None:
        super().close()
        self._report()

    def detach(self) -> int:
        """Detach the descriptor, and report the socket as closed: uvloop closes the descriptor itself."""
        descriptor = super().detach()
        self._report()
        return descriptor

    def _report(self) -> None:
        report = self._on_closed
        self._on_closed = None
        if report is not None:
            report()


@dataclass(eq=False, slots=True)
class _Connection:
    """The bookkeeping for one accepted connection.

    `owner` is the caller's name, or the remote address until the caller is identified. `requests` counts the requests
    in progress.
    """

    owner: str
    socket: _Socket
    used_at: float = 0.0
    is_known: bool = False
    is_checked: bool = False  # a stranger that waits for its handshake or for the check of its token
    requests: int = 0
    is_over: bool = False
    has_waiting_put: bool = False  # a PUT request has arrived, and has had neither its turn nor a response
    protocol: asyncio.BaseProtocol | None = None
    transport: asyncio.Transport | None = None  # None until its handshake is complete
    opening: asyncio.Task[None] | None = None  # the task that opens it, until the handshake begins
    turn: asyncio.Future[None] | None = None  # set while a request without a known caller is throttled
    work: Work | None = None  # the request in progress
    groups: tuple[_Group, ...] = ()  # the groups against whose limits it counts

    def __enter__(self) -> None:
        """Count a request as in progress on this connection for the duration of the block."""
        self.requests += 1
        if not self.is_known:
            self.update()
            return
        for group in self.groups:
            group.unused.pop(self, None)

    def __exit__(self, *_error: object) -> None:
        self.requests -= 1
        self.has_waiting_put = False
        self.work = None
        if self.requests or not self.is_known:
            self.update()
            return
        self.used_at = time.monotonic()
        for group in self.groups:
            group.unused[self] = None

    def update(self) -> None:
        """Mark the connection as just used, so that it is the last to be closed when a limit is exceeded.

        While a known caller is using it, it is not a candidate for closing at all.
        """
        for group in self.groups:
            group.unused.pop(self, None)
        if not (self.is_known and self.requests):
            self.used_at = time.monotonic()
            for group in self.groups:
                group.unused[self] = None


@dataclass(slots=True)
class _Group:
    """Connections that share a limit. `unused` holds those that may be closed, least recently used first."""

    open: int = 0
    unused: dict[_Connection, None] = field(default_factory=dict)


class Connections:
    """Tracks all incoming connections of a process, enforces their limits, and schedules their requests fairly.

    `closed` counts the connections that this class has closed, by limit or reason. Each loop iteration takes
    `requests_at_once` requests of one caller. With a higher value, its writes share larger commits, but other
    callers wait longer for each iteration.
    """

    def __init__(self, limits: ListenerLimits, requests_at_once: int = _REQUESTS_AT_ONCE) -> None:
        self._limits = limits
        files = open_files_limit()
        # The other half of the descriptors is for image data, the database and outgoing connections.
        self.open_max = min(limits.connections_max, files // 2)
        # With few files, no single address or caller gets more than half of the connections.
        self._address_max = min(limits.connections_address_max, self.open_max // 2)
        self._caller_max = min(limits.connections_caller_max, self.open_max // 2)
        # The registry has a higher default, but needs it only with thousands of zones: don't warn about that.
        is_default = limits.connections_max == type(limits).connections_max
        if self.open_max < (ListenerLimits if is_default else limits).connections_max:
            logger.warning(
                "only %d connections are accepted at once instead of %d (limits.connections_max), because the process "
                "may open only %d files: raise its hard limit, with systemd LimitNOFILE=%d",
                self.open_max,
                limits.connections_max,
                files,
                2 * limits.connections_max,
            )
        self._strangers = _Group()
        self._checked = _Group()
        self._known = _Group()
        self._owners: dict[str, _Group] = {}
        self._by_protocol: dict[asyncio.BaseProtocol, _Connection] = {}
        self._parsing = Parsing(requests_at_once, requests_at_once + _MORE_IF_ALONE, ACCEPTS_AT_ONCE)
        self._handshakes = Turns(_HANDSHAKES_AT_ONCE, short=True, overall_max=_HANDSHAKES_OVERALL_MAX)
        self._repeated_handshakes = Turns(1, _HANDSHAKE_AGAIN_S, short=True)
        self._failing: dict[str, float] = {}  # addresses whose last handshake failed, and when
        self._precedence = Precedence()
        self.scheduler = Scheduler(self._must_pause)
        self._stranger_requests = Turns(1, _STRANGER_EVERY_S, short=True, holds=self._precedence.holds)
        self.closed: Counter[str] = Counter()
        # The PUT requests whose connection was closed before they could start. They may have been uploads.
        self.dropped_puts = 0
        self.put_dropped = asyncio.Event()
        self._reported: Counter[str] = Counter()
        self._reported_at = -_REPORT_S
        self._idle_timer: asyncio.TimerHandle | None = None

    @property
    def open(self) -> int:
        """The number of open connections."""
        return self._strangers.open + self._checked.open + self._known.open

    def moment(self) -> tuple[int, float]:
        """Return a cache key with which requests that arrived together can share the result of a check.

        It changes whenever HTTP input arrives, and at least every `_MOMENT_S`. So a cached result is never older than a
        request that uses it.
        """
        return self._parsing.arrivals, time.monotonic() // _MOMENT_S

    @property
    def has_queued_requests(self) -> bool:
        """Whether any requests have arrived that are queued for a later loop iteration."""
        return self._parsing.is_holding or self.scheduler.has_unstarted

    # -- listening --------------------------------------------------------------------------------------------------

    async def listen(
        self, factory: Factory, host: str, port: int, tls: ssl.SSLContext | None, on_input: InputListener | None = None
    ) -> Listener:
        """Start accepting connections at an address, and return the listener.

        If `tls` requires client certificates, they identify the callers. `on_input` sees the input of HTTP connections
        as it arrives. Raises OSError, with the address as its `filename`.
        """
        loop = asyncio.get_running_loop()
        listener = Listener(self, partial(self.register_socket, factory=factory, tls=tls, on_input=on_input))
        try:
            addresses = await loop.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
            for family, _, _, _, address in dict.fromkeys(addresses):
                listener.bind(family, address)
        except socket.gaierror as error:
            advice = f"can't listen there: {error.strerror}; repair DNS, or add this machine's name to /etc/hosts"
            raise OSError(error.errno, advice, f"{host}:{port}") from None
        except OSError as error:
            listener.close()
            raise OSError(error.errno, error.strerror, f"{host}:{port}") from None
        if self._idle_timer is None:
            self._idle_timer = loop.call_later(_IDLE_CHECK_S, self._close_idle)
        return listener

    def accepts_max(self) -> int:
        """Return how many connections a listener may accept in this loop iteration.

        Accepting runs ahead of handshakes and token checks, so that another address need not wait for a crowd. Near
        the limit, the rest of the crowd waits in the kernel's backlog, where it is not closed.
        """
        has_room = self._checked.open + 4 * ACCEPTS_AT_ONCE < self.open_max // 2
        return ACCEPTS_AT_ONCE if has_room else 1

    def register_socket(
        self,
        plain: socket.socket,
        address: str,
        factory: Factory,
        tls: ssl.SSLContext | None,
        on_input: InputListener | None = None,
    ) -> asyncio.Task[None]:
        """Register an accepted socket, and return the task that opens its connection, including any TLS handshake.

        If a limit is exceeded, a connection is closed, possibly this new one.
        """
        tracked = _Socket(plain, lambda: self._on_socket_closed(connection))
        tracked.setblocking(False)
        tracked.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        connection = _Connection(_address_key(address), tracked)
        self._join(connection)
        self._enforce_limits(connection, self._address_max, "connections_address_max")
        opening = connection.opening = asyncio.get_running_loop().create_task(
            self._open(connection, factory, tls, on_input)
        )
        # The task may be cancelled before it starts, and would then not close the socket.
        opening.add_done_callback(lambda done: tracked.close() if done.cancelled() else None)
        return opening

    async def _open(
        self, connection: _Connection, factory: Factory, tls: ssl.SSLContext | None, on_input: InputListener | None
    ) -> None:
        def report_input(intake: Intake, data: bytes) -> None:
            self._on_input(connection)
            if not connection.requests and data.startswith(b"PUT "):
                connection.has_waiting_put = True
            if on_input is not None:
                on_input(intake, data)

        def make_protocol() -> asyncio.BaseProtocol:
            connection.protocol = factory()
            self._by_protocol[connection.protocol] = connection
            if isinstance(connection.protocol, web.RequestHandler):
                return Intake(connection.protocol, self._parsing, lambda: connection.owner, report_input)
            return connection.protocol

        limit_s = self._limits.connection_handshake_max_s if tls else None
        try:
            if tls is not None:
                tls = await self._wait_for_handshake(connection, tls)
            connection.opening = None
            connection.transport, _ = await asyncio.get_running_loop().connect_accepted_socket(
                make_protocol, connection.socket, ssl=tls, ssl_handshake_timeout=limit_s
            )
        except OSError as error:  # includes TLS errors and the timeout
            logger.debug("a connection from %s failed during its handshake: %r", connection.owner, error)
            connection.socket.close()
            # One impatient client must not throttle the crowd that shares its address.
            if not isinstance(error, ConnectionResetError | BrokenPipeError):
                self._failing[connection.owner] = time.monotonic()
            return
        self._failing.pop(connection.owner, None)
        if tls is None or connection.transport.is_closing():
            return
        # A revoked certificate must not use up the connection limit of its replacement, which has the same name.
        if getattr(connection.transport.get_extra_info("ssl_object"), "is_revoked", False):
            return
        if (subject := subject_of(connection.transport.get_extra_info("peercert"))) is not None:
            self._identify(connection, f"{subject.role} {subject.name}")

    async def _wait_for_handshake(self, connection: _Connection, tls: ssl.SSLContext) -> ssl.SSLContext:
        """Wait for the client's hello and for the handshake's turn, and return the context for the handshake.

        Raises TimeoutError, ConnectionResetError if the client has given up, and SSLError if it has sent plain HTTP.
        """
        # Queue only after the client has sent data. Otherwise many admitted handshakes could become ready at once.
        async with asyncio.timeout(self._limits.connection_handshake_max_s * (1 - _SILENT_SPREAD * random())):
            await _wait_readable(connection.socket)
            if connection.owner in self._failing:
                await self._repeated_handshakes.begin(connection.owner)
        # Listeners that require a certificate log the mistake themselves, and say nothing to strangers.
        if tls.verify_mode == ssl.CERT_NONE and plain_http.has_arrived(connection.socket):
            await plain_http.refuse(connection.socket, connection.owner)
            raise ssl.SSLError("the client has sent plain HTTP")
        # This wait has no limit: a client whose connection is closed only comes back to the end of the queue.
        if (turn := self._handshakes.queue(connection.owner)) is not None:
            with self._keeping_waiting(connection), HandshakeNotices(connection.socket) as notices:
                await turn
            tls = notices.continuing(tls)
        if tcp.is_closed_by_peer(connection.socket):
            raise ConnectionResetError("the client has given up before the handshake")
        return tls

    # -- use --------------------------------------------------------------------------------------------------------

    def serving(
        self, protocol: asyncio.BaseProtocol, work: Work | None = None
    ) -> contextlib.AbstractContextManager[None]:
        """Return a context manager that marks the connection as in use by the request `work`.

        It does nothing for an untracked connection, such as a Unix socket, which needs no limits.
        """
        connection = self._by_protocol.get(protocol)
        if connection is None:
            return contextlib.nullcontext()
        connection.work = work
        return connection

    async def wait_for_turn(self, protocol: asyncio.BaseProtocol | None, *, is_urgent: bool = False) -> None:
        """Wait until a request on this connection may start, and charge its CPU time to the connection's caller.

        Requests without a known caller are throttled per address. Urgent requests, such as health checks, have an
        account of their own, so they never wait behind their sender's other requests. Raises ConnectionResetError if
        the connection closes during the wait.
        """
        connection = self._by_protocol.get(protocol) if protocol is not None else None
        work = time_slices.current()
        if connection is not None and (work is None or not (connection.is_known or is_urgent)):
            await self._throttle(connection)
        if work is not None:
            owner = _LOCAL if connection is None else connection.owner
            work.caller = f"{owner}, urgent" if is_urgent else owner
            if not self.scheduler.start_if_free(work):
                await self.scheduler.wait_short(work, may_drop=True)
        if connection is not None:
            connection.has_waiting_put = False

    async def _throttle(self, connection: _Connection) -> None:
        connection.turn = self._stranger_requests.queue(connection.owner)
        try:
            if connection.turn is not None:
                await connection.turn
        finally:
            # The future's exception refers to the whole request, and would keep it in a reference cycle.
            connection.turn = None

    def _is_busy(self, caller: str) -> bool:
        group = self._owners.get(caller)
        return group is not None and group.open - len(group.unused) > _QUIET_REQUESTS_MAX

    def _must_pause(self, caller: str) -> bool:
        return self._is_busy(caller) and self._precedence.holds(caller)

    def _on_input(self, connection: _Connection) -> None:
        """Give the connection's caller priority for a new request, if it is authenticated and has few in progress."""
        if connection.is_known and not connection.requests and not self._is_busy(connection.owner):
            self._precedence.arrived(connection.owner)

    def keep(self, protocol: asyncio.BaseProtocol) -> None:
        """Mark a connection as permanently in use, so that a known caller's connection is not closed as idle."""
        self._by_protocol[protocol].requests += 1
        self._by_protocol[protocol].update()

    def identifying(self, protocol: asyncio.BaseProtocol | None) -> contextlib.AbstractContextManager[None]:
        """Return a context manager that keeps an unauthenticated connection open while its token is checked."""
        connection = self._by_protocol.get(protocol) if protocol is not None else None
        if connection is None or connection.is_known:
            return contextlib.nullcontext()
        return self._keeping_waiting(connection)

    @contextlib.contextmanager
    def _keeping_waiting(self, connection: _Connection) -> Iterator[None]:
        """Exempt a stranger from its address's limit during the block, in which it waits for this process.

        If more than half of the permitted connections are in this state, the oldest of them is closed.
        """
        self._set_checked(connection, True)
        if self._checked.open > max(1, self.open_max // 2):
            self._cut(next(iter(self._checked.unused)), "connections_max")
        try:
            yield
        finally:
            self._set_checked(connection, False)

    def _set_checked(self, connection: _Connection, is_checked: bool) -> None:
        if not connection.is_over:
            self._leave(connection)
            connection.is_checked = is_checked
            self._join(connection)

    def assign_caller(self, protocol: asyncio.BaseProtocol | None, caller: str) -> None:
        """Assign a connection to the caller that its current request has authenticated as."""
        connection = self._by_protocol.get(protocol) if protocol is not None else None
        if connection is not None and connection.owner != caller:
            self._identify(connection, caller)
            if not self._is_busy(caller):
                self._precedence.arrived(caller)

    def owner(self, protocol: asyncio.BaseProtocol | None) -> str:
        """Return the name of a connection's caller, its address if the caller is unknown, or "local" if it is
        untracked.
        """
        connection = self._by_protocol.get(protocol) if protocol is not None else None
        return _LOCAL if connection is None else connection.owner

    def cut(self, protocol: asyncio.BaseProtocol | None, reason: CloseReason) -> None:
        """Abort a connection, even during its handshake, and count that under `reason`."""
        connection = self._by_protocol.get(protocol) if protocol is not None else None
        if connection is not None:
            self._cut(connection, reason)

    def _identify(self, connection: _Connection, caller: str) -> None:
        if connection.is_over or connection.owner == caller:
            return
        self._leave(connection)
        connection.owner = caller
        connection.is_known = True
        self._join(connection)
        self._enforce_limits(connection, self._caller_max, "connections_caller_max")

    # -- bounds -----------------------------------------------------------------------------------------------------

    def _groups(self, connection: _Connection) -> tuple[_Group, ...]:
        if connection.is_checked:
            return (self._checked,)
        owner = self._owners.get(connection.owner)
        if owner is None:
            owner = self._owners[connection.owner] = _Group()
        return self._known if connection.is_known else self._strangers, owner

    def _join(self, connection: _Connection) -> None:
        connection.groups = self._groups(connection)
        for group in connection.groups:
            group.open += 1
        connection.update()

    def _leave(self, connection: _Connection) -> None:
        groups = connection.groups
        connection.groups = ()
        for group in groups:
            group.open -= 1
            group.unused.pop(connection, None)
        if not connection.is_checked and not self._owners[connection.owner].open:
            del self._owners[connection.owner]

    def _enforce_limits(self, connection: _Connection, owner_max: int, reason: CloseReason) -> None:
        """Close a connection if the process, or the caller or address of `connection`, has too many.

        Unauthenticated connections go first, then idle ones of known callers, each the least recently used first.
        """
        owner = self._owners[connection.owner]
        if owner.open > owner_max and owner.unused:
            self._cut(next(iter(owner.unused)), reason)
        if self.open > self.open_max:
            self._cut_longest_unused("connections_max")

    def _cut_longest_unused(self, reason: CloseReason) -> None:
        for group in (self._strangers, self._known):
            if group.unused:
                return self._cut(next(iter(group.unused)), reason)
        return None

    def _cut(self, connection: _Connection, reason: CloseReason) -> None:
        if connection.is_over:
            return
        self._leave(connection)
        connection.is_over = True
        self.closed[reason] += 1
        if connection.transport is not None:
            transports.abort(connection.transport)
        elif connection.opening is not None:
            connection.opening.cancel()
        else:
            # The event loop owns the socket by now. It ends the handshake when the socket is shut down.
            with contextlib.suppress(OSError):
                connection.socket.shutdown(socket.SHUT_RDWR)
        self._report(connection.owner)

    def _on_socket_closed(self, connection: _Connection) -> None:
        """Forget a connection whose socket was closed, and fail its queued request, if any."""
        if connection.protocol is not None:
            self._by_protocol.pop(connection.protocol, None)
        if connection.has_waiting_put:
            self.dropped_puts += 1
            self.put_dropped.set()
        if connection.turn is not None and not connection.turn.done():
            connection.turn.set_exception(ConnectionResetError("the client has disconnected"))
        if connection.work is not None:
            asyncio.get_running_loop().call_soon(connection.work.wake)  # after aiohttp has learnt of the close
        if not connection.is_over:
            self._leave(connection)
            connection.is_over = True

    def _close_idle(self) -> None:
        """Close idle connections, forget old handshake failures, and schedule the next run.

        A connection that never completes its request headers also counts as idle.
        """
        oldest = time.monotonic() - self._limits.connection_idle_max_s
        for group in (self._strangers, self._known):
            while group.unused:
                first = next(iter(group.unused))
                if first.used_at >= oldest:
                    break
                self._cut(first, _IDLE)
        failed_since = time.monotonic() - _FAILING_S
        self._failing = {address: failed_at for address, failed_at in self._failing.items() if failed_at > failed_since}
        self._report("")
        self._idle_timer = asyncio.get_running_loop().call_later(_IDLE_CHECK_S, self._close_idle)

    def handle_accept_error(self, error: OSError) -> None:
        """Log that `accept` failed, as for lack of descriptors, and close an unauthenticated or else an idle
        connection.
        """
        logger.error("a connection can't be accepted: %s; closing an unauthenticated or idle one", error.strerror)
        self._cut_longest_unused("open_files")

    def _report(self, owner: str) -> None:
        """Log the number of connections closed, at most once per `_REPORT_S`. Idle timeouts and shutdown are left
        out.
        """
        now = time.monotonic()
        new = self.closed - self._reported
        del new[_IDLE], new["shutdown"]
        if not new or now < self._reported_at + _REPORT_S:
            return
        self._reported_at = now
        self._reported = Counter(self.closed)
        reasons = ", ".join(f"{count} ({reason})" for reason, count in new.items())
        logger.warning(
            "connections closed: %s%s; %d are open",
            reasons,
            f", the last one from {owner}" if owner else "",
            self.open,
        )

    def close(self) -> None:
        """Close all connections except those that a known caller is using. All listeners must already be closed."""
        if self._idle_timer is not None:
            self._idle_timer.cancel()
            self._idle_timer = None
        for connection in [*self._strangers.unused, *self._checked.unused, *self._known.unused]:
            self._cut(connection, "shutdown")


async def _wait_readable(accepted: socket.socket) -> None:
    """Wait until the socket is readable: the client has sent data or has disconnected."""
    loop = asyncio.get_running_loop()
    arrived = asyncio.Event()
    loop.add_reader(accepted, arrived.set)
    try:
        await arrived.wait()
    finally:
        loop.remove_reader(accepted)


def _address_key(address: str) -> str:
    """Return the key for per-address limits: an IPv4 address itself, or the /64 network of an IPv6 address."""
    if ":" not in address:
        return address
    return str(ipaddress.ip_network((address.partition("%")[0], _IPV6_CUSTOMER_BITS), strict=False))
