"""The middleware through which every API request passes, between aiohttp's router and its handler.

It marks the connection as in use, has the `scheduler` share CPU time among callers, sends the response, and counts and
logs the request. Each API subclasses it to add authorization. Without contention, nothing here waits or sets a timer.
"""

from __future__ import annotations

import time
from collections.abc import Awaitable, Collection
from functools import partial
from typing import NamedTuple

from aiohttp import web
from aiohttp.typedefs import Handler, Middleware

from raftreg.listeners import request_log, time_slices
from raftreg.listeners.metrics import RequestMetrics
from raftreg.listeners.responses import SENDER, ResponseSender
from raftreg.listeners.scheduler import SLICE_S, Work
from raftreg.service.aiohttp_internals import RouteCache, try_send_directly
from raftreg.service.cpu_time import measured


class Route(NamedTuple):
    """The route that a request matches. `path` is the pattern, such as `/v2/images/{id}`; `name` is "METHOD path"."""

    name: str
    path: str | None


UNKNOWN = Route("unknown", None)
READ_METHODS = frozenset({"GET", "HEAD"})
# How long a read waits for its long work to begin. Only a load far above a night of backups lasts that long.
_WAIT_MAX_S = 120.0


class Admission:
    """The base middleware of an HTTP API: it runs the handler, sends the response, and counts and logs the request.

    `api` names the listener in the log. `reads` lists the paths of routes that change nothing, whatever their method.
    It supplies the scheduler's `Rules`.
    """

    slice_s = SLICE_S
    long_max = 2

    def __init__(
        self, api: str, answers: ResponseSender, metrics: RequestMetrics | None = None, *, reads: Collection[str] = ()
    ) -> None:
        self._answers = answers
        self._connections = answers.connections
        self._counts = metrics
        self._reads = reads
        self._log = request_log.RequestLog(api, reads)
        self._routes: dict[web.AbstractRoute, Route] = {}

    def application(self, *inner: Middleware, body_max_bytes: int = 1 << 20) -> web.Application:
        """Create an aiohttp application without routes, whose requests pass this middleware and then `inner`."""

        @web.middleware
        async def admit(request: web.Request, handler: Handler) -> web.StreamResponse:
            if (other := self.rewritten(request)) is not None:
                return await cache.handle(other)
            matched = request.match_info.route
            serve = partial(self._serve, handler, self._routes.get(matched) or self._route(matched))
            cache.remember(request, serve)
            return await serve(request)

        async def stamp(request: web.Request, response: web.StreamResponse) -> None:
            self.stamp(request, response)

        app = web.Application(middlewares=[admit, *inner], client_max_size=body_max_bytes)
        app.on_response_prepare.append(stamp)
        app[SENDER] = self._answers
        cache = RouteCache(app)
        return app

    # Hooks for subclasses.

    def rewritten(self, request: web.Request) -> web.Request | None:
        """Return a request to route and serve in place of this one, or None to leave it unchanged. A hook for
        subclasses.
        """
        return None

    async def respond(self, request: web.Request, handler: Handler, route: Route) -> web.StreamResponse:
        """Wait for a turn, run the handler, and return its response. Subclasses override this to add their checks."""
        await self._connections.wait_for_turn(request.protocol)
        return await handler(request)

    def is_read(self, request: web.Request) -> bool:
        """Return whether the request changes nothing, so that it may be dropped or refused at any time."""
        if request.method in READ_METHODS:
            return True
        resource = request.match_info.route.resource
        return resource is None or resource.canonical in self._reads

    def wait_max_s(self, request: web.Request) -> float | None:
        """Return how long a read may still wait before its long work begins, or None if it is never refused."""
        return _WAIT_MAX_S

    def respond_over_budget(self, request: web.Request, response: web.StreamResponse) -> web.StreamResponse:
        """Return the response to send when the caller's unread responses exceed its memory budget.

        By default that is `response` itself; subclasses return an error instead.
        """
        return response

    def stamp(self, request: web.Request, response: web.StreamResponse) -> None:
        """Add the API's common headers to a response, just before it is sent. A hook for subclasses."""

    # The middleware itself.

    def _serve(self, handler: Handler, route: Route, request: web.Request) -> Awaitable[web.StreamResponse]:
        work = Work(self._connections.scheduler, self, request)
        return measured(self._serve_as(work, handler, route, request), work)

    async def _serve_as(self, work: Work, handler: Handler, route: Route, request: web.Request) -> web.StreamResponse:
        began = time.perf_counter()
        time_slices.WORK.set(work)
        try:
            with self._connections.serving(request.protocol, work):
                response = await self.respond(request, handler, route)
                took_s = time.perf_counter() - began
                if request.method not in READ_METHODS:
                    request_log.mark_effect(request, response)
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
        finally:
            work.request = None
            if work.reserved is not None:
                self._answers.release(*work.reserved)
        self._log.log_response(request, response, began)
        return response

    def _route(self, matched: web.AbstractRoute) -> Route:
        if matched.resource is None:  # aiohttp makes such a route for each request
            return UNKNOWN
        path = matched.resource.canonical
        route = self._routes[matched] = Route(f"{matched.method} {path}", path)
        return route
