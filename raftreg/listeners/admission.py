"""The middleware through which every API request passes, between aiohttp's router and its handler.

It marks the connection as in use, sends the response, and counts and logs the request. Each API subclasses it to add
authorization and queueing. Without contention, nothing here waits or sets a timer.
"""

from __future__ import annotations

import time
from collections.abc import Awaitable, Collection
from typing import NamedTuple

from aiohttp import hdrs, web
from aiohttp.typedefs import Handler, Middleware

from raftreg.listeners import request_log
from raftreg.listeners.metrics import RequestMetrics
from raftreg.listeners.responses import ResponseSender, try_send_directly


class Route(NamedTuple):
    """The route that a request matches. `path` is the pattern, such as `/v2/images/{id}`; `name` is "METHOD path"."""

    name: str
    path: str | None


UNKNOWN = Route("unknown", None)
# Limits of the cache of routed URLs. Clients poll the same URLs, and routing takes as long as showing an image.
_URLS_MAX = 4096
_URL_CHARS_MAX = 256


class Admission:
    """The base middleware of an HTTP API: it runs the handler, sends the response, and counts and logs the request.

    `api` names the listener in the log. `reads` lists the paths of routes that change nothing, whatever their method.
    """

    def __init__(
        self, api: str, answers: ResponseSender, metrics: RequestMetrics | None = None, *, reads: Collection[str] = ()
    ) -> None:
        self._answers = answers
        self._connections = answers.connections
        self._counts = metrics
        self._log = request_log.RequestLog(api, reads)
        self._routes: dict[web.AbstractRoute, Route] = {}
        self._urls: dict[tuple[str, str], tuple[web.UrlMappingMatchInfo, Handler, Route]] = {}

    def application(self, *inner: Middleware, body_max_bytes: int = 1 << 20) -> web.Application:
        """Create the aiohttp application, still without routes, whose requests pass this middleware and then `inner`.

        Call it only once: the cache of routed URLs belongs to one application.
        """

        async def stamp(request: web.Request, response: web.StreamResponse) -> None:
            self.stamp(request, response)

        app = web.Application(middlewares=[self._middleware, *inner], client_max_size=body_max_bytes)
        app.on_response_prepare.append(stamp)
        through_router = app._handle

        def handle(request: web.Request) -> Awaitable[web.StreamResponse]:
            message = request._message
            known = self._urls.get((message.method, message.path))
            if known is None or hdrs.EXPECT in message.headers:
                return through_router(request)
            request._match_info, handler, route = known
            return self._serve(request, handler, route)

        vars(app)["_handle"] = handle  # what aiohttp's server calls
        return app

    # Hooks for subclasses.

    def rewritten(self, request: web.Request) -> web.Request | None:
        """Return a request to route and serve in place of this one, or None to leave it unchanged. A hook for
        subclasses.
        """
        return None

    async def respond(self, request: web.Request, handler: Handler, route: Route) -> web.StreamResponse:
        """Run the handler and return its response. Subclasses override this to check, delay or refuse the request."""
        return await handler(request)

    def respond_over_budget(self, request: web.Request, response: web.StreamResponse) -> web.StreamResponse:
        """Return the response to send when the caller's unread responses exceed its memory budget.

        By default that is `response` itself; subclasses return an error instead.
        """
        return response

    def stamp(self, request: web.Request, response: web.StreamResponse) -> None:
        """Add the API's common headers to a response, just before it is sent. A hook for subclasses."""

    # The middleware itself.

    @web.middleware
    async def _middleware(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        if (other := self.rewritten(request)) is not None:
            return await request.app._handle(other)
        match = request.match_info
        url = request._message.path
        route = self._routes.get(match.route) or self._route(match.route)
        # Other URLs with path parameters are used only once, and not worth caching.
        may_recur = request.method == "GET" or not match
        # Requests can share the match, since only a nested application modifies it.
        if may_recur and route is not UNKNOWN and len(url) <= _URL_CHARS_MAX and len(match.apps) == 1:
            if len(self._urls) >= _URLS_MAX:
                self._urls.clear()
            self._urls[request.method, url] = match, handler, route
        return await self._serve(request, handler, route)

    async def _serve(self, request: web.Request, handler: Handler, route: Route) -> web.StreamResponse:
        began = time.perf_counter()
        try:
            with self._connections.serving(request.protocol):
                response = await self.respond(request, handler, route)
                took_s = time.perf_counter() - began
                is_begun = try_send_directly(request, response, self.stamp) or response.prepared
                if not is_begun and not self._answers.fits_budget(request, response):
                    response = self.respond_over_budget(request, response)
                if self._counts is not None:
                    self._counts.count(route.name, response.status, took_s)
                if not is_begun:
                    await self._answers.send(request, response)
        except BaseException as error:
            self._log.log_exception(request, error, began)
            raise
        self._log.log_response(request, response, began)
        return response

    def _route(self, matched: web.AbstractRoute) -> Route:
        if matched.resource is None:  # aiohttp makes such a route for each request
            return UNKNOWN
        path = matched.resource.canonical
        route = self._routes[matched] = Route(f"{matched.method} {path}", path)
        return route
