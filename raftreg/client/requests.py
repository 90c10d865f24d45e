"""Sends the client's HTTP requests, with the choice of an endpoint, retries and deadlines.

Reads, requests with an idempotency key and requests declared `safe` may be repeated, and so may a request that was
surely not applied. A PUT is not safe by itself: its repetition could undo what another client wrote in between. Other
requests are sent once. If their outcome is unknown, they raise an indefinite error, such as OutcomeUnknown.

A peer that is only busy says so (`raftreg.api.busy_notices`), and the client keeps waiting on its connection. If the
peer refuses the request as overloaded, the client pauses, and asks the same peer again a few times.

The timeouts here are those of a fast link. `raftreg.wan` extends them with the round trip, and while data move.
"""

from __future__ import annotations

import asyncio
import itertools
import math
import random
import secrets
import ssl as tls
import time
from collections.abc import AsyncIterator, Collection, Mapping, Sequence
from pathlib import Path
from typing import Any
from urllib.parse import quote

from raftreg import errors
from raftreg.client.endpoints import Endpoint
from raftreg.client.known_revocations import KnownRevocations
from raftreg.client.revocation_poll import RevocationPoll
from raftreg.client.transport import (
    ATTEMPT_S,
    CONNECT_S,
    CONNECTIONS_MAX,
    Attempt,
    Document,
    Transport,
    error_of,
)
from raftreg.protocol import wire
from raftreg.service.backoff import Backoff
from raftreg.service.known_time import known_time
from raftreg.wan.connector import address_of
from raftreg.wan.paths import STALL_MAX_S, STALLS_PER_DEADLINE

__all__ = [
    "ATTEMPT_MIN_S",
    "RETRY_MAX_S",
    "RETRY_MIN_S",
    "Attempt",
    "Document",
    "Requests",
    "error_of",
    "new_key",
    "path_of",
    "query_of",
]

ATTEMPT_MIN_S = 0.05
"""The minimum time that must remain before the deadline for another attempt to start."""
RETRY_MIN_S, RETRY_MAX_S = 0.02, 0.25
"""Bounds of the exponential backoff after all endpoints were tried, for example during an election."""
OVERLOAD_RETRIES_MAX = 3
"""The most retries of one call after the leader has refused it as overloaded."""
# The bounds of the random pause that is added to Retry-After. A longer one would leave the registry idle after the load
# has fallen.
_OVERLOAD_PAUSE_MIN_S, _OVERLOAD_PAUSE_MAX_S = 2.0, 4.0
# With less time, an overloaded leader would begin work that it can't finish before the deadline.
_OVERLOAD_ATTEMPT_MIN_S = 2.5
# The part of its deadline for which a call waits for the first poll of revocations.
_POLL_PART = 0.25
_READS = frozenset({"GET", "HEAD"})
# Errors after which the request was surely not applied, and can succeed once there is a leader.
_NO_LEADER_ERRORS = (errors.NotLeader, errors.NoQuorum)
# The first measurement may include the round trips for a new connection.
_MEASUREMENTS = 2
# Routes that a gateway uses for each image. In a large cloud a follower forwards them, except for large batches.
_FORWARDED = ("/operations", "/deletions", "/by-data")
_FORWARDED_BYTES_MAX = 8192

_PROCESS = secrets.token_hex(8)
_KEYS = itertools.count()


def new_key() -> str:
    """Return a new idempotency key: time, process, counter, and a random part in case the process was forked.

    Because of the time, the registry refuses a retry that comes after the result was deleted. The keys of a process
    increase, so the registry stores them next to each other, which saves disk writes.
    """
    return f"{int(known_time.now_s())}-{_PROCESS}-{next(_KEYS):08x}-{secrets.token_hex(4)}"


class Requests(Transport):
    """Sends requests to any endpoint of one registry. `raftreg.client.client.Client` adds methods for most routes.

    `deadline_s` is the default deadline of a request, including retries; a call that reads pages makes several
    requests. With `adaptive`, deadlines grow with the link's round trip, and don't interrupt a transfer that makes
    progress. `attempt_s` is how long the first attempt may be idle, and `connect_s` the timeout of a connection; both
    always grow with the round trip.

    `ssl` is the context for HTTPS. Without it, a server needs a certificate from an authority of the system.
    `revocations` is set by `from_config`: the client keeps them current, and their context refuses revoked peers.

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
        revocations: KnownRevocations | None = None,
    ) -> None:
        super().__init__(
            endpoints,
            ssl=ssl,
            connect_s=connect_s,
            connections_max=connections_max,
            headers=headers,
            learnt=learnt,
            also=also,
            spares_leader=spares_leader,
            cluster_id=cluster_id,
            any_cluster=any_cluster,
            adaptive=adaptive,
        )
        # Whether a request for the leader got no response, and none has succeeded since.
        self.misses_voters = False
        self.follower: Endpoint | None = None  # the follower that relayed the last heartbeat
        self._deadline_s = deadline_s
        self._attempt_s = attempt_s
        self._measuring: asyncio.Task[None] | None = None
        self._calls = asyncio.Semaphore(connections_max)
        self._revocations = revocations
        self._poll = None if revocations is None else RevocationPoll(self, revocations, self._configured)

    async def close(self) -> None:
        """Close all connections. Running calls raise Unreachable or OutcomeUnknown."""
        if self._measuring is not None:
            self._measuring.cancel()
        if self._poll is not None:
            await self._poll.close()
        await super().close()

    async def _await_revocations(self, wait_max_s: float = math.inf) -> float:
        """Wait until the client knows which peers are revoked, if it checks that. Return the seconds waited."""
        return 0.0 if self._poll is None else await self._poll.ready(wait_max_s)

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
        attempt = self._encode(method, path, params, body, key, headers)
        attempt.message = message
        attempt.is_ahead = is_ahead
        if answered is not None:
            attempt.answered = answered
        repeatable = (method in _READS or key is not None) if safe is None else safe
        if near is None:
            near = method == "GET" and (params or {}).get("consistency", "linearizable") != "linearizable"
        if deadline_s is None:
            deadline_s = self._default_deadline_s
        return await self._perform(attempt, deadline_s, repeatable=repeatable, near=near, work_s=work_s)

    @property
    def _default_deadline_s(self) -> float:
        return self._deadline_s + 2 * self.endpoints.slack_s

    def _encode(
        self,
        method: str,
        path: str,
        params: Mapping[str, Any] | None = None,
        body: Any = None,
        key: str | None = None,
        headers: Mapping[str, str] | None = None,
    ) -> Attempt:
        """Encode a request from the arguments of `request`."""
        attempt = Attempt(
            method,
            path if path.startswith(("/registry/", "/healthcheck")) else f"{wire.PREFIX}/{path.lstrip('/')}",
            query_of(params),
            None if body is None else wire.pack(body),
            {**self.headers, **(headers or {})},
        )
        if body is not None:
            attempt.headers["Content-Type"] = wire.MSGPACK
        if key is not None:
            attempt.headers[wire.HEADER_KEY] = key
        return attempt

    async def _perform(
        self, attempt: Attempt, deadline_s: float, *, repeatable: bool = True, near: bool = False, work_s: float = 0.0
    ) -> Document:
        """Send an encoded request as soon as a connection is free, and return the decoded body."""
        deadline_s -= await self._await_revocations(deadline_s * _POLL_PART)
        waited_s = await self._begin_call(deadline_s)
        try:
            answer = await self._send_with_retries(attempt, repeatable, near, deadline_s - waited_s, work_s)
        finally:
            self._calls.release()
        self.misses_voters &= near
        return answer

    async def _begin_call(self, deadline_s: float) -> float:
        """Wait until fewer than `connections_max` calls are running, and return the seconds waited. Raises Unreachable.

        A wait for a free connection within an attempt would look like a peer that does not respond.
        """
        if not self._calls.locked():
            await self._calls.acquire()
            return 0.0
        began = time.monotonic()
        try:
            async with asyncio.timeout(deadline_s - ATTEMPT_MIN_S):
                await self._calls.acquire()
        except TimeoutError:
            raise not_sent("all connections of this client (connections_max) stayed in use") from None
        if self._is_closed:
            self._calls.release()
            raise not_sent("the client was closed")
        return time.monotonic() - began

    @property
    def _is_closed(self) -> bool:
        return self._session is not None and self._session.closed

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
        backoff = Backoff(RETRY_MIN_S, RETRY_MAX_S * (1 + self.endpoints.slack_s), jitter=True)
        overload = Backoff(_OVERLOAD_PAUSE_MIN_S, _OVERLOAD_PAUSE_MAX_S, jitter=True)
        refusals = 0
        asked = set[str]()
        foreign_urls = set[str]()
        last_error: errors.RegistryError | None = None
        forwarder = self._forwarder(attempt) if repeatable else None
        while True:
            attempted_at = time.monotonic()
            left_s = deadline - attempted_at
            endpoint = forwarder or (self.nearest(asked) if near else self._leading(asked))
            asked.add(endpoint.url)
            attempt.sent = attempt.silent = False
            attempt.waits_until = deadline
            if attempt.encode is not None:
                attempt.data = attempt.encode()
            is_overloaded = False
            try:
                return await self.once(attempt, endpoint, min(left_s, idle_timeout_s) if repeatable else left_s)
            except errors.Indefinite as error:
                attempt.ever_sent |= attempt.sent
                self.misses_voters |= attempt.silent and not near
                # An earlier error is more informative than an attempt that the deadline interrupted.
                if last_error is None or not attempt.silent or (left_s >= idle_timeout_s and not foreign_urls):
                    last_error = _more_informative(last_error, error)
                # The next call should find the connection, or the queued handshake, of a peer that is only busy.
                if near or (attempt.silent and not self._has_outwaited(endpoint, attempted_at, deadline)):
                    self.endpoints.avoid(endpoint)
                if attempt.sent and not repeatable:
                    raise
                idle_timeout_s *= 2
            except (errors.Unavailable, errors.TooManyRequests, errors.StorageFull) as error:
                last_error = error
                is_overloaded = not near and _is_overload(error)
                if not is_overloaded and not self._fail_over(endpoint, error, near):
                    raise self._final_error(last_error, attempt) from None
            except errors.WrongCluster as error:
                last_error = error
                attempt.ever_sent |= attempt.sent
                error.definite = attempt.method == "GET" or not attempt.ever_sent
                foreign_urls.add(endpoint.url)
                self.endpoints.avoid(endpoint)
                if (attempt.sent and not repeatable) or all(known.url in foreign_urls for known in self.endpoints):
                    raise
            except errors.Forbidden as error:
                # Only the leader's own refusal is final.
                if forwarder is None:
                    raise
                last_error = error
            forwarder = None
            if self._is_adaptive:
                # A heartbeat's purpose is to notice a stall, and the next heartbeat is its retry.
                stalls = 1 if attempt.message is not None else STALLS_PER_DEADLINE
                deadline = max(deadline, began + stalls * self.paths[address_of(endpoint.url)].stall_s)
            delay = 0.0 if near else random.uniform(0, RETRY_MIN_S)
            candidates = self.endpoints.readers() if near else self.endpoints.voters()
            if is_overloaded:
                refusals += 1
                delay = attempt.retry_after_s + overload.next_s()
                needed_s = max(_OVERLOAD_ATTEMPT_MIN_S, time.monotonic() - attempted_at)
                if refusals > OVERLOAD_RETRIES_MAX or time.monotonic() + delay + needed_s >= deadline:
                    # Callers tend to call again at once, so the pause comes before the error too.
                    await asyncio.sleep(min(delay, deadline - time.monotonic() - ATTEMPT_MIN_S))
                    raise self._final_error(last_error, attempt)
                asked.clear()
            elif asked.issuperset(candidate.url for candidate in candidates):
                asked.clear()
                delay = backoff.next_s()
            if time.monotonic() + delay + ATTEMPT_MIN_S >= deadline:
                raise self._final_error(last_error, attempt)
            await asyncio.sleep(delay)
            if self._is_closed:
                raise self._final_error(errors.Unreachable("the client was closed"), attempt)

    def _has_outwaited(self, endpoint: Endpoint, attempted_at: float, deadline: float) -> bool:
        """Return whether a call's deadline has ended an attempt at a busy peer, which had time to show its silence."""
        silence_s = self.paths[address_of(endpoint.url)].busy_silence_s
        return 0 < silence_s < deadline - attempted_at and time.monotonic() + ATTEMPT_MIN_S >= deadline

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
    def _final_error(last: errors.RegistryError, attempt: Attempt) -> errors.RegistryError:
        """Return the error to raise when retries end. It is indefinite if an earlier attempt may have been applied."""
        if attempt.method == "GET" or not attempt.ever_sent:
            last.definite = True
            return last
        if last.definite:
            return errors.OutcomeUnknown(
                f"an earlier attempt may have been applied; the last one failed: {last.message}",
                key=attempt.headers.get(wire.HEADER_KEY),
            )
        if wire.HEADER_KEY in attempt.headers:
            last.details.setdefault("key", attempt.headers[wire.HEADER_KEY])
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

        Peers report only the leader's name. If its URL is unknown, this starts health checks that reveal the names,
        unless the peers are busy: each check takes a connection.
        """
        if self.endpoints.seeks_leader and not self.paths.is_busy:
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


def not_sent(reason: str) -> errors.Unreachable:
    """Return the definite error of a call that ends while it waits for earlier calls of the same client."""
    error = errors.Unreachable(f"the call waited for earlier ones, and was not sent: {reason}")
    error.definite = True
    return error


def _is_overload(error: errors.RegistryError) -> bool:
    """Return whether a refusal is due to load that may have passed in seconds, so that a retry makes sense."""
    return error.code == errors.Overloaded.code or isinstance(error, errors.TooManyRequests)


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


def _more_informative(earlier: errors.RegistryError | None, latest: errors.RegistryError) -> errors.RegistryError:
    """Choose which of two attempts' errors to report: the latest, unless aiohttp has dropped its cause.

    With TLS 1.3, a peer refuses a certificate after the handshake. If its alert arrives before the request is written,
    aiohttp reports only a closing transport.
    """
    if earlier is not None and type(earlier) is type(latest) and "closing transport" in latest.message:
        return earlier
    return latest
