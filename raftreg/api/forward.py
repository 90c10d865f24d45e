"""Forwards writes to the leader. A forwarded request has a header that keeps the next peer from forwarding it again.

With TLS, a peer forwards only the requests of gateways and clients, so that its certificate never grants an operator's
rights. Operators are redirected instead, and authenticate at the leader.
"""

from __future__ import annotations

import asyncio
import ssl
import time
from collections import Counter, deque
from typing import Any

import aiohttp
from aiohttp import web
from aiohttp.connector import Connection

from raftreg import errors
from raftreg.api import rights
from raftreg.api.context import Context, format_subject
from raftreg.listeners.fair_slots import FairSlots
from raftreg.listeners.request_log import UNCHANGED_HEADER, note, request_id
from raftreg.protocol import cloud_size, wire
from raftreg.protocol.http_once import send_once
from raftreg.service.aiohttp_client_internals import ClientProtocol, OpenConnection
from raftreg.service.causes import cause_of
from raftreg.wan.connector import Connector
from raftreg.wan.paths import NOTICES_TOKEN, Paths

# In a large cloud, all followers pass on the queued writes of gateways at the same moments, so that they share commits.
_GATHERED = ("/operations", "/deletions")
_GATHER_S = 0.1
# Connections that are opened at once for one caller. A handshake costs a busy leader more than its request does.
_DIALS_MAX = 4
_REQUEST_HEADERS = (
    "Content-Type",
    "Accept",
    "If-Match",
    wire.HEADER_KEY,
    wire.HEADER_EXPECT,
    wire.HEADER_USER,
    wire.HEADER_PROJECT,
    wire.HEADER_ZONE,
    wire.HEADER_GATEWAY,
)
_RESPONSE_HEADERS = (
    "Content-Type",
    "Location",
    "Retry-After",
    UNCHANGED_HEADER,
    wire.HEADER_REQUEST_ID,
    wire.HEADER_CLUSTER,
    wire.HEADER_EPOCH,
    wire.HEADER_REVISION,
    wire.HEADER_APPLIED,
    wire.HEADER_LEADER,
    wire.HEADER_STALENESS,
    wire.HEADER_ENDPOINTS,
)


def _refused_by_observer(not_leader: errors.NotLeader, url: str | None) -> errors.NotLeader:
    """Return an observer's error for a write. It names the leader's URL, since observers may not forward requests."""
    leader = f"{not_leader.leader} at {url}" if url else str(not_leader.leader)
    return errors.NotLeader(not_leader.leader, f"an observer does not accept writes; send them to {leader}", url=url)


class _Connector(Connector):
    """A connector that opens few connections at a time for each caller, and whose waits can be aborted.

    The requests of such waits have surely not been sent.
    """

    def __init__(self, paths: Paths, tls: ssl.SSLContext | None, **options: Any) -> None:
        super().__init__(paths, tls, one_service=True, **options)
        self._waits: set[asyncio.Timeout] = set()
        self._dials: Counter[str] = Counter()
        self._queue: deque[asyncio.Future[None]] = deque()

    async def connect(self, req: aiohttp.ClientRequest, *arguments: Any, **options: Any) -> Connection:
        wait = asyncio.timeout(None)
        try:
            async with wait:
                self._waits.add(wait)
                if self._queue and self._is_limited(req):
                    await self._wait_in_queue(len(self._queue))
                while self._is_limited(req) and not self.has_idle_connection(req):
                    await self._wait_in_queue(0)
                connection = await super().connect(req, *arguments, **options)
        except TimeoutError as error:
            raise aiohttp.ConnectionTimeoutError("no connection to the leader was made in time") from error
        finally:
            self._waits.discard(wait)
        connection.add_callback(self._wake_next)
        return connection

    async def dial(
        self, request: aiohttp.ClientRequest, timeout: aiohttp.ClientTimeout, open_connection: OpenConnection
    ) -> ClientProtocol:
        self._dials[_caller_of(request)] += 1
        try:
            return await super().dial(request, timeout, open_connection)
        except TimeoutError:
            if not self._paths.is_busy:  # the leader is unreachable, for the queued requests too
                self.end_waits()
            raise
        finally:
            self._dials -= Counter([_caller_of(request)])
            self._wake_next()

    def _is_limited(self, request: aiohttp.ClientRequest) -> bool:
        return self._dials[_caller_of(request)] >= _DIALS_MAX

    async def _wait_in_queue(self, position: int) -> None:
        """Wait until a connection is released, or an attempt to connect ends."""
        woken = asyncio.get_running_loop().create_future()
        self._queue.insert(position, woken)
        try:
            await woken
        except asyncio.CancelledError:
            if not woken.cancelled():
                self._wake_next()
            raise

    def _wake_next(self) -> None:
        while self._queue:
            if not (woken := self._queue.popleft()).done():
                return woken.set_result(None)
        return None

    def end_waits(self) -> None:
        for wait in self._waits:
            if not wait.expired():
                wait.reschedule(0)


def _caller_of(request: aiohttp.ClientRequest) -> str:
    return request.headers.get(wire.HEADER_FORWARDED_SUBJECT, "")


class Forwarder:
    """Forwards write requests to the leader. Create it in a running event loop, and `close` it."""

    def __init__(self, context: Context, tls: ssl.SSLContext | None) -> None:
        self._context = context
        self._tls = tls
        self._session: aiohttp.ClientSession | None = None
        self._slots = FairSlots(context.limits.forward_connections_max)
        self._waits: dict[asyncio.Timeout, tuple[str, float | None]] = {}
        context.leadership.on_change(self._shorten_waits)

    async def forward(self, request: web.Request, not_leader: errors.NotLeader) -> web.Response:
        """Forward a request to the leader and return its response.

        With TLS, callers other than gateways and clients get a redirect instead. If forwarding fails, this raises
        NotLeader or NoQuorum when the write was surely not applied, and otherwise OutcomeUnknown.
        """
        if self._context.config.observer:
            raise _refused_by_observer(not_leader, self._context.addresses.api().get(not_leader.leader or ""))
        if self._context.config.api_tls and self._context.caller(request).subject.role not in rights.FORWARDED:
            return self._redirect(request, not_leader)
        if request.path.endswith(_GATHERED) and cloud_size.slack_s(self._context.leases.zone_count()):
            await asyncio.sleep(_GATHER_S - time.time() % _GATHER_S)
        try:
            return await self._forward(request, not_leader)
        except errors.NotLeader as moved:
            # The former leader may know its successor before this peer does.
            if moved.leader in (None, not_leader.leader):
                raise
            return await self._forward(request, moved)

    def reaches(self, leader: str | None) -> bool:
        """Return whether this peer can forward writes to `leader`."""
        return leader in self._context.addresses.api() and not self._context.config.observer

    def _url(self, request: web.Request, not_leader: errors.NotLeader) -> str:
        """Return the URL of this request at the leader. Raises `not_leader` if the request can't go there."""
        leader = not_leader.leader or ""
        url = self._context.addresses.api().get(leader)
        if url is None or leader == self._context.peer_name or wire.HEADER_HOP in request.headers:
            raise not_leader
        return url.rstrip("/") + request.raw_path

    def _redirect(self, request: web.Request, not_leader: errors.NotLeader) -> web.Response:
        location = {"Location": self._url(request, not_leader)}
        return self._context.respond(request, not_leader.to_wire(), 307, location)

    async def _forward(self, request: web.Request, not_leader: errors.NotLeader) -> web.Response:
        url = self._url(request, not_leader)
        body = await self._context.read_body(request)
        caller = self._context.caller(request).subject.key
        version = self._context.leadership.version
        await self._context.waiting.take_slot(self._slots, caller, request)
        try:
            if self._context.leadership.version != version:
                raise not_leader
            return await self._exchange(request, not_leader, url, body)
        finally:
            self._slots.release(caller)

    async def _exchange(
        self, request: web.Request, not_leader: errors.NotLeader, url: str, body: bytes
    ) -> web.Response:
        leader = not_leader.leader or ""
        wait_s = max(0.0, self._context.waiting.left_s(request))
        note(request, forwarded_to=leader)
        try:
            async with asyncio.timeout(wait_s + self._context.limits.forward_grace_s) as timeout:
                self._waits[timeout] = leader, timeout.when()
                try:
                    return await self._send(request, url, body, wait_s)
                finally:
                    del self._waits[timeout]
        except (aiohttp.ClientConnectorError, aiohttp.ConnectionTimeoutError) as error:
            why = f"this peer can't reach the leader {not_leader.leader}: {cause_of(error)}"
            raise errors.NotLeader(not_leader.leader, why) from None
        except (aiohttp.ClientError, TimeoutError) as error:
            has_key = wire.HEADER_KEY in request.headers
            advice = "repeat the request with the same idempotency key" if has_key else "it may have been applied"
            raise errors.OutcomeUnknown(
                f"no response from the leader {not_leader.leader}: {cause_of(error)}; {advice}"
            ) from None

    async def _send(self, request: web.Request, url: str, body: bytes, wait_s: float) -> web.Response:
        headers = {name: request.headers[name] for name in _REQUEST_HEADERS if name in request.headers}
        headers["Connection"] = NOTICES_TOKEN
        headers[wire.HEADER_HOP] = "1"
        headers[wire.HEADER_REQUEST_ID] = request_id(request)
        headers[wire.HEADER_DEADLINE_MS] = wire.milliseconds(min(wait_s, self._context.deadline_s(request)))
        headers[wire.HEADER_WAIT_MS] = wire.milliseconds(wait_s)
        if self._context.config.api_tls:
            caller = self._context.caller(request)
            headers[wire.HEADER_FORWARDED_SUBJECT] = format_subject(caller.subject)
            headers[wire.HEADER_FORWARDED_ISSUED] = str(caller.issued_us)
        began = time.monotonic()
        async with self._client().request(request.method, url, data=body, headers=headers) as response:
            response_headers = {name: response.headers[name] for name in _RESPONSE_HEADERS if name in response.headers}
            data = await response.read()
            self._context.forwarded_at = time.monotonic()
            path = self._context.notices.to_leader[response.url.raw_host, response.url.port]
            path.record_response(self._context.forwarded_at - began)
            if response.status >= 400 and (refused := _refusal(data, response.content_type, response.status)):
                if isinstance(refused, errors.NotLeader | errors.NoQuorum):  # it has not applied the request
                    note(request, forwarded_to=None)
                    raise refused
                note(request, code=refused.code, reason=refused.message)
            # Clients read this header as the name of the peer at the URL that they used.
            response_headers[wire.HEADER_PEER] = self._context.peer_name
            if response.headers.get(wire.HEADER_PEER) == response.headers.get(wire.HEADER_LEADER):
                response_headers[wire.HEADER_LEADER_URL] = url.removesuffix(request.raw_path)
            return web.Response(body=data, status=response.status, headers=response_headers)

    def _shorten_waits(self) -> None:
        """Adjust the timeouts of forwarded requests after a change of leader.

        A former leader responds soon or never, so its requests get a short timeout; the full timeout is restored if it
        leads again. Requests that still wait for a connection are aborted, so that they are retried.
        """
        if self._session is not None and isinstance(self._session.connector, _Connector):
            self._session.connector.end_waits()
        soon = asyncio.get_running_loop().time() + self._context.limits.forward_grace_s
        leader = self._context.leadership.leader
        for timeout, (recipient, deadline) in self._waits.items():
            if deadline is not None and not timeout.expired():
                timeout.reschedule(deadline if recipient == leader else min(soon, deadline))

    def _client(self) -> aiohttp.ClientSession:
        if self._session is None:
            # Allow extra time: a leader whose Raft links stay up is only busy.
            connect_s = self._context.limits.forward_connect_s + self._context.config.timing.transfer_max_s
            limit = self._context.limits.forward_connections_max
            connector = _Connector(self._context.notices.to_leader, self._tls, limit=limit, keepalive_timeout=60)
            self._session = aiohttp.ClientSession(
                connector=connector,
                cookie_jar=aiohttp.DummyCookieJar(),
                middlewares=(send_once,),
                auto_decompress=False,
                timeout=aiohttp.ClientTimeout(sock_connect=connect_s),
            )
        return self._session

    async def close(self) -> None:
        """Close all connections. Running requests end with OutcomeUnknown."""
        if self._session is not None:
            await self._session.close()


def _refusal(data: bytes, content_type: str, status: int) -> errors.RegistryError | None:
    """Return the registry error encoded in a response body, or None if there is none."""
    try:
        return errors.from_fields(wire.decode(data, content_type)["error"], status)
    except (errors.BadRequest, KeyError, TypeError):
        return None
