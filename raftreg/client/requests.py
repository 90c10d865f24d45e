"""Sends the client's HTTP requests, with the choice of an endpoint, retries and deadlines.

Reads, requests with an idempotency key and requests declared `safe` may be repeated, and so may a request that was
surely not applied. A PUT is not safe by itself: its repetition could undo what another client wrote in between. Other
requests are sent once. If their outcome is unknown, they raise an indefinite error, such as OutcomeUnknown.

The timeouts here are those of a fast link. `raftreg.wan` extends them with the round trip, and while data move.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import random
import re
import secrets
import ssl as tls
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from types import TracebackType
from typing import Any, Self
from urllib.parse import quote

import aiohttp

from raftreg import errors
from raftreg.client.bodies import Traffic, read_body
from raftreg.client.endpoints import MEASURED_S, Endpoint, Endpoints, full_urls
from raftreg.client.heartbeat_socket import HeartbeatSocket
from raftreg.client.known_cluster import KnownCluster
from raftreg.client.known_endpoints import KnownEndpoints
from raftreg.protocol import wire
from raftreg.protocol.http_once import send_once
from raftreg.service.backoff import Backoff
from raftreg.service.causes import cause_of
from raftreg.wan import compression
from raftreg.wan.connector import Connector, RequestTimeout, address_of
from raftreg.wan.paths import STALL_MAX_S, STALLS_PER_DEADLINE, Paths
from raftreg.wan.resolver import shared_resolver

Document = dict[str, Any]

CONNECT_S = 0.4
"""The timeout for opening a connection, which takes two round trips. It is short, to leave time to try other peers."""
FAR_CONNECT_S = 1.5
"""Connection timeout for an endpoint at which `CONNECT_S` has proved too short."""
ATTEMPT_S = 0.8
"""Idle timeout of the first attempt of a request that is safe to repeat. Each indefinite failure doubles it."""
ATTEMPT_MIN_S = 0.05
"""The minimum time that must remain before the deadline for another attempt to start."""
RETRY_MIN_S, RETRY_MAX_S = 0.02, 0.25
"""Bounds of the exponential backoff after all endpoints were tried, for example during an election."""
CONNECTIONS_MAX = 512
KEEPALIVE_S = 3 * MEASURED_S
"""How long an idle connection is kept open. The periodic health checks and reads of revocations can then reuse it."""
# Connection timeout of a request without retries on an unmeasured path: one lost packet and a round trip of 1.5 s.
_SINGLE_CONNECT_S = 3.0
# Ends an attempt that makes progress for ever. It suffices for a mebibyte at the lowest throughput that peers accept.
_ATTEMPT_MAX_S = 1200.0
_READS = frozenset({"GET", "HEAD"})
# Errors after which the request was surely not applied, and can succeed once there is a leader.
_NO_LEADER_ERRORS = (errors.NotLeader, errors.NoQuorum)
# The first measurement may include the round trips for a new connection.
_MEASUREMENTS = 2
# Routes that a gateway uses for each image. In a large cloud a follower forwards them, except for large batches.
_FORWARDED = ("/operations", "/deletions", "/by-data")
_FORWARDED_BYTES_MAX = 8192
# Routes that a starting gateway uses. In a large cloud they are requested one at a time, over one connection.
_STARTUP_ROUTES = ("/healthcheck", "/revocations", "/directory", "/heartbeat", "/sessions", "/blocks")

_PROCESS = secrets.token_hex(8)
_KEYS = itertools.count()


def new_key() -> str:
    """Return a new idempotency key: time, process, counter, and a random part in case the process was forked.

    Because of the time, the registry refuses a retry that comes after the result was deleted. The keys of a process
    increase, so the registry stores them next to each other, which saves disk writes.
    """
    return f"{int(time.time())}-{_PROCESS}-{next(_KEYS):08x}-{secrets.token_hex(4)}"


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
    sent: bool = False
    silent: bool = False
    # Monotonic time at which the attempt ends even if it makes progress. With None, `Requests.once` decides.
    deadline: float | None = None
    # Whether the leader holds the request until earlier operations of its session have arrived.
    is_ahead: bool = False


class Requests:
    """Sends requests to any endpoint of one registry. `raftreg.client.client.Client` adds methods for most routes.

    `deadline_s` is the default deadline of a request, including retries; a call that reads pages makes several
    requests. With `adaptive`, deadlines grow with the link's round trip, and don't interrupt a transfer that makes
    progress. `attempt_s` is how long the first attempt may be idle, and `connect_s` the timeout of a connection; both
    always grow with the round trip.

    `ssl` is the context for HTTPS. Without it, a server needs a certificate from an authority of the system.

    `headers` are sent with every request. `learnt` is a file that stores the endpoints that the registry reports.
    `also` are further URLs at which its voters may be. With `spares_leader`, requests that any peer can serve go to
    followers and observers.

    The client raises WrongCluster for another cluster than `cluster_id`, by default the first that responds, and for an
    earlier epoch than it has seen. Calls that query all peers, such as `peer_status`, are exempt. `any_cluster` turns
    the check off, for callers with a check of their own.
    """

    def __init__(
        self,
        endpoints: Sequence[str] | Mapping[str, str],
        *,
        ssl: tls.SSLContext | None = None,
        deadline_s: float = 10.0,
        attempt_s: float = ATTEMPT_S,
        connect_s: float = CONNECT_S,
        connections_max: int = CONNECTIONS_MAX,
        headers: Mapping[str, str] | None = None,
        learnt: Path | None = None,
        also: Sequence[str] = (),
        spares_leader: bool = False,
        cluster_id: str | None = None,
        any_cluster: bool = False,
        adaptive: bool = False,
    ) -> None:
        self._is_adaptive = adaptive
        self.paths = Paths()
        self.traffic = Traffic()
        self.cluster = KnownCluster(cluster_id)
        self._any_cluster = any_cluster
        endpoints = full_urls(endpoints)
        self.endpoints = Endpoints(endpoints, also, spares_leader=spares_leader)
        # Whether a request for the leader got no response, and none has succeeded since.
        self.misses_voters = False
        self.follower: Endpoint | None = None  # the follower that relayed the last heartbeat
        configured = endpoints.values() if isinstance(endpoints, Mapping) else endpoints
        self._configured = [url.rstrip("/") for url in configured]
        self._known = KnownEndpoints(self._configured, learnt)
        self.endpoints.learn(self._known.learnt)
        self._ssl = ssl
        self._deadline_s = deadline_s
        self._attempt_s = attempt_s
        self._connect_s = connect_s
        self._connections_max = connections_max
        self.headers = {"Accept": wire.MSGPACK, **(headers or {})}
        self._measuring: asyncio.Task[None] | None = None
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
        if self._measuring is not None:
            self._measuring.cancel()
        await self._heartbeats.close()
        if self._session is not None:
            await self._session.close()

    async def request(
        self,
        method: str,
        path: str,
        *,
        params: Mapping[str, Any] | None = None,
        body: Any = None,
        key: str | None = None,
        deadline_s: float | None = None,
        safe: bool | None = None,
        headers: Mapping[str, str] | None = None,
        near: bool | None = None,
        answered: dict[str, str] | None = None,
        message: bytes | None = None,
        work_s: float = 0.0,
        is_ahead: bool = False,
    ) -> Document:
        """Send a request and return the decoded body. `path` is relative to the API's prefix, or starts with it.

        `safe` allows a retry when the outcome is unknown; the default is true for reads and requests with a `key`. A
        PUT or DELETE without a key gets one, unless it is declared `safe`. `near` sends the request to the nearest
        endpoint instead of the leader; the default is true for reads that are not linearizable.

        `answered` is filled with the response headers. `message` is a heartbeat encoded for the WebSocket. `work_s` is
        added to the timeout of the first attempt, for a response that takes long to compute. `is_ahead` marks
        operations of a session that wait for earlier operations. Raises errors of `raftreg.errors`.
        """
        if method in ("PUT", "DELETE") and key is None and not safe:
            key = new_key()
        attempt = Attempt(
            method,
            path if path.startswith(("/registry/", "/healthcheck")) else f"{wire.PREFIX}/{path.lstrip('/')}",
            query_of(params),
            None if body is None else wire.pack(body),
            {**self.headers, **(headers or {})},
            {} if answered is None else answered,
            message,
            is_ahead=is_ahead,
        )
        if body is not None:
            attempt.headers["Content-Type"] = wire.MSGPACK
        if key is not None:
            attempt.headers[wire.HEADER_KEY] = key
        repeatable = (method in _READS or key is not None) if safe is None else safe
        if near is None:
            near = method == "GET" and (params or {}).get("consistency", "linearizable") != "linearizable"
        if deadline_s is None:
            deadline_s = self._deadline_s + 2 * self.endpoints.slack_s
        answer = await self._send_with_retries(attempt, repeatable, near, deadline_s, work_s)
        self.misses_voters &= near
        return answer

    async def _pages(self, path: str, **params: Any) -> AsyncIterator[Document]:
        """Yield all pages of a listing, passing each page's `next` as the `after` parameter of the following
        request.
        """
        while True:
            page = await self.request("GET", path, params=params)
            yield page
            if page["next"] is None:
                return
            params["after"] = page["next"]

    async def _all(self, name: str, **params: Any) -> dict[str, Any]:
        """Fetch all pages of the listing `name`, and merge their rows into one dictionary."""
        return {key: row async for page in self._pages(name, **params) for key, row in page[name].items()}

    async def _send_with_retries(
        self, attempt: Attempt, repeatable: bool, near: bool, deadline_s: float, work_s: float
    ) -> Document:
        """Send a request, with retries until it succeeds, is refused, must not be repeated, or the deadline is near."""
        began = time.monotonic()
        deadline = began + deadline_s
        attempt.deadline = None if self._is_adaptive else deadline
        idle_timeout_s = work_s + self._attempt_s + 2 * self.endpoints.slack_s
        ever_sent = False
        backoff = Backoff(RETRY_MIN_S, RETRY_MAX_S * (1 + self.endpoints.slack_s), jitter=True)
        asked = set[str]()
        foreign_urls = set[str]()
        last_error: errors.RegistryError | None = None
        forwarder = self._forwarder(attempt) if repeatable else None
        while True:
            left_s = deadline - time.monotonic()
            endpoint = forwarder or (self.nearest(asked) if near else self._leading(asked))
            asked.add(endpoint.url)
            attempt.sent = attempt.silent = False
            try:
                return await self.once(attempt, endpoint, min(left_s, idle_timeout_s) if repeatable else left_s)
            except errors.Indefinite as error:
                ever_sent = ever_sent or attempt.sent
                self.misses_voters |= attempt.silent and not near
                # An earlier error is more informative than an attempt that the deadline interrupted.
                if last_error is None or not attempt.silent or (left_s >= idle_timeout_s and not foreign_urls):
                    last_error = _more_informative(last_error, error)
                if attempt.silent or near:
                    self.endpoints.avoid(endpoint)
                if attempt.sent and not repeatable:
                    raise
                idle_timeout_s *= 2
            except (errors.Unavailable, errors.TooManyRequests, errors.StorageFull) as error:
                last_error = error
                if not self._fail_over(endpoint, error, near):
                    raise self._final_error(last_error, attempt, ever_sent) from None
            except errors.WrongCluster as error:
                last_error = error
                ever_sent = ever_sent or attempt.sent
                error.definite = attempt.method == "GET" or not ever_sent
                foreign_urls.add(endpoint.url)
                self.endpoints.avoid(endpoint)
                if (attempt.sent and not repeatable) or all(known.url in foreign_urls for known in self.endpoints):
                    raise
            except errors.Forbidden as error:
                # A follower of release 32406e3 forwards an operator's request, which newer leaders accept only
                # directly.
                is_last = asked.issuperset(candidate.url for candidate in self.endpoints.voters())
                if forwarder is None and (is_last or not error.message.endswith("send them to the leader itself")):
                    raise
                last_error = error
            forwarder = None
            if self._is_adaptive:
                # A heartbeat's purpose is to notice a stall, and the next heartbeat is its retry.
                stalls = 1 if attempt.message is not None else STALLS_PER_DEADLINE
                deadline = max(deadline, began + stalls * self.paths[address_of(endpoint.url)].stall_s)
            delay = 0.0 if near else random.uniform(0, RETRY_MIN_S)
            candidates = self.endpoints.readers() if near else self.endpoints.voters()
            if asked.issuperset(candidate.url for candidate in candidates):
                asked.clear()
                delay = backoff.next_s()
            if time.monotonic() + delay + ATTEMPT_MIN_S >= deadline:
                raise self._final_error(last_error, attempt, ever_sent)
            await asyncio.sleep(delay)
            if self._session is not None and self._session.closed:
                raise self._final_error(errors.Unreachable("the client was closed"), attempt, ever_sent)

    def _forwarder(self, attempt: Attempt) -> Endpoint | None:
        """Return the follower that should forward this small request to the leader, or None to send it directly.

        With hundreds of zones, most write seldom, and a connection would cost the leader more than their write.
        """
        follower = self.follower
        if not self.endpoints.slack_s or follower is None or not follower.answers:
            return None
        is_small = len(attempt.data or b"") <= _FORWARDED_BYTES_MAX
        return follower if is_small and attempt.path.endswith(_FORWARDED) else None

    @staticmethod
    def _final_error(last: errors.RegistryError, attempt: Attempt, ever_sent: bool) -> errors.RegistryError:
        """Return the error to raise when retries end. It is indefinite if an earlier attempt may have been applied."""
        if attempt.method == "GET" or not ever_sent:
            last.definite = True
            return last
        if last.definite:
            return errors.OutcomeUnknown(
                f"an earlier attempt may have been applied; the last one failed: {last.message}",
                key=attempt.headers.get(wire.HEADER_KEY),
            )
        return last

    def _fail_over(self, endpoint: Endpoint, error: errors.RegistryError, near: bool) -> bool:
        """Record an endpoint's definite refusal for the next choice of an endpoint, and return whether to retry.

        A request for the leader is retried only after NotLeader or NoQuorum.
        """
        if near:
            self.endpoints.avoid(endpoint)
        elif isinstance(error, _NO_LEADER_ERRORS):
            self.endpoints.prefer(error.details.get("leader"))
        else:
            return False
        return True

    def _leading(self, asked: Collection[str]) -> Endpoint:
        """Return the endpoint of the presumed leader.

        Peers report only the leader's name. If its URL is unknown, this starts health checks that reveal the names.
        """
        if self.endpoints.seeks_leader:
            self._measure_due()
        return self.endpoints.leading(asked)

    def nearest(self, asked: Collection[str] = ()) -> Endpoint:
        """Return the nearest known endpoint, and start any round-trip measurements that are due."""
        self._measure_due()
        return self.endpoints.nearest(asked)

    def _measure_due(self) -> None:
        due = self.endpoints.due() if self._measuring is None else []
        if due:
            self._measuring = asyncio.create_task(self._measure(due))

    async def _measure(self, due: Sequence[Endpoint]) -> None:
        try:
            await asyncio.gather(*(self._measure_one(endpoint) for endpoint in due))
        finally:
            self._measuring = None

    async def _measure_one(self, endpoint: Endpoint) -> None:
        attempt = Attempt("GET", "/healthcheck", None, None, dict(self.headers))
        took = []
        try:
            for _ in range(_MEASUREMENTS):
                started = time.monotonic()
                attempt.deadline = started + STALL_MAX_S
                answer = await self.once(attempt, endpoint, self._attempt_s + 2 * self.endpoints.slack_s)
                took.append(time.monotonic() - started)
        except errors.RegistryError:
            self.endpoints.avoid(endpoint)
            return
        if answer.get("serves") == "stale":
            self.endpoints.outdated(endpoint)
        else:
            self.endpoints.measured(endpoint, min(took))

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
        timeout = RequestTimeout(path, timeout_s, total_s=total_s, shares_progress=attempt.path.endswith("/operations"))
        wait_s = total_s if attempt.is_ahead else min(total_s, timeout.limit_s())
        headers = {**attempt.headers, wire.HEADER_DEADLINE_MS: str(max(1, int(wait_s * 1000)))}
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
            if response.history:  # an operator's write was redirected to the leader
                self.endpoints.named(str(response.url.origin()), response.headers.get(wire.HEADER_PEER))
            self._record_response(endpoint, response.headers)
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
            if isinstance(error, errors.BadRequest) and error.message.startswith(wire.BODY_TIMEOUT):
                raise errors.Unreachable(f"the link to {endpoint.url} is too slow: {error.message}")
            raise error

    async def _send(self, attempt: Attempt, endpoint: Endpoint, headers: dict[str, str]) -> aiohttp.ClientResponse:
        """Send the request. A large body is compressed if the peer has announced that it accepts this."""
        data = attempt.data
        own_headers = {**headers, wire.HEADER_COMPRESSION: compression.ENCODING}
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
        if response.status == 400 and data is not attempt.data and not endpoint.accepts_compressed:
            response.release()  # the peer was downgraded, or has redirected to a leader of an earlier release
            return await self._send(attempt, endpoint, headers)
        return response

    def _record_response(self, endpoint: Endpoint, headers: Mapping[str, str]) -> None:
        """Mark the endpoint as healthy, and update the leader and the voters' URLs from the response headers."""
        self.endpoints.answered(endpoint)
        # A peer without a leader may be outdated, or have been removed itself.
        if wire.HEADER_LEADER in headers and self._known.learn(headers.get(wire.HEADER_ENDPOINTS, "")):
            self.endpoints.learn(self._known.learnt)
        self.endpoints.prefer(headers.get(wire.HEADER_LEADER))

    def http(self) -> aiohttp.ClientSession:
        """Return the HTTP session, which is created on first use. Raises RuntimeError in a second event loop."""
        if self._session is None:
            self._loop = asyncio.get_running_loop()
            has_tls = all(url.startswith("https:") for url in self._configured)
            self._session = aiohttp.ClientSession(
                connector=Connector(self.paths, self._ssl, limit=self._connections_max, keepalive_timeout=KEEPALIVE_S),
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


def path_of(*parts: int | str) -> str:
    """Join the parts into a percent-encoded URL path. Raises BadRequest for a part that is empty, "." or ".."."""
    for part in parts:
        if part in ("", ".", ".."):
            raise errors.BadRequest(f"{part!r} is not a valid name")
    return "/".join(quote(str(part), safe="") for part in parts)


def query_of(params: Mapping[str, Any] | None) -> list[tuple[str, str]] | None:
    """Return query parameters as strings. None is left out; a list becomes a repeated parameter."""
    if not params:
        return None
    listed = [(name, value if isinstance(value, list) else [value]) for name, value in params.items()]
    return [(name, _text(value)) for name, values in listed for value in values if value is not None]


def _text(value: Any) -> str:
    if isinstance(value, bool):
        return "true" if value else "false"
    return str(value)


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


def _more_informative(earlier: errors.RegistryError | None, latest: errors.RegistryError) -> errors.RegistryError:
    """Choose which of two attempts' errors to report: the latest, unless aiohttp has dropped its cause.

    With TLS 1.3, a peer refuses a certificate after the handshake. If its alert arrives before the request is written,
    aiohttp reports only a closing transport.
    """
    if earlier is not None and type(earlier) is type(latest) and "closing transport" in latest.message:
        return earlier
    return latest


def _no_response_error(attempt: Attempt, endpoint: Endpoint, error: Exception) -> errors.RegistryError:
    """Return the error for a request that got no response: Unreachable for a GET, otherwise OutcomeUnknown."""
    why = f"{endpoint.url} did not respond: {cause_of(error)}"
    if attempt.method == "GET":
        return errors.Unreachable(why)
    key = attempt.headers.get(wire.HEADER_KEY)
    advice = "repeat it with the same idempotency key" if key else "it may have been applied"
    return errors.OutcomeUnknown(f"{why}; {advice}", **({"key": key} if key else {}))
