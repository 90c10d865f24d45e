"""The Images API application: its routes, and the middlewares for errors, limits, identity and headers of every
answer."""

import asyncio
import html
import logging
import re
import time
from collections.abc import Awaitable, Callable
from contextlib import nullcontext, suppress
from typing import Protocol

import orjson
from aiohttp import web
from aiohttp.typedefs import Handler, Middleware

from raftreg.console import page
from raftreg.listeners.answers import Answers
from raftreg.listeners.connections import Connections
from raftreg.listeners.decoding import Decoding
from raftreg.listeners.monitoring import PROBE_PATHS
from raftreg.listeners.request_log import CURRENT_ID, given_id, logged, note, request_id
from raftreg.listeners.shares import Shares
from raftreg.listeners.turns import Turns
from zonegw.access.policy import Policy
from zonegw.api import v1
from zonegw.api.console import Console
from zonegw.api.context import DECODING, IDENTITY, IS_STALE, WAIT_S, Links
from zonegw.api.cors import Cors
from zonegw.api.data_transfer import Downloads
from zonegw.api.discovery import CURRENT, SUPPORTED, Discovery
from zonegw.api.metadefs import MetadefsV2
from zonegw.api.monitoring import OPERATORS_ROUTES, Monitored, Monitoring, is_from_this_machine
from zonegw.api.retired import refusing_when_retired
from zonegw.api.schema import schemas_for
from zonegw.api.v1 import ImagesV1
from zonegw.api.v2 import ImagesV2
from zonegw.api.v2_cache import CacheV2
from zonegw.api.v2_import import ImportV2
from zonegw.api.v2_sharing import SharingV2
from zonegw.api.v2_tasks import TasksV2
from zonegw.config.gateway import Config
from zonegw.config.limits import Limits
from zonegw.data.image_data import ImageData
from zonegw.data.store_names import StoreNames
from zonegw.errors import (
    BadRequest,
    BodyTooLarge,
    Forbidden,
    GatewayError,
    RangeUnsatisfiable,
    Unauthenticated,
    Unavailable,
    UnsupportedMediaType,
)
from zonegw.fair_queue import PROJECT, FairQueue
from zonegw.identity.authenticator import Authenticator, Credentials
from zonegw.images.images import Images
from zonegw.images.members import Members
from zonegw.images.metadefs import Metadefs
from zonegw.imports.imports import Imports
from zonegw.metrics import TRANSFERS, GatewayMetrics

logger = logging.getLogger(__name__)

Stamp = Callable[[web.Request, web.StreamResponse], Awaitable[None]]

# The feed position of an answer. A client that sends it back never reads an older catalogue, from any gateway.
REVISION = "X-Zonegw-Revision"
# "cached": Keystone could not be asked, and the token is one that it has confirmed before.
IDENTITY_HEADER = "X-Zonegw-Identity"
IS_CACHED = web.RequestKey("is_cached", bool)
# Of one address in one iteration of the event loop. They take a quarter of a millisecond.
_HEALTH_CHECKS_AT_ONCE = 4
# Canonical paths that need no token.
OPEN_ROUTES = frozenset({
    "/", "/versions", "/v2", "/healthcheck", *PROBE_PATHS, "/zonegw/v1/openapi.json", "/{other}", *page.ROUTES,
})  # fmt: skip


class Status(Monitored, Protocol):
    """State of the gateway, and how current its catalogue is."""

    @property
    def state(self) -> str: ...

    def staleness_s(self) -> float | None: ...

    def cursor(self) -> str: ...

    async def reached(self, cursor: str) -> None: ...


def images_routes(
    config: Config, metrics: GatewayMetrics, downloads: Downloads, *, images: Images, data: ImageData,
    metadefs: Metadefs, imports: Imports, stores: StoreNames, cache: CacheV2,
) -> list[web.RouteDef]:  # fmt: skip
    """The routes that work on the zone's database."""
    limits, links = config.limits, Links(config.public_url, config.trusted_proxies)
    importing = ImportV2(images, data, imports, stores, limits)
    members = Members(images, shared_only=False)
    return [
        *ImagesV2(images, data, limits, links, downloads, importing.headers, config.show_locations).routes(),
        *importing.routes(),
        *cache.routes(),
        *TasksV2(images, imports).routes(),
        *SharingV2(images, Members(images, shared_only=True)).routes(),
        *(ImagesV1(images, data, members, limits, stores, downloads, metrics).routes() if config.v1 else ()),
        *MetadefsV2(metadefs, limits, config.projects).routes(),
    ]


def build_images_app(
    config: Config, status: Status, metrics: GatewayMetrics, routes: list[web.RouteDef], *,
    authenticator: Authenticator, connections: Connections, answers: Answers,
) -> web.Application:  # fmt: skip
    """The application of one gateway, with the `images_routes`."""
    limits = config.limits
    cors = Cors(config.cors)
    answer, stamp = _answering(status, metrics, limits, connections, answers)
    links = Links(config.public_url, config.trusted_proxies)
    app = web.Application(
        middlewares=[
            logged("images"),
            _usual_path,
            answer,
            *([cors.preflight] if config.cors.allowed_origin else []),
            refusing_when_retired(lambda: status.state, config.zone),
            _identifying(authenticator, config.policy, status, metrics, connections, links, limits),
        ],
        client_max_size=limits.json_body_max_bytes,
    )
    app[DECODING] = Decoding()
    app.on_response_prepare.extend([stamp, cors.stamp] if config.cors.allowed_origin else [stamp])
    app.add_routes(routes)
    app.add_routes(Console(config, status).routes())
    schemas = schemas_for(config.disk_formats, config.container_formats)
    app.add_routes(Discovery(links, v1.VERSIONS if config.v1 else (), schemas=schemas).routes())
    monitoring = Monitoring(status, metrics)
    app.add_routes([*monitoring.routes(), *monitoring.healthcheck_routes()])
    return app


def build_forwarded_images_app(routes: list[web.RouteDef], limits: Limits) -> web.Application:
    """For requests that another gateway of the group has admitted, and whose answers it passes on."""

    @web.middleware
    async def answer(request: web.Request, handler: Handler) -> web.StreamResponse:
        return await _answered(request, handler, limits)

    app = web.Application(middlewares=[answer])
    app[DECODING] = Decoding()
    app.add_routes(routes)
    return app


# Middlewares.


@web.middleware
async def _usual_path(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Serves `//v2/images` and `/v2.0/images` as `/v2/images`: an endpoint in a catalogue may end in a slash, or name a
    minor version."""
    url = request.rel_url
    if url.raw_path.startswith("/v2/") and "//" not in url.raw_path:
        return await handler(request)
    path = re.sub("/{2,}", "/", url.raw_path)
    version, slash, rest = path[1:].partition("/")
    if slash and version in (CURRENT, *SUPPORTED):
        path = f"/v2/{rest}"
    if path == url.raw_path:
        return await handler(request)
    return await request.app._handle(request.clone(rel_url=url.with_path(path, encoded=True, keep_query=True)))


_OF_ADDRESS = ("Host", "X-Forwarded-Host", "X-Forwarded-Proto")


def _answering(
    status: Status, metrics: GatewayMetrics, limits: Limits, connections: Connections, answers: Answers
) -> tuple[Middleware, Stamp]:
    """The outermost middleware, which turns errors into answers, and the signal handler that adds the headers of every
    answer."""

    @web.middleware
    async def answer(request: web.Request, handler: Handler) -> web.StreamResponse:
        began = time.perf_counter()
        with connections.serving(request.protocol):
            response = await _answered(request, handler, limits)
            if not answers.has_room(request, response):
                error = Unavailable("too many answers that were not read (limits.answers_max_bytes)", retry_after_s=1)
                response = _refusal(request, error)
            metrics.requests.count(_route(request), response.status, time.perf_counter() - began)
            await answers.send(request, response)
        return response

    async def stamp(request: web.Request, response: web.StreamResponse) -> None:
        staleness, headers = status.staleness_s(), response.headers
        headers["x-openstack-request-id"] = request_id(request)
        headers["X-Zonegw-State"] = status.state
        headers["X-Zonegw-Staleness"] = "unknown" if staleness is None else f"{staleness:.3f}"
        headers[REVISION] = status.cursor()
        if request.get(IS_CACHED):
            headers[IDENTITY_HEADER] = "cached"
        if request.get(IS_STALE):
            headers["X-Zonegw-Stale"] = "no-majority"

    return answer, stamp


async def _answered(request: web.Request, handler: Handler, limits: Limits) -> web.StreamResponse:
    """The handler's answer, or its error as one."""
    CURRENT_ID.set(request_id(request))
    try:
        if not "".join([request.headers.get(name, "") for name in _OF_ADDRESS]).isascii():
            raise BadRequest("the header Host must be ASCII")
        if (wait_s := _registry_wait_s(request, limits)) is not None:
            request[WAIT_S] = wait_s
        response = await handler(request)
    except web.HTTPException as error:
        response = _from_aiohttp(request, error)
    except TimeoutError:
        response = _refusal(request, Unavailable("the request took too long"))
    except GatewayError as error:
        response = _refusal(request, error)
    except web.RequestPayloadError:
        text = "the body can't be decoded: check its Transfer-Encoding"
        response = _refusal(request, BadRequest(text))
        response.force_close()  # the rest of the body would be read as the next request
    except (ConnectionResetError, asyncio.CancelledError):
        raise
    except RecursionError:
        response = _refusal(request, BadRequest("the body is nested too deeply"))
    except Exception as error:
        logger.exception("%s %s failed (%s)", request.method, request.path, request_id(request))
        note(request, reason=f"{type(error).__name__}: {error}")
        response = _text_response(request, 500, "The gateway failed to answer; its log has the reason.")
    return response


def _route(request: web.Request) -> str:
    """Method and pattern of the route: a metrics label must not contain IDs."""
    route = request.match_info.route
    return f"{route.method} {route.resource.canonical}" if route.resource is not None else "unknown"


def _identifying(
    authenticator: Authenticator,
    policy: Policy,
    status: Status,
    metrics: GatewayMetrics,
    connections: Connections,
    links: Links,
    limits: Limits,
) -> Middleware:
    """Requires a valid token for all but OPEN_ROUTES, and for OPERATORS_ROUTES an administrator's unless the client is
    on this machine. No request costs more than a few headers before that."""
    admitted, health_checks = Shares(connections.open_max), Turns(_HEALTH_CHECKS_AT_ONCE)
    running = FairQueue(limits.requests_max, "requests (limits.requests_max)")

    @web.middleware
    async def identify(request: web.Request, handler: Handler) -> web.StreamResponse:
        resource = request.match_info.route.resource
        path = None if resource is None else resource.canonical
        if path not in OPEN_ROUTES and not (path in OPERATORS_ROUTES and is_from_this_machine(request, links)):
            headers = request.headers
            proxied = links.client(request)
            sender = proxied or connections.owner(request.protocol)
            note(request, client=proxied or request.remote, global_request_id=given_id(request))
            credentials = Credentials(
                sender, headers.get("X-Auth-Token"), headers.get("X-Service-Token"), request.method, request.path
            )
            try:
                with connections.identifying(request.protocol):
                    client = await authenticator.identify(credentials)
            except GatewayError:
                await connections.turn(request.protocol)  # refusals wait for each other, not valid tokens for them
                raise
            request[IDENTITY], request[IS_CACHED] = policy.recognise(client.identity), client.is_cached
            note(request, user=client.identity.user, project=client.identity.project)
            PROJECT.set(client.identity.project)
            if client.is_cached:
                metrics.cached_identities.inc()
            connections.identified(request.protocol, f"project {client.identity.project}")
            if path in OPERATORS_ROUTES and not request[IDENTITY].is_admin:
                raise Forbidden(f"{path} is for administrators; monitoring reads it at the address monitoring.listen")
            if request.headers.get("Content-Encoding", "") not in ("", "identity"):
                raise UnsupportedMediaType("send the body without Content-Encoding")
        caller = connections.owner(request.protocol)
        if path == "/healthcheck" or path in PROBE_PATHS:  # a balancer shares its address with everybody
            await health_checks.begin(caller)
            return await handler(request)
        if IDENTITY not in request:  # a balancer may have used its connection for a busy project before
            await connections.turn(request.protocol)
            return await handler(request)
        # Requests that wait hold connections, of which other projects need some too.
        if not admitted.free_for(caller):
            raise Unavailable("too many requests are waiting (limits.connections_max); try again later")
        # Transfers have queues of their own. They take hours, and their clients poll meanwhile.
        is_transfer = f"{request.method} {path}" in TRANSFERS
        with admitted.taken(caller):
            async with nullcontext() if is_transfer else running.place(caller):
                await connections.turn(request.protocol)
                seen = request.headers.get(REVISION)
                if seen is not None and seen != "none":
                    await status.reached(seen)
                return await handler(request)

    return identify


def _registry_wait_s(request: web.Request, limits: Limits) -> float | None:
    """The seconds of `?wait=registry&timeout=SECONDS` of a write. Raises BadRequest."""
    if request.method not in ("POST", "PUT", "PATCH", "DELETE") or request.match_info.http_exception is not None:
        return None
    wait = request.query.get("wait")
    if wait not in (None, "registry"):
        raise BadRequest(f"wait must be registry, not {wait!r:.60}")
    text, longest = request.query.get("timeout"), limits.registry_wait_max_s
    if text is None:
        return longest if wait else None
    if not re.fullmatch(r"[0-9]{1,6}(\.[0-9]{1,6})?", text) or not 0 < float(text) <= longest:
        raise BadRequest(f"timeout must be a number of seconds, above 0 and at most {longest:g}, not {text!r:.60}")
    return float(text) if wait else None


# Errors.


def _refusal(request: web.Request, error: GatewayError) -> web.Response:
    note(request, code=error.code, reason=str(error))
    headers = {}
    if error.retry_after_s is not None:
        headers["Retry-After"] = str(error.retry_after_s)
    if isinstance(error, RangeUnsatisfiable):
        headers["Content-Range"] = f"bytes */{error.size}"
    if isinstance(error, Unauthenticated):
        headers["WWW-Authenticate"] = error.challenge
    return _text_response(request, error.http_status, error.message, headers, error.code)


def _from_aiohttp(request: web.Request, error: web.HTTPException) -> web.Response:
    """aiohttp's own refusals: unknown path, wrong method, body too large."""
    if error.status == 413:
        return _refusal(request, BodyTooLarge("the body is larger than this operation accepts"))
    headers = {name: error.headers[name] for name in ("Allow", "Location") if name in error.headers}
    if error.status == 405 and request.method == "OPTIONS":
        return web.Response(status=200, headers=headers)
    note(request, reason=error.reason)
    return _text_response(request, error.status, error.text or error.reason, headers)


def message_in(body: bytes) -> str:
    """The message of an error that `_text_response` has made; any other body as it is."""
    text = body.decode(errors="replace")
    if found := re.search(r"</h1>\n  (.*)<br /><br />", text, re.DOTALL):
        return html.unescape(found[1])
    with suppress(orjson.JSONDecodeError, KeyError, TypeError):
        return str(orjson.loads(text)["message"])
    return text


def _text_response(
    request: web.Request, status: int, message: str, headers: dict[str, str] | None = None, code: str = "error"
) -> web.Response:
    """An error in the form that Glance gives it, which OpenStack clients parse."""
    reason = web.Response(status=status).reason or ""
    if "application/json" in request.headers.get("Accept", ""):
        body = orjson.dumps({"code": f"{status} {reason}", "title": reason, "message": message, "error": code})
        return web.Response(status=status, body=body, content_type="application/json", headers=headers)
    title = f"{status} {reason}"
    text = (
        f"<html>\n <head>\n  <title>{title}</title>\n </head>\n <body>\n  <h1>{title}</h1>\n"
        f"  {html.escape(message, quote=False)}<br /><br />\n\n\n </body>\n</html>"
    )
    return web.Response(status=status, text=text, content_type="text/html", charset="UTF-8", headers=headers)
