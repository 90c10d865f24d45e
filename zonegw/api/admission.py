"""Admission to the Images API: authentication, fair queueing of requests, and the headers of every response."""

import re
from email.utils import formatdate
from typing import Protocol

from aiohttp import web
from aiohttp.typedefs import Handler

from raftreg.console import page
from raftreg.listeners.admission import READ_METHODS, Admission, Route
from raftreg.listeners.monitoring import PROBE_PATHS
from raftreg.listeners.request_log import CURRENT_ID, given_id, notes_of, request_id
from raftreg.listeners.responses import ResponseSender
from raftreg.listeners.shares import Shares
from raftreg.service.known_time import known_time
from zonegw.api.context import IDENTITY, IS_STALE, LEADER_CURSOR, WAIT_S, Links
from zonegw.api.cors import Cors, is_preflight
from zonegw.api.data_transfer import discard_refused_body
from zonegw.api.discovery import CURRENT, SUPPORTED
from zonegw.api.monitoring import OPERATORS_ROUTES, Monitored, is_from_this_machine
from zonegw.api.refusals import error_response
from zonegw.api.retired import is_still_served
from zonegw.config.gateway import Config
from zonegw.config.limits import Limits
from zonegw.errors import BadRequest, Forbidden, GatewayError, Unavailable, UnsupportedMediaType, ZoneRetired
from zonegw.fair_queue import PROJECT, FairQueue
from zonegw.identity.authenticator import Authenticator, Client, Credentials
from zonegw.metrics import TRANSFERS, GatewayMetrics

# The header with a response's changefeed position. A client that sends it back never reads an older catalogue, from any
# gateway.
REVISION = "X-Zonegw-Revision"
# This header is "cached" if Keystone was unavailable, and the token was accepted because Keystone confirmed it earlier.
IDENTITY_HEADER = "X-Zonegw-Identity"
_IS_CACHED = web.RequestKey("is_cached", bool)
# These never wait behind other requests. All clients of a load balancer share its address and connections.
_URGENT_ROUTES = frozenset({"/healthcheck", *PROBE_PATHS})
# Canonical paths that need no token.
OPEN_ROUTES = frozenset(
    {
        "/",
        "/versions",
        "/v2",
        "/healthcheck",
        *PROBE_PATHS,
        "/zonegw/v1/openapi.json",
        "/{other}",
        *page.ROUTES,
    }
)
_WRITES = frozenset({"POST", "PUT", "PATCH", "DELETE"})
# The HTTP statuses after which OpenStack's clients retry a request automatically.
_RETRIED_STATUSES = (401, 503)


class Status(Monitored, Protocol):
    """The gateway's state and the staleness of its catalogue, as request admission needs them."""

    @property
    def state(self) -> str: ...

    def is_retired(self) -> bool: ...

    def staleness_s(self) -> float | None: ...

    def cursor(self) -> str: ...

    async def reached(self, cursor: str) -> None: ...


class ImagesAdmission(Admission):
    """Authenticates and queues each request to the Images API before its handler runs.

    `OPEN_ROUTES` and CORS preflights need no authentication. `OPERATORS_ROUTES` are for administrators, and for any
    client on this machine. Before authentication, a request costs little more than reading a few headers.
    """

    def __init__(
        self,
        config: Config,
        status: Status,
        metrics: GatewayMetrics,
        authenticator: Authenticator,
        answers: ResponseSender,
    ) -> None:
        super().__init__("images", answers, metrics.requests)
        self._config = config
        self._status = status
        self._metrics = metrics
        self._authenticator = authenticator
        self._cors = Cors(config.cors)
        self._links = Links(config.public_url, config.trusted_proxies)
        self.slice_s = config.limits.list_turn_max_s
        self.long_max = config.limits.lists_running_max
        # Requests that arrive together with the same token share one token check.
        self._moment: object = None
        self._clients_by_token: dict[str | None, Client | None] = {}
        # Waiting requests hold connections, so each project gets only a share of the connection limit.
        self._admitted = Shares(self._connections.open_max)
        self._running = FairQueue(config.limits.requests_max, "requests (limits.requests_max)")

    def rewritten(self, request: web.Request) -> web.Request | None:
        """Return the request with a normalized path, or None if its path needs no change.

        `//v2/images` and `/v2.0/images` become `/v2/images`, because an endpoint in Keystone's service catalogue may
        end in a slash or name a minor version.
        """
        url = request.rel_url
        given = url.raw_path
        if given.startswith("/v2/") and "//" not in given:
            return None
        path = re.sub("/{2,}", "/", given)
        version, slash, rest = path[1:].partition("/")
        if slash and version in (CURRENT, *SUPPORTED):
            path = f"/v2/{rest}"
        return None if path == given else request.clone(rel_url=url.with_path(path, encoded=True, keep_query=True))

    async def respond(self, request: web.Request, handler: Handler, route: Route) -> web.StreamResponse:
        path = route.path
        try:
            prepare_request(request, self._config.limits)
            if request.method == "OPTIONS" and is_preflight(request):
                await self._connections.wait_for_turn(request.protocol)
                return self._cors.permit(request)
            if self._status.is_retired() and not is_still_served(request.path):
                raise ZoneRetired(self._config.zone)
            if path in OPEN_ROUTES or (path in OPERATORS_ROUTES and is_from_this_machine(request, self._links)):
                await self._connections.wait_for_turn(request.protocol, is_urgent=path in _URGENT_ROUTES)
                return await handler(request)
            client = self._known_client(request) or await self._authenticate(request)
            caller = self._admit(request, client, path)
            needs_slot = request.method not in READ_METHODS and route.name not in TRANSFERS
            return await self._queue_and_handle(request, handler, caller, needs_slot)
        except ConnectionResetError:
            raise
        except Exception as error:
            refusal = error_response(request, error)
        if refusal.status in _RETRIED_STATUSES and route.name in TRANSFERS and request.method in _WRITES:
            await discard_refused_body(request, self._config.limits)
        return refusal

    def respond_over_budget(self, request: web.Request, response: web.StreamResponse) -> web.StreamResponse:
        error = Unavailable(
            "too many responses are waiting for clients to read them (limits.answers_max_bytes); try again later",
            retry_after_s=1,
        )
        return error_response(request, error)

    def stamp(self, request: web.Request, response: web.StreamResponse) -> None:
        status = self._status
        headers = response.headers
        staleness = status.staleness_s()
        headers["x-openstack-request-id"] = request_id(request)
        headers["X-Zonegw-State"] = status.state
        headers["X-Zonegw-Staleness"] = "unknown" if staleness is None else f"{staleness:.3f}"
        present = set(request)  # looking up a missing key at the request raises an exception, which is slow
        headers[REVISION] = (LEADER_CURSOR in present and request[LEADER_CURSOR]) or status.cursor()
        if _IS_CACHED in present:
            headers[IDENTITY_HEADER] = "cached"
        if IS_STALE in present and request[IS_STALE]:
            headers["X-Zonegw-Stale"] = "no-majority"
        if known_time.is_wall_clock_behind():  # `zonegw server` dates backups and deletions by this header
            headers["Date"] = formatdate(known_time.now_s(), usegmt=True)
        if self._config.cors.allowed_origin:
            self._cors.add_headers(request, response)

    # Authentication.

    def _known_client(self, request: web.Request) -> Client | None:
        """Return the request's client if its token is static or was recently validated, and needs no further checks
        (for a service token, access rules or a missing project). After None, the caller must use `_authenticate`.

        Also adds the client's address and global request ID to the request's log fields.
        """
        headers = request.headers
        notes = notes_of(request)
        if self._config.trusted_proxies:
            notes["client"] = self._links.client(request) or request.remote
        notes["global_request_id"] = given_id(request)
        if "X-Service-Token" in headers:
            return None
        if (moment := self._connections.moment()) != self._moment:
            self._moment = moment
            self._clients_by_token = {}
        token = headers.get("X-Auth-Token")
        if token not in self._clients_by_token:
            self._clients_by_token[token] = self._authenticator.known(token)
        return self._clients_by_token[token]

    async def _authenticate(self, request: web.Request) -> Client:
        """Authenticate the request, calling Keystone if necessary. Raises the errors of `Authenticator.identify`."""
        connections = self._connections
        headers = request.headers
        sender = self._links.client(request) or connections.owner(request.protocol)
        credentials = Credentials(
            sender, headers.get("X-Auth-Token"), headers.get("X-Service-Token"), request.method, request.path
        )
        try:
            with connections.identifying(request.protocol):
                return await self._authenticator.identify(credentials)
        except GatewayError:
            # Refusals queue behind each other, so that they don't delay requests with valid tokens.
            await connections.wait_for_turn(request.protocol)
            raise

    def _admit(self, request: web.Request, client: Client, path: str | None) -> str:
        """Attach the client's identity to the request, and return its key for fair queueing, the string "project <ID>".

        Raises Forbidden if the route needs an administrator, and UnsupportedMediaType for a compressed body.
        """
        who = request[IDENTITY] = self._config.policy.resolve_admin(client.identity)
        notes = notes_of(request)
        caller = f"project {who.project}"
        notes["user"] = who.user
        notes["project"] = who.project
        PROJECT.set(who.project)
        if client.is_cached:
            request[_IS_CACHED] = True
            self._metrics.cached_identities.inc()
        self._connections.assign_caller(request.protocol, caller)
        if path in OPERATORS_ROUTES and not who.is_admin:
            raise Forbidden(f"{path} is for administrators; monitoring reads it at the address monitoring.listen")
        if request.headers.get("Content-Encoding", "") not in ("", "identity"):
            raise UnsupportedMediaType("send the body without Content-Encoding")
        return caller

    # Queueing.

    async def _queue_and_handle(
        self, request: web.Request, handler: Handler, caller: str, needs_slot: bool
    ) -> web.StreamResponse:
        """Queue the request fairly among projects, and then run its handler. Raises Unavailable if too many requests
        wait.

        With `needs_slot`, the request holds a slot of `limits.requests_max`. Reads don't, since waiting lists would
        take them all. Nor do data transfers: they have their own queues and can take hours.
        """
        if not self._admitted.take_if_free(caller):
            raise Unavailable("too many requests are waiting (limits.connections_max); try again later")
        has_slot = False
        try:
            if needs_slot and not self._running.take_if_free(caller):
                await self._running.take(caller)
            has_slot = needs_slot
            await self._connections.wait_for_turn(request.protocol)
            if (client_cursor := request.headers.get(REVISION, "none")) != "none":
                await self._status.reached(client_cursor)
            return await handler(request)
        finally:
            if has_slot:
                self._running.release(caller)
            self._admitted.release(caller)


def prepare_request(request: web.Request, limits: Limits) -> None:
    """Prepare a request for its handler: set the request ID for logging, validate the host headers, and parse
    `?wait=registry`. Raises BadRequest.

    Requests that another gateway of the group has forwarded need this too.
    """
    CURRENT_ID.set(request_id(request))
    header = request.headers.get
    if not (header("Host", "") + header("X-Forwarded-Host", "") + header("X-Forwarded-Proto", "")).isascii():
        raise BadRequest("the header Host must be ASCII, as must X-Forwarded-Host and X-Forwarded-Proto")
    if request.method in _WRITES:
        wait_s = _registry_wait_s(request, limits)
        if wait_s is not None:
            request[WAIT_S] = wait_s


def _registry_wait_s(request: web.Request, limits: Limits) -> float | None:
    """Return how many seconds a write should wait for the registry, according to `?wait=registry&timeout=SECONDS`.

    Returns None if the client doesn't want to wait. Raises BadRequest for invalid values.
    """
    if not request.rel_url.raw_query_string or request.match_info.http_exception is not None:
        return None
    wait = request.query.get("wait")
    if wait not in (None, "registry"):
        raise BadRequest(f"the query parameter wait must be registry, not {wait!r:.60}")
    text = request.query.get("timeout")
    longest = limits.registry_wait_max_s
    if text is None:
        return longest if wait else None
    if not re.fullmatch(r"[0-9]{1,6}(\.[0-9]{1,6})?", text) or not 0 < float(text) <= longest:
        raise BadRequest(f"timeout must be a number of seconds, above 0 and at most {longest:g}, not {text!r:.60}")
    return float(text) if wait else None
