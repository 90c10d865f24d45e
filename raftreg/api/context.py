"""Shared code of the API's handlers: identifies callers, parses requests, proposes commands and builds responses.

Handlers raise the errors of `raftreg.errors`; `raftreg.api.admission` turns them into responses.
"""

from __future__ import annotations

import asyncio
import math
import re
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any, Literal, Protocol, TypeVar

from aiohttp import web

from raftreg import errors
from raftreg.api import bodies, compressed, rights
from raftreg.api.busy_notices import FIRST_NOTICE_S, BusyNotices
from raftreg.api.changefeed import Feed
from raftreg.api.metrics import PeerMetrics
from raftreg.api.new_zones import REGISTERING_COMMANDS, NewZones
from raftreg.api.parameters import number_parameter
from raftreg.api.waiting import BULK_ROUTES, Waiting
from raftreg.config import Limits, PeerConfig
from raftreg.credentials.certificates import Subject
from raftreg.credentials.handshake import CheckedConnection
from raftreg.credentials.holder import CertificateHolder
from raftreg.links.addresses import Addresses
from raftreg.listeners import pace, time_slices, transports
from raftreg.listeners.decoding import decode_in_turn, has_small_body_arrived
from raftreg.listeners.request_log import note, notes_of, request_id
from raftreg.listeners.shares import Shares
from raftreg.model.restrictions import RestrictedZone
from raftreg.peer.leases import LeaseKeeper
from raftreg.peer.proposer import overloaded, weight_of
from raftreg.protocol import wire
from raftreg.state import commands, queries, zone_rights
from raftreg.state.encoding.tables import View
from raftreg.state.schema import Actor, Command, Ok, Result
from raftreg.state.validators.values import Invalid

Document = dict[str, Any]
Unchecked = Mapping[str, object]
"""The type of a command that was built from a request, and has not passed `commands.validate` yet."""
AnyBody = TypeVar("AnyBody", bound=bodies.Body)

# The configuration allows plain HTTP on loopback only. Every local caller is an operator.
_LOCAL_OPERATOR = Subject("local", "operator")
_DATED_KEY = re.compile(r"(\d{9,11})-", re.ASCII)
_ACTOR_HEADERS: tuple[tuple[Literal["user", "project", "request_id"], str], ...] = (
    ("user", wire.HEADER_USER),
    ("project", wire.HEADER_PROJECT),
    ("request_id", wire.HEADER_REQUEST_ID),
)
_ORIGIN_HEADERS: tuple[tuple[Literal["zone", "gateway"], str], ...] = (
    ("zone", wire.HEADER_ZONE),
    ("gateway", wire.HEADER_GATEWAY),
)
_ACTOR_BYTES_MAX = 255
# A body of this size takes less memory than the rest of its request, so it needs no reservation.
_TINY_BODY_BYTES = 1024
# A shorter body arrives without a pause, whether or not its handler reads it.
_LONG_BODY_BYTES = 128 * 1024
LEADER_DEADLINE: ContextVar[float | None] = ContextVar("patience", default=None)
"""The deadline until which the current request may wait for a leader, over all its attempts; None for the default."""


class Proposer(Protocol):
    """The part of the peer's `Proposer` service that the API uses to replicate commands."""

    @property
    def has_backlog(self) -> bool: ...

    async def wait_for_capacity(self) -> None: ...

    async def propose(
        self,
        commands: Sequence[Command],
        *,
        deadline_s: float,
        patience: float | None,
        is_abandoned: Callable[[], bool],
    ) -> list[Result]: ...


class Reads(Protocol):
    """The part of the peer's `Reads` service that the API uses to read the state at a given consistency."""

    async def barrier(self, consistency: str, max_staleness_s: float | None = None) -> None: ...

    def view(self) -> View: ...

    def freshness(self) -> Document: ...


class Leadership(Protocol):
    """The part of the peer's `Leadership` service that the API uses to find the leader and to transfer leadership."""

    version: int

    def on_change(self, listener: Callable[[], None]) -> None: ...

    @property
    def leader(self) -> str | None: ...

    def wait_deadline(self) -> float: ...

    async def wait_for_leader(self, until: float | None = None) -> str: ...

    async def wait_for_change(self, version: int, until: float) -> bool: ...

    async def transfer(self, to: str | None = None) -> Mapping[str, Any]: ...


@dataclass(slots=True)
class Caller:
    """The sender of a request: its certificate's subject and issue time, and the actor recorded in its commands.

    `chooses_projects` is set once a handler has found an operator's choice of a new zone's projects in the request.
    """

    subject: Subject
    actor: Actor
    issued_us: int = 0
    route: str = rights.UNKNOWN
    chooses_projects: bool = False

    @property
    def is_operator(self) -> bool:
        return self.subject.role == "operator"


CALLER = web.RequestKey("caller", Caller)
# The memory reserved for the request's body: the caller that is charged, and the number of bytes.
_BODY_MEMORY = web.RequestKey("room", tuple[str, int])
_BODY = web.RequestKey("body", bytes)


@dataclass
class Context:
    """The services of one peer, and the methods with which API handlers read requests and build responses.

    While `stopping` is set, connections are closed after their next response. `now_us` returns the registry's time,
    which determines the age of idempotency keys and changes.
    """

    proposer: Proposer
    reads: Reads
    leadership: Leadership
    status: Callable[[], Document]
    cluster_id: str
    epoch: int
    peer_name: str
    config: PeerConfig
    addresses: Addresses
    metrics: PeerMetrics
    feed: Feed
    leases: LeaseKeeper
    now_us: Callable[[], int]
    holder: CertificateHolder
    new_zones: NewZones
    running: int = field(default=0)
    served: int = field(default=0)
    stopping: bool = field(default=False)
    forwarded_at: float = field(default=-math.inf)
    """The monotonic time at which the leader last responded to a request that this peer had forwarded."""
    waiting: Waiting = field(init=False)
    notices: BusyNotices = field(init=False)
    _bodies: Shares = field(init=False)
    _proposals: Shares = field(init=False)
    _long_lived: set[asyncio.Transport] = field(default_factory=set)

    def __post_init__(self) -> None:
        self.waiting = Waiting(self.limits)
        self.notices = BusyNotices(self._commits_writes)
        self._bodies = Shares(self.limits.bodies_max_bytes)
        self._proposals = Shares(self.limits.propose_queue_max)

    @property
    def limits(self) -> Limits:
        return self.config.limits

    @property
    def follows(self) -> bool:
        """Whether this peer knows that another peer leads."""
        return self.leadership.leader not in (None, self.peer_name)

    def _commits_writes(self) -> bool:
        """Return whether this peer leads, or has just had a response from the leader."""
        return self.leadership.leader == self.peer_name or time.monotonic() - self.forwarded_at < FIRST_NOTICE_S

    def stop(self) -> None:
        """Mark the peer as stopping, and end the long-lived requests: changefeeds and WebSockets."""
        self.stopping = True
        self.feed.close()
        for transport in list(self._long_lived):
            transports.abort(transport)

    @contextmanager
    def track_long_lived(self, request: web.Request) -> Iterator[None]:
        """Track a long-lived request, and abort its connection when the block ends or `stop` is called."""
        transport = request.transport
        if transport is None:
            raise ConnectionResetError("the client has disconnected")
        self._long_lived.add(transport)
        try:
            yield
        finally:
            self._long_lived.discard(transport)
            transports.abort(transport)

    # -- the request ----------------------------------------------------------------------------------------------

    def admit(self, request: web.Request, route: str) -> None:
        """Identify and authorize the sender of a request. Every request passes here before its handler runs.

        Raises Forbidden if the certificate has no role or no right to the route, CertificateRevoked,
        GatewayRetired and ZoneNotAdded.
        """
        caller = self._caller(request)
        actor = caller.actor
        notes = notes_of(request)
        notes["request_id"] = actor.get("request_id")
        notes["certificate"] = actor["certificate"]
        notes["user"] = actor.get("user")
        notes["project"] = actor.get("project")
        notes["forwarded_by"] = actor.get("peer")
        if request.method != "GET":
            actor["request_id"] = request_id(request)
        self._refuse_revoked(caller.subject, caller.issued_us)
        rights.check_route(caller.subject, route, request.match_info)
        caller.route = route
        request[CALLER] = caller
        self._check_zone(caller)

    def refuse_revoked(self, request: web.Request) -> None:
        """Check the caller's certificate again, and raise CertificateRevoked if it was revoked since `admit`."""
        caller = self.caller(request)
        self._refuse_revoked(caller.subject, caller.issued_us)

    def _refuse_revoked(self, subject: Subject, issued_us: int) -> None:
        revocation = self.holder.revocation(subject.role, subject.name, issued_us)
        if revocation is not None and self.config.api_tls:
            raise errors.CertificateRevoked(f"{revocation}; an operator can issue a new one")

    def _check_zone(self, caller: Caller) -> None:
        """Raise Forbidden if the route is closed to the caller's zone, which may be new, restricted or retired."""
        name = caller.actor.get("zone")
        zone = None if name is None else queries.get_zone(self.reads.view(), name)
        if name is not None and zone is None and self.config.api_tls:
            rights.check_new_zone_route(name, caller.route)
        if zone is not None and "retired" in zone:
            raise errors.GatewayRetired(
                f"zone {name} is retired, and zone {zone['retired']['new_home']} is the home of its images; save what "
                "only this gateway has with `zonegw queue export DIR`",
                zone=name,
            )
        if zone and "restriction" in zone and (restricted := zone_rights.restricted_zone(self.reads.view(), name)):
            rights.check_restricted_route(restricted, caller.route)

    def restricted_zone(self, request: web.Request) -> RestrictedZone | None:
        """Return the present rights of the caller's zone if that is restricted. They are valid until the next await."""
        name = self.caller(request).actor.get("zone")
        return zone_rights.restricted_zone(self.reads.view(), name) if name else None

    def caller(self, request: web.Request) -> Caller:
        """Return the sender of an admitted request."""
        caller: Caller = request[CALLER]
        return caller

    def _caller(self, request: web.Request) -> Caller:
        subject, issued_us = self._certificate(request)
        peer = None
        headers = request.headers
        if subject.role == "peer" and wire.HEADER_FORWARDED_SUBJECT in headers:
            self._refuse_revoked(subject, issued_us)
            peer = subject.name
            subject = self._original_caller(request, subject)
            # The follower may not have applied a revocation yet.
            issued_us = number_parameter(headers, wire.HEADER_FORWARDED_ISSUED) or 0
        if subject.access:
            subject = self.holder.revocation_list.narrowed(subject, issued_us)
        actor: Actor = {"certificate": f"{subject.role} {subject.name}"}
        if peer is not None:
            actor["peer"] = peer
        for name, header in _ACTOR_HEADERS:
            if header in headers:
                actor[name] = _check_actor_header(headers[header], header)
        if subject.role == "gateway":
            actor["zone"] = subject.zone
            actor["gateway"] = subject.name
        elif subject.role == "operator":
            actor["admin"] = True
            self._impersonate(request, actor)
        return Caller(subject, actor, issued_us)

    def _certificate(self, request: web.Request) -> tuple[Subject, int]:
        """Return the subject and the issue time of the client certificate. Without TLS, the caller is a local
        operator.
        """
        if not self.config.api_tls:
            return _LOCAL_OPERATOR, 0
        connection = connection_of(request)
        if connection.subject is None:
            raise errors.Forbidden("the certificate has no role; use one that `raftreg init` made")
        return connection.subject, connection.issued_us

    def _original_caller(self, request: web.Request, peer: Subject) -> Subject:
        """Return the original caller of a request that `peer` has forwarded.

        Only voters are trusted with this, since they could write to the log anyway. The request must be marked so that
        it is not forwarded again: the next peer would vouch for it with its own name.
        """
        if not self.addresses.is_voter(peer.name, peer.incarnation):
            raise errors.Forbidden(f"peer {peer.name} is not a voter of this cluster, so it can't forward requests")
        if wire.HEADER_HOP not in request.headers:
            raise errors.BadRequest(f"{wire.HEADER_FORWARDED_SUBJECT} needs {wire.HEADER_HOP}")
        return parse_subject(request.headers[wire.HEADER_FORWARDED_SUBJECT])

    def _impersonate(self, request: web.Request, actor: Actor) -> None:
        """Let a local caller act as the zone and gateway in its request headers. Has no effect if the API uses TLS."""
        if self.config.api_tls:
            return
        for name, header in _ORIGIN_HEADERS:
            if header in request.headers:
                actor[name] = _check_actor_header(request.headers[header], header)
                actor.pop("admin", None)

    async def body(self, request: web.Request, kind: type[AnyBody], *, optional: bool = False) -> AnyBody:
        """Read the request's body, and return it as an instance of `kind`. `optional` accepts an empty body.

        Raises BadRequest. A body above the limit gets the response TooLarge.
        """
        data = await self.read_body(request)
        if not data:
            if optional:
                return bodies.validate_body({}, kind)
            raise errors.BadRequest("the body is empty; send a map in JSON or msgpack")
        content_type = request.headers.get("Content-Type", wire.JSON)

        def decode(data: bytes) -> AnyBody:
            return bodies.validate_body(wire.decode(data, content_type), kind)

        return await decode_in_turn(data, decode)

    async def read_body(self, request: web.Request) -> bytes:
        """Return the request's uncompressed body. It is cached, since the request may be forwarded or handled again."""
        data: bytes | None = request.get(_BODY)
        if data is not None:
            return data
        if not request.body_exists:
            return b""
        max_bytes = self.limits.body_bytes_max
        is_compressed = compressed.is_compressed(request)
        caller = self.caller(request)
        is_bulk = caller.route in BULK_ROUTES
        is_tiny = has_small_body_arrived(request) and request.content.total_bytes <= _TINY_BODY_BYTES
        if is_tiny and not (is_compressed or is_bulk):
            data = request[_BODY] = request.content.read_nowait()
            return data
        size = min(request.content_length or max_bytes, max_bytes)
        is_long = size > _LONG_BODY_BYTES and not request.content.is_eof()
        async with self.waiting.receiving(request, caller.subject.key) if is_long else nullcontext():
            self._reserve_body_memory(request, size)
            data = await self._receive(request)
            if is_bulk and not self.follows:
                await self.waiting.enter_bulk(request, caller.subject.key)
        if is_compressed:
            self._reserve_body_memory(request, max_bytes)
            data = compressed.unpack_body(data, max_bytes)
            self._reserve_body_memory(request, len(data))
        request[_BODY] = data
        return data

    async def _receive(self, request: web.Request) -> bytes:
        if has_small_body_arrived(request):
            return await request.read()
        try:
            return await pace.read_body(request, self.limits.body_max_s, self.limits.transfer_bytes_per_s_min)
        except TimeoutError:
            raise errors.BadRequest(
                f"{wire.BODY_TIMEOUT} (limits.body_max_s, limits.transfer_bytes_per_s_min); send it again"
            ) from None

    def _reserve_body_memory(self, request: web.Request, size: int) -> None:
        """Reserve `size` bytes of the caller's memory budget for the request's body, until `release_body_memory`.

        Replaces the request's earlier reservation. Raises TooManyRequests.
        """
        self.release_body_memory(request)
        caller = self.caller(request).subject.key
        if not self._bodies.free_for(caller, size):
            raise errors.TooManyRequests("too many large requests at once (limits.bodies_max_bytes); try again later")
        self._bodies.take(caller, size)
        request[_BODY_MEMORY] = caller, size

    def release_body_memory(self, request: web.Request) -> None:
        """Release the memory reserved for the request's body, once the request has ended or no longer needs it."""
        if _BODY_MEMORY in request:
            self._bodies.release(*request.pop(_BODY_MEMORY))

    def deadline_s(self, request: web.Request) -> float:
        """Return the seconds that a write may take: the caller's deadline header up to a limit, or else the default."""
        return self.waiting.deadline_s(request)

    def key(self, request: web.Request) -> str | None:
        """Return the request's idempotency key, or None. Raises BadRequest if it is invalid, Conflict if it has
        expired.
        """
        key = request.headers.get(wire.HEADER_KEY)
        if key is None:
            return None
        if not 0 < len(key.encode("utf-8", "replace")) <= self.limits.idempotency_key_bytes_max:
            raise errors.BadRequest(f"{wire.HEADER_KEY} must have 1 to {self.limits.idempotency_key_bytes_max} bytes")
        self.check_age(key)
        return _check_utf8(key, wire.HEADER_KEY)

    def check_age(self, key: str) -> None:
        """Reject an idempotency key with Conflict if its timestamp is so old that its stored result may have
        expired.
        """
        dated = _DATED_KEY.match(key)
        if dated and self.now_us() / 1e6 - int(dated[1]) > self.limits.idempotency_retention_h * 3600:
            raise errors.Conflict(
                f"the idempotency key is older than {self.limits.idempotency_retention_h:g} h, and its result is not "
                "stored any more; read the state, then use a new key",
                code="idempotency_expired",
            )

    # -- writes ---------------------------------------------------------------------------------------------------

    async def write(self, request: web.Request, command: Unchecked, status: int = 200) -> web.Response:
        """Replicate a command as `propose` does, and return a response with its result."""
        return self.respond(request, await self.propose(request, command), status)

    async def propose(self, request: web.Request, command: Unchecked) -> Ok:
        """Replicate a command of the caller and return the `ok` of its result.

        Raises the state machine's refusal as an error, and the errors of `propose_all` and `Proposer.propose`.
        """
        own: dict[str, object] = {"actor": self.caller(request).actor}
        key = self.key(request)
        if key is not None:
            own["key"] = key
        (result,) = await self.propose_all(request, [{**command, **own}])
        if "error" in result:
            raise errors.refusal(result["error"])
        return result["ok"]

    async def propose_all(self, request: web.Request, unchecked: Sequence[Unchecked]) -> list[Result]:
        """Replicate commands in this order, with no other command in between; return one result for each.

        Raises the errors of `validate` and `replicate`.
        """
        return await self.replicate(request, await self.validate(request, unchecked))

    async def validate(self, request: web.Request, unchecked: Sequence[Unchecked]) -> list[Command]:
        """Check commands in time slices. Raises BadRequest, and Forbidden for one that the caller has no right to."""
        caller = self.caller(request)
        try:
            proposed = await time_slices.apply(commands.validate, unchecked)
        except Invalid as invalid:
            raise errors.BadRequest(str(invalid)) from None
        for command in unchecked:
            rights.check_command(caller.subject, command)
            key = command.get("key")
            if isinstance(key, str):
                self.check_age(key)
            if command["op"] in REGISTERING_COMMANDS:
                await self._check_registration(caller, str(command["zone"]))
        return proposed

    async def _check_registration(self, caller: Caller, zone: str) -> None:
        """Raise ZoneNotAdded if the zone is new, unless it is the first or the caller has chosen its projects.

        Without TLS every caller has an operator's rights, so there is nothing to protect.
        """
        if caller.chooses_projects or not self.config.api_tls or queries.get_zone(self.reads.view(), zone):
            return
        await self.reads.barrier("linearizable")
        if not queries.get_zone(self.reads.view(), zone):
            self.new_zones.claim_first(zone, is_gateway=not caller.is_operator)

    async def replicate(self, request: web.Request, proposed: Sequence[Command]) -> list[Result]:
        """Replicate the result of `validate`. Raises Forbidden if the caller has lost its rights, and Overloaded."""
        caller = self.caller(request)
        subject = caller.subject
        if caller.route in BULK_ROUTES:
            await self._wait_for_capacity(request)
        self._refuse_revoked(subject, caller.issued_us)  # the body may have taken long to arrive
        if restricted := self.restricted_zone(request):
            rights.check_restricted_route(restricted, caller.route)
        try:
            with self._reserve_queue_slots(subject.key, proposed):
                results = await self.proposer.propose(
                    proposed,
                    deadline_s=self.waiting.left_s(request),
                    patience=LEADER_DEADLINE.get(),
                    is_abandoned=lambda: request.transport is None,
                )
        except errors.RegistryError as error:
            self.metrics.proposals.labels(error.code).inc(len(proposed))
            raise
        self.metrics.answered.inc(len(proposed))
        _note_results(request, results)
        if restricted := self.restricted_zone(request):
            return [_without_hidden_image(result, restricted) for result in results]
        return results

    async def _wait_for_capacity(self, request: web.Request) -> None:
        """Hold a bulk request until the log can take it, and then let the next one be decoded. Raises Overloaded."""
        try:
            if self.proposer.has_backlog:
                async with asyncio.timeout(self.waiting.left_s(request)):
                    await self.proposer.wait_for_capacity()
        except TimeoutError:
            raise overloaded() from None
        finally:
            self.waiting.leave_bulk(request)

    def _reserve_queue_slots(self, caller: str, proposed: Sequence[Command]) -> AbstractContextManager[None]:
        """Return a context manager that counts commands towards the caller's share of the proposal queue.

        Raises Overloaded if they exceed that share.
        """
        places = min(sum(map(weight_of, proposed)), self._proposals.total)
        if not self._proposals.free_for(caller, places):
            raise errors.Overloaded("too many commands are queued (limits.propose_queue_max); try again later")
        return self._proposals.taken(caller, places)

    # -- reads ----------------------------------------------------------------------------------------------------

    async def view(self, request: web.Request) -> View:
        """Return a view of the state at the consistency that the request specifies. It is valid until the next
        await.
        """
        consistency = "linearizable"
        staleness = None
        if request.rel_url.raw_query_string:
            consistency = request.query.get("consistency", consistency)
            if consistency not in ("linearizable", "bounded", "stale"):
                raise errors.BadRequest(f"consistency={consistency[:40]!r}: use linearizable, bounded or stale")
            staleness = number_parameter(request.query, "max_staleness", float)
        await self.reads.barrier(consistency, staleness)
        await time_slices.take_turn()  # one read index releases many reads
        return self.current_view(request)

    def current_view(self, request: web.Request) -> View:
        """Return a new view for a request that has called `view`, and has waited or paused since."""
        # This peer may have lagged when it admitted the request. A retired zone must not read that its data belong to
        # no image: it would remove them.
        self._check_zone(self.caller(request))
        return self.reads.view()

    def page_rows(self, request: web.Request) -> int:
        """Return the page size for a listing: the `limit` parameter or the default, from 1 to `page_rows_max`."""
        limit = number_parameter(request.query, "limit")
        wanted = self.limits.page_rows_default if limit is None else limit
        return max(1, min(wanted, self.limits.page_rows_max))

    # -- responses ------------------------------------------------------------------------------------------------

    def headers(self) -> dict[str, str]:
        """Return the API's standard response headers: cluster, peer, leader, and how current the state is."""
        freshness = self.reads.freshness()
        headers = {
            wire.HEADER_CLUSTER: self.cluster_id,
            wire.HEADER_PEER: self.peer_name,
            wire.HEADER_EPOCH: str(self.epoch),
            wire.HEADER_REVISION: str(self.feed.newest),
            wire.HEADER_APPLIED: str(freshness["applied"]),
        }
        if self.addresses.news:
            headers[wire.HEADER_ENDPOINTS] = self.addresses.news
        if freshness["leader"] is not None:
            headers[wire.HEADER_LEADER] = freshness["leader"]
        if freshness["staleness_s"] is not None:
            headers[wire.HEADER_STALENESS] = f"{freshness['staleness_s']:.3f}"
        return headers

    def respond(
        self, request: web.Request, value: Any, status: int = 200, headers: Mapping[str, str] | None = None
    ) -> web.Response:
        """Return a response with `value` in the encoding that the caller accepts."""
        as_msgpack = wants_msgpack(request)
        if status >= 400 or request.method != "GET":
            headers = {**(headers or {}), wire.HEADER_REQUEST_ID: request_id(request)}
        return self.respond_encoded(wire.encode(value, as_msgpack=as_msgpack), as_msgpack, status, headers)

    def respond_encoded(
        self, body: bytes, as_msgpack: bool, status: int = 200, headers: Mapping[str, str] | None = None
    ) -> web.Response:
        """Return a response with the standard headers and a body that is already encoded."""
        fields = self.headers()
        fields["Content-Type"] = wire.MSGPACK if as_msgpack else wire.JSON
        if headers:
            fields.update(headers)
        return web.Response(body=body, status=status, headers=fields)


class Handlers:
    """The base class for a group of route handlers that serve one kind of resource."""

    def __init__(self, context: Context) -> None:
        self._context = context


def _without_hidden_image(result: Any, zone: RestrictedZone) -> Any:
    """Return a command's result without an image that the zone may no longer read. A retry gets the current image."""
    ok = result.get("ok", {})
    if "result" in ok:
        return {"ok": ok | {"result": _without_hidden_image(ok["result"], zone)}}
    if ok.get("image") and not zone.may_read(ok["image"]):
        return {"ok": ok | {"image": None}}
    return result


def _note_results(request: web.Request, results: Sequence[Any]) -> None:
    """Add the outcome of the proposed commands to the request's log line.

    The HTTP status is not enough: batches and session operations get 200 even if they are refused.
    """
    inner = [result["ok"].get("result", result) if "ok" in result else result for result in results]
    refusals = [result["error"] for result in inner if "error" in result]
    if len(results) > 1:
        note(request, operations=len(results), refused=len(refusals) or None)
    elif not refusals and "uuid" in inner[0]["ok"]:
        note(request, image=inner[0]["ok"]["uuid"])
    if refusals:
        outcome = "refused" if len(refusals) == len(results) else "changed"
        note(request, outcome=outcome, code=refusals[0]["code"], reason=refusals[0]["message"])


def connection_of(request: web.Request) -> CheckedConnection:
    """Return the TLS connection of a request. Raises ConnectionResetError when it has ended."""
    connection = request.transport.get_extra_info("ssl_object") if request.transport is not None else None
    if not isinstance(connection, CheckedConnection):
        raise ConnectionResetError("the client has disconnected")
    return connection


def format_subject(subject: Subject) -> str:
    """Return the header value that identifies the original caller when a follower forwards a request."""
    return ";".join((subject.name, subject.full_role, subject.zone or ""))


def parse_subject(text: str) -> Subject:
    """Parse a header value made by `format_subject`. Raises BadRequest, and Forbidden for a role that is never
    forwarded.
    """
    parts = text.split(";")
    subject = Subject.of(parts[0], parts[1], parts[2] or None) if len(parts) == 3 else None
    if subject is None:
        raise errors.BadRequest(f"{wire.HEADER_FORWARDED_SUBJECT} is malformed")
    if subject.role not in rights.FORWARDED:
        raise errors.Forbidden(f"a peer can't forward requests of role {subject.role}: send them to the leader itself")
    return subject


def wants_msgpack(request: web.Request) -> bool:
    """Return whether the response should be msgpack, according to Accept or else the request's Content-Type."""
    headers = request.headers
    accept = headers.get("Accept", "*/*")
    if wire.MSGPACK in accept:
        return True
    return accept == "*/*" and headers.get("Content-Type", "").startswith(wire.MSGPACK)


def _check_actor_header(value: str, header: str) -> str:
    if len(value) > _ACTOR_BYTES_MAX:
        raise errors.BadRequest(f"{header} has more than {_ACTOR_BYTES_MAX} characters")
    return _check_utf8(value, header)


def _check_utf8(value: str, header: str) -> str:
    """Return a header's value, or raise BadRequest if it is not valid UTF-8.

    aiohttp decodes invalid bytes as surrogates, which could not be encoded later.
    """
    try:
        value.encode()
    except UnicodeEncodeError:
        raise errors.BadRequest(f"{header} is not UTF-8") from None
    return value
