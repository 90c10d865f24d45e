"""The one step through which every request passes, between aiohttp's router and its handler.

It keeps the connection in use, sends the answer, and counts and logs the request. An API adds who may ask, and what
waits for what. Unless something contends, nothing here waits or sets a timer.
"""

from __future__ import annotations

import time
from collections.abc import Collection
from typing import NamedTuple

from aiohttp import web
from aiohttp.typedefs import Handler, Middleware

from raftreg.listeners import request_log
from raftreg.listeners.answers import Answers, sent_at_once
from raftreg.listeners.metrics import RequestMetrics


class Route(NamedTuple):
    """`path` is the pattern, such as `/v2/images/{id}`, and `name` has the method before it."""

    name: str
    path: str | None


UNKNOWN = Route("unknown", None)


class Admission:
    """`api` names the listener in the log. Routes with a path in `reads` never change anything."""

    def __init__(
        self, api: str, answers: Answers, metrics: RequestMetrics | None = None, *, reads: Collection[str] = ()
    ) -> None:
        self._answers, self._connections, self._counts = answers, answers.connections, metrics
        self._log = request_log.RequestLog(api, reads)
        self._routes: dict[web.AbstractRoute, Route] = {}

    def application(self, *inner: Middleware, body_max_bytes: int = 1 << 20) -> web.Application:
        """An application without routes, whose requests pass this step and then the `inner` middlewares."""

        async def stamp(request: web.Request, response: web.StreamResponse) -> None:
            self.stamp(request, response)

        app = web.Application(middlewares=[self._step, *inner], client_max_size=body_max_bytes)
        app.on_response_prepare.append(stamp)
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
    async def _step(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        if (other := self.rewritten(request)) is not None:
            return await request.app._handle(other)
        began, found = time.perf_counter(), request.match_info.route
        route = self._routes.get(found) or self._route(found)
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
