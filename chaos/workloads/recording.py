"""Clients that record every operation in the history, before the request and after the response."""

from __future__ import annotations

import asyncio
import contextlib
import re
import time
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

import aiohttp

from chaos import config
from chaos.checker.history import History
from chaos.cluster.cluster import Zone
from chaos.cluster.under_test import ClusterUnderTest
from chaos.workloads.images_api import ApiResponse, ImagesApi
from raftreg import errors
from raftreg.client.client import Client

Values = dict[str, Any]
# Like Glance, a gateway sends its error messages as HTML pages.
_MARKUP = re.compile(r"<title>.*?</title>|<[^>]+>")


class ZoneClient(ImagesApi):
    """An Images API client of one gateway that records its requests in the history.

    The default user is `demo`. With an empty `token`, each request brings its own.
    """

    def __init__(
        self,
        cluster: ClusterUnderTest,
        gateway: str,
        history: History,
        process: str,
        *,
        token: str | None = None,
        timeout_s: float = config.REQUEST_MAX_S,
    ) -> None:
        url = f"http://{cluster.wiring.listen(f'images-{gateway}')}"
        super().__init__(Zone(url, cluster.wiring.token(gateway) if token is None else token), timeout_s)
        self.gateway = gateway
        self.zone = cluster.zone_of(gateway)
        self.process = process
        self._history = history

    async def record_request(
        self,
        kind: str,
        request_values: Values,
        method: str,
        path: str,
        values: Callable[[ApiResponse], Values] = lambda _: {},
        *,
        good: Sequence[int] = (200, 201, 204),
        promised: bool = True,
        **options: Any,
    ) -> ApiResponse | None:
        """Send a request and record it in the history. Return the response if its status is in `good`, or else None.

        `request_values` are recorded for the request, and `values` extracts those of the response. `promised`: the zone
        must serve the request even while it is partitioned.
        """
        where = {"gateway": self.gateway} | ({"zone": self.zone} if promised else {})
        operation = self._history.invoke(self.process, kind, **request_values, **where)
        try:
            response = await self.request(method, path, **options)
        except aiohttp.ClientConnectorError:
            self._history.fail(operation, code="connection refused", gave_up=time.monotonic())
            return None
        except (aiohttp.ClientError, TimeoutError, OSError) as error:
            self._history.info(operation, code=type(error).__name__, gave_up=time.monotonic())
            return None
        if response.status not in good:
            record = self._history.info if response.is_indefinite else self._history.fail
            message = message_of(response)
            record(operation, code=response.status, message=message, gave_up=time.monotonic(), **_context(response))
            return None
        self._history.ok(operation, **(_context(response) | values(response)))
        return response


def message_of(response: ApiResponse) -> str:
    """Return the start of an error response's text, without markup."""
    return _shorten(_MARKUP.sub(" ", response.body.decode(errors="replace")))


def _context(response: ApiResponse) -> Values:
    """Extract the request's ID and the gateway's state, revision and staleness from the response headers."""
    context: Values = {
        "state": response.headers.get("X-Zonegw-State"),
        "revision": response.headers.get("X-Zonegw-Revision"),
    }
    with contextlib.suppress(ValueError):
        context["staleness_s"] = float(response.headers.get("X-Zonegw-Staleness", "unknown"))
    context["request_id"] = response.headers.get("X-Openstack-Request-Id")
    return context


def _shorten(message: str) -> str:
    return " ".join(message.split())[: config.HISTORY_MESSAGE_CHARACTERS_MAX]


class RegistryClient:
    """A wrapper that records the calls of a registry client in the history.

    `peer` is the only voter or observer that the client knows, if any.
    """

    def __init__(self, client: Client, history: History, process: str, peer: str | None = None) -> None:
        self._where = {"peer": peer} if peer else {}
        self.client = client
        self.process = process
        self._history = history

    async def record_call(self, kind: str, request_values: Values, call: Awaitable[Values]) -> Values | None:
        """Await a call and record it as an operation; returns its values if it was acknowledged."""
        operation = self._history.invoke(self.process, kind, **request_values, **self._where)
        try:
            response_values = await call
        except errors.RegistryError as error:
            record = self._history.fail if error.definite else self._history.info
            record(operation, code=error.code, message=_shorten(error.message), gave_up=time.monotonic())
            return None
        except asyncio.CancelledError:
            self._history.info(operation, code="cancelled")
            raise
        self._history.ok(operation, **response_values)
        return response_values
