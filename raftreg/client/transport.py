"""Sends one HTTP request to one endpoint, and learns the leader and the voters from its response.

The timeouts here are those of a fast link. `raftreg.wan` extends them with the round trip, and while data move.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import re
import ssl as tls
import time
from collections import defaultdict
from collections.abc import Callable, Mapping, MutableMapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from types import TracebackType
from typing import Any, Self

import aiohttp

from raftreg import errors
from raftreg.client.bodies import Traffic, read_body
from raftreg.client.endpoints import MEASURED_S, Endpoint, Endpoints, full_urls
from raftreg.client.heartbeat_socket import HeartbeatSocket
from raftreg.client.known_cluster import KnownCluster
from raftreg.client.known_endpoints import KnownEndpoints
from raftreg.protocol import wire
from raftreg.protocol.http_once import send_once
from raftreg.service.causes import cause_of
from raftreg.wan import compression
from raftreg.wan.connector import Connector, RequestTimeout, address_of
from raftreg.wan.paths import NOTICES_TOKEN, Paths
from raftreg.wan.resolver import shared_resolver

Document = dict[str, Any]

CONNECT_S = 0.4
"""The timeout for opening a connection, which takes two round trips. It is short, to leave time to try other peers."""
FAR_CONNECT_S = 1.5
"""Connection timeout for an endpoint at which `CONNECT_S` has proved too short."""
ATTEMPT_S = 0.8
"""Idle timeout of the first attempt of a request that is safe to repeat. Each indefinite failure doubles it."""
CONNECTIONS_MAX = 512
KEEPALIVE_S = 3 * MEASURED_S
"""How long an idle connection is kept open. The periodic health checks and reads of revocations can then reuse it."""
# Connection timeout of a request without retries on an unmeasured path: one lost packet and a round trip of 1.5 s.
_SINGLE_CONNECT_S = 3.0
# Ends an attempt that makes progress for ever. It suffices for a mebibyte at the lowest throughput that peers accept.
_ATTEMPT_MAX_S = 1200.0
# The part of a call's remaining time that a busy peer may use. Its refusal must arrive before the client gives up the
# connection.
_WAIT_PART = 0.9
# How long a client stays at a busy follower, at least. By then, thousands of new clients have connected.
_STAY_MIN_S = 30.0
# Routes that a starting gateway uses. In a large cloud they are requested one at a time, over one connection.
_STARTUP_ROUTES = ("/healthcheck", "/revocations", "/directory", "/heartbeat", "/sessions", "/blocks")


@dataclass(slots=True)
class Attempt:
    """An encoded request, with the outcome of the latest attempt to send it.

    `sent` means that the request may have been applied; `silent` means that no response arrived.
    """

    method: str
    path: str
    params: Sequence[tuple[str, str]] | None
    data: bytes | None
    headers: dict[str, str]
    # Filled with the response headers.
    answered: dict[str, str] = field(default_factory=dict)
    # The same request as a message for the WebSocket of heartbeats.
    message: bytes | None = None
    # Whether the request has no retry or failover. It then gets a longer connection timeout.
    is_single: bool = False
    # Whether the client learns the leader and the voters from the response.
    learns: bool = True
    sent: bool = False
    silent: bool = False
    # Whether any attempt that has failed may have been applied.
    ever_sent: bool = False
    # Returns `data` anew for each attempt.
    encode: Callable[[], bytes] | None = None
    # Monotonic time at which the attempt ends even if it makes progress. With None, `Transport.once` decides.
    deadline: float | None = None
    # Whether the leader holds the request until earlier operations of its session have arrived.
    is_ahead: bool = False
    # Monotonic time until which the caller waits for a peer that reports being busy.
    waits_until: float | None = None
    # The seconds in the header Retry-After of the latest refusal.
    retry_after_s: float = errors.RETRY_AFTER_S

    def renew_wait(self, headers: MutableMapping[str, str]) -> None:
        """Tell the peer how long the caller still waits, after the wait for a connection has used up a part of that."""
        if self.deadline is not None and wire.HEADER_WAIT_MS in headers:
            headers[wire.HEADER_WAIT_MS] = wire.milliseconds(_WAIT_PART * (self.deadline - time.monotonic()))


class Transport:
    """The client's connections and its knowledge of the endpoints. `Requests` describes the options."""

    def __init__(
        self,
        endpoints: Sequence[str] | Mapping[str, str],
        *,
        ssl: tls.SSLContext | None,
        connect_s: float,
        connections_max: int,
        headers: Mapping[str, str] | None,
        learnt: Path | None,
        also: Sequence[str],
        spares_leader: bool,
        cluster_id: str | None,
        any_cluster: bool,
        adaptive: bool,
    ) -> None:
        self._is_adaptive = adaptive
        self._stays_until: float | None = None
        self.paths = Paths()
        self.traffic = Traffic()
        self.cluster = KnownCluster(cluster_id)
        self._any_cluster = any_cluster
        endpoints = full_urls(endpoints)
        self.endpoints = Endpoints(endpoints, also, spares_leader=spares_leader)
        configured = endpoints.values() if isinstance(endpoints, Mapping) else endpoints
        self._configured = [url.rstrip("/") for url in configured]
        self._known = KnownEndpoints(self._configured, learnt)
        self.endpoints.learn(self._known.learnt)
        self._ssl = ssl
        self._connect_s = connect_s
        self._connections_max = connections_max
        self.headers = {"Accept": wire.MSGPACK, **(headers or {})}
        self._session: aiohttp.ClientSession | None = None
        self._loop: asyncio.AbstractEventLoop | None = None
        self._heartbeats = HeartbeatSocket()
        self._startup_locks: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)

    @property
    def moved(self) -> frozenset[str]:
        """The names of voters that were added or moved at runtime. Their reported URLs override the configuration."""
        return frozenset(voter.split("=", 1)[0] for voter in self._known.learnt if re.match("[^~]*=", voter))

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()

    async def close(self) -> None:
        """Close all connections. Running calls raise Unreachable or OutcomeUnknown."""
        await self._heartbeats.close()
        if self._session is not None:
            await self._session.close()

    async def once(self, attempt: Attempt, endpoint: Endpoint, timeout_s: float) -> Document:
        """Send a request to one endpoint without retries, and return the decoded body.

        `timeout_s` is the idle timeout. It also limits the total duration, unless the client is adaptive or the attempt
        has a `deadline`.
        """
        began = time.monotonic()
        if attempt.deadline is not None:
            total_s = attempt.deadline - began
        else:
            total_s = max(timeout_s, _ATTEMPT_MAX_S) if self._is_adaptive else timeout_s
        path = self.paths[address_of(endpoint.url)]
        timeout = RequestTimeout(
            path,
            timeout_s,
            total_s=total_s,
            shares_progress=attempt.path.endswith("/operations"),
            on_connected=attempt.renew_wait,
        )
        wait_s = total_s if attempt.is_ahead else min(total_s, timeout.limit_s())
        headers = {**attempt.headers, wire.HEADER_DEADLINE_MS: wire.milliseconds(wait_s)}
        if attempt.waits_until is not None:
            busy_wait_s = wait_s if attempt.is_ahead else _WAIT_PART * (attempt.waits_until - began)
            headers[wire.HEADER_WAIT_MS] = wire.milliseconds(busy_wait_s)
        try:
            async with timeout, self._startup_lock(attempt, endpoint):
                answer = await self._exchange(attempt, endpoint, headers, timeout)
        except (aiohttp.ClientConnectorError, aiohttp.ConnectionTimeoutError) as error:
            attempt.silent = True
            endpoint.may_be_far |= isinstance(error, aiohttp.ConnectionTimeoutError)
            raise _unreachable(endpoint, error) from None
        except (aiohttp.ClientError, ConnectionError, TimeoutError) as error:
            attempt.silent = True
            if not timeout.has_connected and attempt.message is None:
                raise _unreachable(endpoint, error) from None
            attempt.sent = True
            raise _no_response_error(attempt, endpoint, error) from None
        except asyncio.CancelledError:
            # A caller whose own timeout is shorter would otherwise be sent to a silent peer again and again.
            if time.monotonic() - began >= max(ATTEMPT_S, path.stall_s):
                self.endpoints.avoid(endpoint)
            raise
        if attempt.path.endswith(("/heartbeat", "/healthcheck")):
            timeout.path.record_round_trip(timeout.elapsed_s)
        else:
            timeout.path.record_at_most(timeout.elapsed_s)
        timeout.path.record_response(timeout.elapsed_s)
        if 2 * (time.monotonic() - began) < self._connect_s:
            endpoint.may_be_far = False
        return answer

    def _startup_lock(self, attempt: Attempt, endpoint: Endpoint) -> contextlib.AbstractAsyncContextManager[None]:
        """Return the lock that serializes a gateway's startup requests to an endpoint, or a no-op context.

        The lock is used only with hundreds of zones, so that these requests share one connection.
        """
        if (
            self.endpoints.slack_s
            and attempt.message is None
            and (attempt.method == "PUT" or attempt.path.endswith(_STARTUP_ROUTES))
        ):
            return self._startup_locks[endpoint.url]
        return contextlib.nullcontext()

    def _connect_timeout(self, endpoint: Endpoint, *, is_single: bool = False) -> aiohttp.ClientTimeout:
        connect_s = self._connect_s
        if is_single:
            connect_s = max(connect_s, _SINGLE_CONNECT_S)
        elif endpoint.may_be_far:
            connect_s = max(connect_s, FAR_CONNECT_S)
        return aiohttp.ClientTimeout(total=None, sock_connect=connect_s + 2 * self.endpoints.slack_s)

    async def _exchange(
        self, attempt: Attempt, endpoint: Endpoint, headers: dict[str, str], timeout: RequestTimeout
    ) -> Document:
        url = endpoint.url + attempt.path
        socket_response = None if attempt.message is None else await self._heartbeats.ask(url, attempt.message)
        if socket_response is not None:
            self._record_response(endpoint, socket_response.headers)
            attempt.answered.update(socket_response.headers)
            return socket_response.lease
        # A request to one particular peer, such as for its status, is not restricted to the client's cluster.
        is_checked = not (self._any_cluster or attempt.is_single)
        if is_checked:
            headers |= self.cluster.headers
        async with await self._send(attempt, endpoint, headers) as response:
            if is_checked and (self.cluster.cluster_id or response.status < 400):
                attempt.sent = response.status < 400 or response.status in (500, 504)
                self.cluster.check_response(response.headers)
            first_response = response.history[0] if response.history else response
            endpoint.name = first_response.headers.get(wire.HEADER_PEER, endpoint.name)
            if response.history and attempt.learns:  # an operator's write was redirected to the leader
                self.endpoints.named(str(response.url.origin()), response.headers.get(wire.HEADER_PEER))
            if attempt.learns:
                is_busy = not response.history and bool(timeout.path.busy_silence_s)
                stays = self._stays(is_busy and endpoint.name != response.headers.get(wire.HEADER_LEADER))
                self._record_response(endpoint, response.headers, stays=stays)
            data = await read_body(response, timeout, self.traffic)
            if response.status < 400:
                document = _decode_success(data, response, attempt)
                leads = endpoint.name == response.headers.get(wire.HEADER_LEADER)
                if attempt.message is not None and (leads or "relay" in document):
                    self._heartbeats.open(self.http(), url, self.headers)
                attempt.answered.update(response.headers)
                return document
            error = error_of(response, data)
            attempt.sent = not error.definite
            retry_after = response.headers.get("Retry-After", "")
            if retry_after.isascii() and retry_after.isdecimal():
                attempt.retry_after_s = int(retry_after[:9])
            if isinstance(error, errors.BadRequest) and error.message.startswith(wire.BODY_TIMEOUT):
                raise errors.Unreachable(f"the link to {endpoint.url} is too slow: {error.message}")
            raise error

    async def _send(self, attempt: Attempt, endpoint: Endpoint, headers: dict[str, str]) -> aiohttp.ClientResponse:
        """Send the request. A large body is compressed if the peer has announced that it accepts this."""
        data = attempt.data
        own_headers = {"Connection": NOTICES_TOKEN, **headers, wire.HEADER_COMPRESSION: compression.ENCODING}
        if data is not None and len(data) >= compression.WORTHWHILE_BYTES and endpoint.accepts_compressed:
            data = compression.compress(data)
            own_headers["Content-Encoding"] = compression.ENCODING
        response = await self.http().request(
            attempt.method,
            endpoint.url + attempt.path,
            params=attempt.params,
            data=data,
            headers=own_headers,
            timeout=self._connect_timeout(endpoint, is_single=attempt.is_single),
        )
        self.traffic.sent_bytes += len(data or b"")
        endpoint.accepts_compressed = wire.HEADER_COMPRESSION in response.headers
        return response

    def _stays(self, at_busy_follower: bool) -> bool:
        """Return whether the client stays at the peer that has just responded, instead of connecting to the leader.

        A busy follower has a busy leader, which a wave of handshakes would burden further. But forwarding doubles the
        cost of each write, so the clients move one by one if the load lasts.
        """
        if not at_busy_follower:
            self._stays_until = None
            return False
        if self._stays_until is None:
            self._stays_until = time.monotonic() + _STAY_MIN_S * random.uniform(1, 3)
        return time.monotonic() < self._stays_until

    def _record_response(self, endpoint: Endpoint, headers: Mapping[str, str], *, stays: bool = False) -> None:
        """Mark the endpoint as healthy, and update the leader and the voters' URLs from the response headers.

        With `stays`, requests that go to this endpoint don't move to a leader that has not responded to this client.
        """
        self.endpoints.answered(endpoint)
        self.learn_voters(headers)
        if wire.HEADER_LEADER_URL in headers:  # it saves a connection to each peer, to find the leader among them
            self.endpoints.named(headers[wire.HEADER_LEADER_URL], headers.get(wire.HEADER_LEADER))
        stays &= endpoint is self.endpoints.preferred
        self.endpoints.prefer(headers.get(wire.HEADER_LEADER), if_answers=stays)

    def learn_voters(self, headers: Mapping[str, str]) -> None:
        """Update the voters' URLs from a response's headers."""
        # A peer without a leader may be outdated, or have been removed itself.
        if wire.HEADER_LEADER in headers and self._known.learn(headers.get(wire.HEADER_ENDPOINTS, "")):
            self.endpoints.learn(self._known.learnt)

    def http(self) -> aiohttp.ClientSession:
        """Return the HTTP session, which is created on first use. Raises RuntimeError in a second event loop."""
        if self._session is None:
            self._loop = asyncio.get_running_loop()
            has_tls = all(url.startswith("https:") for url in self._configured)
            self._session = aiohttp.ClientSession(
                connector=Connector(
                    self.paths, self._ssl, one_service=True, limit=self._connections_max, keepalive_timeout=KEEPALIVE_S
                ),
                cookie_jar=aiohttp.DummyCookieJar(),
                middlewares=(_only_tls, send_once) if has_tls else (send_once,),
                auto_decompress=False,
                timeout=aiohttp.ClientTimeout(total=None),
            )
        elif self._loop is not asyncio.get_running_loop():
            raise RuntimeError("a Client works in one event loop: create one in each asyncio.run(), or use SyncClient")
        return self._session


async def _only_tls(request: aiohttp.ClientRequest, handler: aiohttp.ClientHandlerType) -> aiohttp.ClientResponse:
    """Refuse to send a request without TLS (an aiohttp middleware).

    Otherwise a compromised peer could use a voter's URL or a redirect to lead the client to an unauthenticated server.
    """
    if not request.is_ssl():
        raise aiohttp.ClientConnectorError(request.connection_key, OSError("a peer referred to an address without TLS"))
    return await handler(request)


def _decode_success(data: bytes, response: aiohttp.ClientResponse, attempt: Attempt) -> Document:
    """Decode the body of a successful response. If that fails, raise InternalError: the outcome is unknown."""
    try:
        document: Document = wire.decode_answer(data, response.headers.get("Content-Type", ""))
    except errors.BadRequest as error:
        attempt.sent = True
        raise errors.InternalError(f"{response.url.origin()} sent a response that can't be decoded: {error}") from None
    return document


def error_of(answer: aiohttp.ClientResponse, data: bytes) -> errors.RegistryError:
    """Return the error encoded in a response, or InternalError if the body is not a registry error."""
    try:
        document = wire.decode(data, answer.headers.get("Content-Type", ""))
        return errors.from_fields(document["error"], answer.status)
    except (errors.BadRequest, KeyError, TypeError):
        return errors.InternalError(f"{answer.url.origin()} responded with HTTP {answer.status}, but no registry error")


def _unreachable(endpoint: Endpoint, error: Exception) -> errors.Unreachable:
    """Return the error for a request that got no connection."""
    host, _ = address_of(endpoint.url)
    return errors.Unreachable(f"{endpoint.url} cannot be reached: {shared_resolver().explain(host, error)}")


def _no_response_error(attempt: Attempt, endpoint: Endpoint, error: Exception) -> errors.RegistryError:
    """Return the error for a request that got no response: Unreachable for a GET, otherwise OutcomeUnknown."""
    why = f"{endpoint.url} did not respond: {cause_of(error)}"
    if attempt.method == "GET":
        return errors.Unreachable(why)
    key = attempt.headers.get(wire.HEADER_KEY)
    advice = "repeat it with the same idempotency key" if key else "it may have been applied"
    return errors.OutcomeUnknown(f"{why}; {advice}", **({"key": key} if key else {}))
