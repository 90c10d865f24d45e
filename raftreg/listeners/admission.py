"""The one step through which every request passes, between aiohttp's router and its handler.

It keeps the connection in use, sends the answer, and counts and logs the request. An API adds who may ask, and what
waits for what. Unless something contends, nothing here waits or sets a timer.
"""

from __future__ import annotations

import time
from collections.abc import Awaitable, Collection
from typing import NamedTuple

from aiohttp import hdrs, web
from aiohttp.typedefs import Handler, Middleware

from raftreg.listeners import request_log
from raftreg.listeners.answers import Answers, sent_at_once
from raftreg.listeners.metrics import RequestMetrics


class Route(NamedTuple):
    """`path` is the pattern, such as `/v2/images/{id}`, and `name` has the method before it."""

    name: str
    path: str | None


UNKNOWN = Route("unknown", None)
# Clients poll the same URLs, and finding a route takes as long as showing an image. So many URLs are remembered.
_URLS_MAX = 4096
_URL_CHARS_MAX = 256


class Admission:
    """`api` names the listener in the log. Routes with a path in `reads` never change anything."""

    def __init__(
        self, api: str, answers: Answers, metrics: RequestMetrics | None = None, *, reads: Collection[str] = ()
    ) -> None:
        self._answers = answers
        self._connections = answers.connections
        self._counts = metrics
        self._log = request_log.RequestLog(api, reads)
        self._routes: dict[web.AbstractRoute, Route] = {}
        self._urls: dict[tuple[str, str], tuple[web.UrlMappingMatchInfo, Handler, Route]] = {}

    def application(self, *inner: Middleware, body_max_bytes: int = 1 << 20) -> web.Application:
        """The one application, still without routes, whose requests pass this step and then the `inner` middlewares."""

        async def stamp(request: web.Request, response: web.StreamResponse) -> None:
            self.stamp(request, response)

        app = web.Application(middlewares=[self._routed, *inner], client_max_size=body_max_bytes)
        app.on_response_prepare.append(stamp)
        through_router = app._handle

        def handle(request: web.Request) -> Awaitable[web.StreamResponse]:
            message = request._message
            known = self._urls.get((message.method, message.path))
            if known is None or hdrs.EXPECT in message.headers:
                return through_router(request)
            request._match_info, handler, route = known
            return self._step(request, handler, route)

        vars(app)["_handle"] = handle  # what aiohttp's server calls
        return app

    # What an API adds.

    def rewritten(self, request: web.Request) -> web.Request | None:
        """The request that is routed and served in place of this one, if any."""
        return None

    async def answer(self, request: web.Request, handler: Handler, route: Route) -> web.StreamResponse:
        """The handler's answer, or a refusal."""
        return await handler(request)

    def without_room(self, request: web.Request, response: web.StreamResponse) -> web.StreamResponse:
        """What a caller gets who has too many answers that it has not read."""
        return response

    def stamp(self, request: web.Request, response: web.StreamResponse) -> None:
        """Add the headers of every answer, just before they are sent."""

    # The step.

    @web.middleware
    async def _routed(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        if (other := self.rewritten(request)) is not None:
            return await request.app._handle(other)
        match = request.match_info
        url = request._message.path
        route = self._routes.get(match.route) or self._route(match.route)
        comes_again = request.method == "GET" or not match  # other URLs that name something are used once
        # Requests share the match, which only an application within another one changes.
        if comes_again and route is not UNKNOWN and len(url) <= _URL_CHARS_MAX and len(match.apps) == 1:
            if len(self._urls) >= _URLS_MAX:
                self._urls.clear()
            self._urls[request.method, url] = match, handler, route
        return await self._step(request, handler, route)

    async def _step(self, request: web.Request, handler: Handler, route: Route) -> web.StreamResponse:
        began = time.perf_counter()
        try:
            with self._connections.serving(request.protocol):
                response = await self.answer(request, handler, route)
                took_s = time.perf_counter() - began
                is_begun = sent_at_once(request, response, self.stamp) or response.prepared
                if not is_begun and not self._answers.has_room(request, response):
                    response = self.without_room(request, response)
                if self._counts is not None:
                    self._counts.count(route.name, response.status, took_s)
                if not is_begun:
                    await self._answers.send(request, response)
        except BaseException as error:
            self._log.raised(request, error, began)
            raise
        self._log.answered(request, response, began)
        return response

    def _route(self, found: web.AbstractRoute) -> Route:
        if found.resource is None:  # aiohttp makes such a route for each request
            return UNKNOWN
        path = found.resource.canonical
        route = self._routes[found] = Route(f"{found.method} {path}", path)
        return route
