"""Asks all of a client's endpoints for revoked voters and observers, before its first request and then periodically.

A stolen peer hides its own revocation, so the first request waits until two configured endpoints have responded. It
then uses the connections of the poll.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Sequence
from contextlib import suppress

import msgspec

from raftreg import errors
from raftreg.client.endpoints import Endpoint
from raftreg.client.known_revocations import KnownRevocations
from raftreg.client.transport import Attempt, Transport
from raftreg.credentials.revocations import Revocation
from raftreg.protocol import wire

POLL_EVERY_S = 600.0
"""How long a client that is in use goes without a poll."""
WAIT_MAX_S = 1.0
"""How long requests wait for the first poll. Silent endpoints must not use up their deadlines."""
_RESPONSE_MAX_S = 10.0
# A peer of the previous release ignores `servers`, and responds with all revocations.
_QUERY = [("consistency", "stale"), ("servers", "true")]


class _Listing(msgspec.Struct):
    revocations: list[Revocation]


class RevocationPoll:
    """Keeps the `known` revocations of a `client` current. `configured` are the URLs in its configuration."""

    def __init__(self, client: Transport, known: KnownRevocations, configured: Sequence[str]) -> None:
        self._client = client
        self._known = known
        self._configured = frozenset(configured)
        self._due_at = -math.inf
        self._task: asyncio.Task[None] | None = None
        self._is_informed = asyncio.Event()

    async def ready(self, wait_max_s: float) -> float:
        """Start a poll if one is due, and wait for the first. Return the seconds waited."""
        began = time.monotonic()
        if began >= self._due_at:
            self._client.http()  # raises in a second event loop
            self._due_at = began + POLL_EVERY_S
            self._task = asyncio.create_task(self._poll())
        if self._is_informed.is_set():
            return 0.0
        with suppress(TimeoutError):
            async with asyncio.timeout(min(wait_max_s, WAIT_MAX_S)):
                await self._is_informed.wait()
        self._is_informed.set()
        return time.monotonic() - began

    async def close(self) -> None:
        self._due_at = math.inf
        self._is_informed.set()
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])

    async def _poll(self) -> None:
        try:
            # The second round gets the voters' URLs without the revoked peer, and ends the connection to it.
            if await self._ask_all(is_second=False):
                await self._ask_all(is_second=True)
        finally:
            self._is_informed.set()

    async def _ask_all(self, *, is_second: bool) -> bool:
        """Ask each endpoint once. In the first round, return True as soon as a response has a new revocation."""
        urls = {*self._configured, *(endpoint.url for endpoint in self._client.endpoints)}
        if len(urls) == 1:  # it would not report its own revocation
            return False
        tasks = [asyncio.create_task(self._ask(url)) for url in urls]
        responded: dict[str, Attempt] = {}
        try:
            for finished in asyncio.as_completed(tasks):
                try:
                    url, attempt, revocations = await finished
                except (errors.RegistryError, msgspec.ValidationError):
                    continue
                if self._known.add(revocations):
                    if not is_second:
                        return True
                    responded.clear()
                responded[url] = attempt
                if len(responded.keys() & self._configured) >= 2:
                    self._finish(responded)
            self._finish(responded)
            return False
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    def _finish(self, responded: dict[str, Attempt]) -> None:
        """Let requests begin. A revoked peer may have reported false voters earlier, so learn the true ones first."""
        if self._known:
            for attempt in responded.values():
                self._client.learn_voters(attempt.answered)
        self._is_informed.set()

    async def _ask(self, url: str) -> tuple[str, Attempt, list[Revocation]]:
        headers = dict(self._client.headers)
        attempt = Attempt("GET", f"{wire.PREFIX}/revocations", _QUERY, None, headers, is_single=True, learns=False)
        listing = await self._client.once(attempt, Endpoint(url), _RESPONSE_MAX_S)
        return url, attempt, msgspec.convert(listing, _Listing).revocations
