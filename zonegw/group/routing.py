"""Routes each request to the gateway of the group that must serve it.

A read is served where it arrives, once that gateway has applied everything that was acknowledged before. A write runs
at the leader: a follower authenticates the client, and forwards the request with that identity. The request is resent
only if it is safe to repeat, or its first recipient has certainly not started it. Uploads and imports stay where they
arrive, and send steps to the leader (`leader`). The leader also accepts forwarded uploads, which the previous release
sends until it has probed all connected gateways.
"""

import asyncio
from base64 import b64decode, b64encode
from collections.abc import Awaitable, Callable
from contextlib import suppress
from contextvars import ContextVar
from enum import Enum, auto
from functools import partial
from typing import TypeVar

import msgspec
from aiohttp import web
from aiohttp.typedefs import Handler

from raftreg.listeners.request_log import CURRENT_ID, note, request_id
from raftreg.raft.clock import now
from zonegw.access.identity import Identity
from zonegw.api import data_transfer
from zonegw.api.admission import REVISION
from zonegw.api.backups import REFUSED_SIZE_PATH
from zonegw.api.console import ONE_PARKED_PATH
from zonegw.api.context import BASE_URL, IDENTITY, LEADER_CURSOR, WAIT_S, Links, client_tokens, whole_body
from zonegw.api.interzone import CALLER
from zonegw.api.refusals import extract_error_message
from zonegw.blobs.steps import Body, declared_body
from zonegw.config.gateway import Config
from zonegw.config.group import GroupRules
from zonegw.data.completeness import is_snapshot
from zonegw.errors import BadRequest, Forbidden, NoQuorum, NotFound, NotLeader, OutcomeUnknown
from zonegw.gateway.listeners import Routes
from zonegw.gateway.role import Role
from zonegw.group.peers import PeerAway, PeerResponse, Peers
from zonegw.group.replica import Replica
from zonegw.group.roles import Roles
from zonegw.group.stale_reads import StaleReads
from zonegw.identity.static_tokens import REVOCATIONS_PATH
from zonegw.transient_errors import retry_transient

T = TypeVar("T")

# The HTTP status from a gateway that doesn't lead, and has not started the request.
MISDIRECTED = 421
ORIGIN_HEADER = "X-Zonegw-Origin"
# The pause between two attempts while the same gateway counts as the leader.
_RETRY_S = 0.05
_CONNECTION_HEADERS = frozenset(
    {
        "connection",
        "keep-alive",
        "transfer-encoding",
        "te",
        "upgrade",
        "expect",
        "host",
        "date",
        "server",
        "content-length",
    }
)
_NOT_FORWARDED = _CONNECTION_HEADERS | {"x-auth-token", "x-service-token", ORIGIN_HEADER.lower()}
# The client's write request for which the current task contacts the leader.
_WRITE: ContextVar[web.Request | None] = ContextVar("write", default=None)


class Kind(Enum):
    """The category of a route, which determines whether the receiving gateway or the leader serves it."""

    LOCAL = auto()  # about this machine
    READ = auto()
    WRITE = auto()  # also reads of what only the leader has in memory
    UPLOAD = auto()  # a write in steps whose body is image data
    UPLOAD_OR_WRITE = auto()  # an ordinary write if its body is empty
    IMPORT = auto()  # a write in steps without image data
    CONTROL = auto()  # at the leader, and about the group itself


_IN_STEPS = {Body.DATA: Kind.UPLOAD, Body.DATA_OR_NONE: Kind.UPLOAD_OR_WRITE, Body.JSON: Kind.IMPORT}


class _Origin(msgspec.Struct, array_like=True):
    """The context that a follower forwards with a request, including the authenticated client or the calling zone."""

    identity: Identity | None
    request_id: str | None
    base_url: str
    zone: str | None


class _Misdirected(Exception):
    """The presumed leader doesn't lead or is unreachable, and the request had no effect, so it can be retried."""


class Surface:
    """The routes of one listener, such as the Images API, with their handlers taken from the current role.

    Forwarded requests reach them below `prefix` in the leader's internal API.
    """

    def __init__(self, prefix: str, routes_of: Callable[[Role], Routes], kind_of: Callable[[str, str], Kind]) -> None:
        self.prefix = prefix
        self._kind_of = kind_of
        self._routes_of = routes_of
        self._role: Role | None = None
        self._routes: Routes = []

    def routes(self, role: Role) -> Routes:
        if role is not self._role:
            self._routes = self._routes_of(role)
            self._role = role
        return self._routes

    def kind_of(self, route: web.RouteDef) -> Kind:
        body = declared_body(route.handler)
        return self._kind_of(route.method, route.path) if body is None else _IN_STEPS[body]

    async def handle(self, role: Role, index: int, request: web.Request) -> web.StreamResponse:
        handler: Handler = self.routes(role)[index].handler
        return await handler(request)


class Router:
    """The dispatcher that serves each request in this gateway's current role, or forwards it to the group's leader."""

    def __init__(self, config: Config, rules: GroupRules, replica: Replica, roles: Roles, peers: Peers) -> None:
        self._limits = config.limits
        self._rules = rules
        self._replica = replica
        self._roles = roles
        self._peers = peers
        self._links = Links(config.public_url, config.trusted_proxies)
        self._may_use_barbican = config.auth.keystone is not None
        self._reads = StaleReads(config, replica, roles)
        self._running = 0
        self._is_stopping = False
        self._idle = asyncio.Event()

    # Routes.

    def routes(self, surface: Surface) -> Routes:
        """Return the routes for the listener of `surface`, with handlers that serve locally or forward to the
        leader.
        """

        def serving(index: int, kind: Kind) -> Handler:
            async def serve(request: web.Request) -> web.StreamResponse:
                response = await self._counted(self._serve(surface, index, kind, request))
                if self._is_stopping and not response.prepared:  # else it has promised to keep the connection
                    response.force_close()
                return response

            return serve

        return [
            web.RouteDef(route.method, route.path, serving(index, kind), route.kwargs)
            for index, route, kind in self._classified(surface)
        ]

    def forwarded_routes(self, surface: Surface) -> Routes:
        """Return the routes of `surface` for the internal API, at which the leader receives forwarded requests."""

        def serving(index: int, kind: Kind) -> Handler:
            return partial(self._serve_forwarded, surface, index, kind)

        return [
            web.RouteDef(
                route.method, route.path, serving(index, kind), route.kwargs | {"expect_handler": _defer_continue}
            )
            for index, route, kind in self._classified(surface)
            if kind not in (Kind.LOCAL, Kind.READ)
        ]

    def _classified(self, surface: Surface) -> list[tuple[int, web.RouteDef, Kind]]:
        routes = enumerate(surface.routes(self._roles.current))
        return [(index, route, surface.kind_of(route)) for index, route in routes]

    # Stopping.

    def close_connections(self) -> None:
        """Close each client connection after its next response, so that clients reconnect to another gateway."""
        self._is_stopping = True

    async def _counted(self, serving: Awaitable[T]) -> T:
        self._running += 1
        try:
            return await serving
        finally:
            self._running -= 1
            if not self._running:
                self._idle.set()

    async def wait_until_idle(self) -> None:
        """Wait until no request is being served."""
        while self._running:
            self._idle.clear()
            await self._idle.wait()

    # At the gateway that a request reaches first.

    async def _serve(self, surface: Surface, index: int, kind: Kind, request: web.Request) -> web.StreamResponse:
        if self._replica.lacks_majority and kind in (Kind.READ, Kind.WRITE) and self._prepares_backup(request):
            await self._await_majority()
        if kind is Kind.READ:
            return await self._reads.serve(request, partial(_handle_unless_revoked, surface, index, request))
        if kind is Kind.LOCAL:
            return await surface.handle(self._roles.current, index, request)
        _WRITE.set(request)
        kind = await self._classify_by_body(kind, request)
        if kind is Kind.IMPORT and self._replica.lacks_majority:
            await self._replica.caught_up()  # refused as soon as any other write
        if kind in (Kind.UPLOAD, Kind.IMPORT):
            return await self._run(surface, index, kind, request)
        await self._read_body(request)  # so that no slow client holds up a leadership transfer
        here = partial(self._run, surface, index, kind, request)
        there = partial(self._forward, surface.prefix, request)
        if kind is Kind.CONTROL:
            with suppress(NotLeader):  # safe to repeat: a leader that is to be removed has transferred leadership
                return await self.at_leader(here, there)
        return await self.at_leader(here, there, is_long=WAIT_S in request)

    async def _classify_by_body(self, kind: Kind, request: web.Request) -> Kind:
        if kind is not Kind.UPLOAD_OR_WRITE:
            return kind
        if not await data_transfer.has_data(request, self._limits):
            return Kind.WRITE
        await self._await_majority()  # the handler reads the image first
        return Kind.UPLOAD

    async def _await_majority(self) -> None:
        await retry_transient(
            self._replica.caught_up, lambda e: isinstance(e, NoQuorum), self._limits.upload_wait_max_s
        )

    def _prepares_backup(self, request: web.Request) -> bool:
        """Return whether the request reads or updates the image of an instance snapshot that has no data yet.

        Nova does so before it uploads, and gives up after a few seconds of errors. So these requests wait longer for a
        quorum.
        """
        resource = request.match_info.route.resource
        if request.method == "DELETE" or resource is None or resource.canonical != "/v2/images/{id}":
            return False
        try:
            image = self._roles.current.images.show(request[IDENTITY], request.match_info["id"])
        except (NotFound, Forbidden):
            return False
        return image["status"] == "queued" and is_snapshot(image)

    async def _read_body(self, request: web.Request) -> None:
        if request.body_exists:
            await whole_body(request, self._limits)

    async def at_leader(
        self, here: Callable[[], Awaitable[T]], there: Callable[[str], Awaitable[T]], *, is_long: bool = False
    ) -> T:
        """Run work at the leader: `here()` if this gateway accepts writes, else `there(leader)`, which must use
        `request_leader`.

        If no leader accepts the work within `leader_wait_s`, this raises NoQuorum, or PeerAway if the leader's API is
        unreachable. That timeout is suspended while this gateway transfers leadership.
        """
        roles = self._roles
        replica = self._replica
        left_s = self._rules.leader_wait_s
        while not roles.accepts_write(is_long=is_long):
            leader = replica.raft.leader
            version = replica.leadership.version
            if leader in self._peers.linked():
                assert leader is not None
                try:
                    return await there(leader)
                except _Misdirected:
                    if replica.leadership.version != version:
                        continue
            if left_s <= 0:
                raise self._peers.leader_unreachable() or replica.no_quorum()
            began = now()
            holds = roles.is_holding_writes
            await roles.wait_for_change(_RETRY_S)
            if not holds:
                left_s -= now() - began
        return await here()

    async def request_leader(
        self,
        leader: str,
        method: str,
        path: str,
        body: bytes | None,
        headers: list[tuple[str, str]] | None = None,
    ) -> PeerResponse:
        """Send a request to the leader and return its response. Use it only within `at_leader`, which handles retries.

        Raises OutcomeUnknown if the leader fails during a request that may have taken effect.
        """
        try:
            response = await self._peers.request(
                leader, method, path, body, headers=headers, max_s=self._rules.answer_max_s
            )
        except PeerAway as error:
            if error.is_unsent or method == "GET":
                raise _Misdirected from None
            message = (
                "the leading gateway of this zone failed during the request, which may or may not have taken effect"
            )
            raise OutcomeUnknown(message, cause=error.cause) from None
        if response.status == MISDIRECTED:
            raise _Misdirected
        if (write := _WRITE.get()) is not None and REVISION in response.headers:
            write[LEADER_CURSOR] = response.headers[REVISION]
        return response

    async def _forward(self, prefix: str, request: web.Request, leader: str) -> web.StreamResponse:
        origin = _Origin(request.get(IDENTITY), request_id(request), self._links.base(request), request.get(CALLER))
        headers = [*_headers_to_forward(request), (ORIGIN_HEADER, b64encode(msgspec.msgpack.encode(origin)).decode())]
        if self._may_use_barbican and origin.identity is not None and (tokens := client_tokens(request)):
            headers += tokens.headers.items()  # the leader uses Barbican with the client's rights
        body = await request.read() if request.body_exists else None
        response = await self.request_leader(
            leader, request.method, prefix + request.rel_url.raw_path_qs, body, headers
        )
        note(
            request,
            forwarded_to=leader,
            reason=extract_error_message(response.body) if response.status >= 400 else None,
        )
        response_headers = [
            (name, value) for name, value in response.headers.items() if name.lower() not in _CONNECTION_HEADERS
        ]
        return web.Response(status=response.status, body=response.body or None, headers=response_headers)

    # At the leader.

    async def _run(self, surface: Surface, index: int, kind: Kind, request: web.Request) -> web.StreamResponse:
        if kind is not Kind.WRITE:
            return await surface.handle(self._roles.current, index, request)
        handle = partial(_handle_unless_revoked, surface, index, request)
        return await self._roles.write(handle, is_long=WAIT_S in request)

    async def _serve_forwarded(
        self, surface: Surface, index: int, kind: Kind, request: web.Request
    ) -> web.StreamResponse:
        _restore_origin(request)
        has_data = kind in (Kind.UPLOAD, Kind.UPLOAD_OR_WRITE) and request.body_exists
        if not has_data:
            await self._read_body(request)
        if not await self._takes_forwarded(is_long=has_data or WAIT_S in request):
            return misdirected(request)
        if has_data and request.transport is not None:
            request.transport.write(b"HTTP/1.1 100 Continue\r\n\r\n")
        try:
            return await self._counted(self._run(surface, index, await self._classify_by_body(kind, request), request))
        except NotLeader:
            if kind is not Kind.CONTROL:  # control requests are safe to repeat
                raise
            return misdirected(request)

    async def _takes_forwarded(self, *, is_long: bool) -> bool:
        """Wait until no leadership transfer holds the write back, then return whether this gateway accepts it as the
        leader.
        """
        while self._roles.is_holding_writes and not self._roles.accepts_write(is_long=is_long):
            await self._roles.wait_for_change(self._rules.leader_wait_s)
        return self._roles.accepts_write(is_long=is_long)


async def _handle_unless_revoked(surface: Surface, index: int, request: web.Request, role: Role) -> web.StreamResponse:
    role.identity.revoked_tokens.check(request.get(IDENTITY))
    return await surface.handle(role, index, request)


def misdirected(request: web.Request) -> web.Response:
    response = web.Response(status=MISDIRECTED)
    if "Expect" in request.headers:  # its body will not come
        request.content.feed_eof()
        response.force_close()
    return response


async def _defer_continue(_request: web.Request) -> None:
    """Suppress aiohttp's automatic "100 Continue". It is sent later, once this gateway has accepted the request."""


def _headers_to_forward(request: web.Request) -> list[tuple[str, str]]:
    """Return the request's headers to forward to the leader. Raises BadRequest for image metadata that are not
    UTF-8.
    """
    headers = []
    for name, value in request.headers.items():
        if name.lower() in _NOT_FORWARDED:
            continue
        valid = value if value.isascii() else value.encode(errors="replace").decode()
        if valid != value and name.lower().startswith(("x-image-", "x-glance-")):
            raise BadRequest(f"the header {name:.60} must be UTF-8")
        headers.append((name, valid))
    return headers


def _restore_origin(request: web.Request) -> None:
    origin = msgspec.msgpack.decode(b64decode(request.headers[ORIGIN_HEADER]), type=_Origin)
    request[BASE_URL] = origin.base_url
    note(request, request_id=origin.request_id)
    if origin.identity is not None:
        request[IDENTITY] = origin.identity
        CURRENT_ID.set(origin.request_id)
        note(request, user=origin.identity.user, project=origin.identity.project)
    if origin.zone is not None:
        request[CALLER] = origin.zone


# The kinds of the routes whose handlers don't work `in_steps`.


def kind_in_images_api(method: str, path: str) -> Kind:
    """Classify a route of the Images API as a local read or as a write for the leader.

    Cache routes count as reads, because each gateway has its own cache, as in Glance. Some GET routes count as writes,
    because only the leader knows the limits in Keystone, the sizes of refused uploads, and the state of the uplink.
    """
    if path.startswith(ONE_PARKED_PATH):
        return Kind.WRITE
    if path.startswith("/v2/cache") or (
        method in ("GET", "HEAD") and path not in ("/v2/info/usage", REFUSED_SIZE_PATH)
    ):
        return Kind.READ
    return Kind.WRITE


def kind_for_zones(method: str, _path: str) -> Kind:
    """Classify a route of the interzone API: GET and POST are served locally, and other methods by the leader.

    A POST either reads byte ranges of image data, or asks this zone to copy an image; that transfer sends its own steps
    to the leader.
    """
    return Kind.LOCAL if method in ("GET", "POST") else Kind.WRITE


def kind_for_operators(method: str, path: str) -> Kind:
    if path.startswith("/group"):
        return Kind.LOCAL if method == "GET" else Kind.CONTROL
    if path.startswith(("/cache", "/data/scrub")) or (method != "POST" and path == REVOCATIONS_PATH):
        return Kind.LOCAL
    is_read = path.startswith(("/data/orphans", "/data/incomplete", "/salvage", "/glance/data"))
    return Kind.READ if is_read else Kind.WRITE
