"""The client's side of the changefeed: bootstrap, changes, and filters that are widened."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncGenerator
from typing import NotRequired, TypedDict, cast

import aiohttp
import msgpack

from raftreg import errors
from raftreg.client.endpoints import Endpoint
from raftreg.client.requests import RETRY_MAX_S, RETRY_MIN_S, Document, Requests, error_of, query_of
from raftreg.protocol import cloud_size, wire
from raftreg.protocol.feed_filter import ALL, FeedFilter
from raftreg.protocol.feed_messages import FeedMessage
from raftreg.service.backoff import Backoff
from raftreg.state.schema import Image

FEED_SILENCE_S = 3.0
"""Without a message for this long, the client changes to another peer. Heartbeats come every second or faster."""
FEED_BEHIND_S = 5.0
"""How long the client waits for a peer that lags behind what the client has already seen."""
_FEED_MESSAGE_BYTES_MAX = 64 << 20
# Another peer may answer.
_ELSEWHERE = (errors.Unavailable, errors.TooManyRequests, errors.Indefinite)
_EVERY_IMAGE = FeedFilter(kinds=frozenset({"image"}))


class BootstrapChunk(TypedDict):
    """`start` is the cursor to follow the feed from; `next` is the `after` of the next chunk, or None at the end."""

    images: list[Image]
    start: str
    next: int | None
    total: NotRequired[int]


class FeedRequests(Requests):
    """The changefeed methods of `Client`."""

    async def bootstrap(
        self,
        *,
        wanted: FeedFilter = ALL,
        known: FeedFilter | None = None,
        chunk_rows: int = 500,
        consistency: str = "linearizable",
        max_staleness: float | None = None,
    ) -> AsyncGenerator[BootstrapChunk, None]:
        """Yield all images that match `wanted` and not `known`, in chunks by number.

        Follow `changes` from the `start` of the *first* chunk, and merge by version: the feed repeats changes that
        later chunks already include.
        """
        after: int | None = 0
        start: wire.Cursor | None = None
        params: Document = {"limit": chunk_rows, "consistency": consistency, "max_staleness": max_staleness}
        params |= wanted.to_query()
        if known is not None:
            params |= (known if known != ALL else _EVERY_IMAGE).to_query("known_")
        while after is not None:
            chunk = await self.request("GET", "bootstrap", params={**params, "after": after}, near=True)
            if start is not None and wire.parse_cursor(chunk["start"]) < start:
                # Another endpoint, which lacks changes that are before the start of the feed.
                fresh = {**params, "consistency": "linearizable", "max_staleness": None}
                chunk = await self.request("GET", "bootstrap", params={**fresh, "after": after}, near=True)
            start = start or wire.parse_cursor(chunk["start"])
            yield cast(BootstrapChunk, chunk)
            after = chunk["next"]

    async def changes(
        self,
        after: str,
        *,
        wanted: FeedFilter = ALL,
        widened_from: FeedFilter | None = None,
        heartbeat_s: float = 0.5,
        brief: bool = False,
    ) -> AsyncGenerator[FeedMessage, None]:
        """Yield the changes after a cursor in order, each once, and heartbeats. Changes to another peer if needed.

        Cursors never decrease. Those of heartbeats also advance over changes that the filter excludes. Nothing is
        yielded while no peer responds, so the caller needs a timeout of its own. Raises Compacted or WrongEpoch if the
        images must be read again with `bootstrap`, and definite refusals such as Forbidden.

        `widened_from` is the consumer's former filter, if it was narrower. Then the images that it excluded come first
        (ImageAdded), followed by Filled; their cursor is `after`. Merge them by version, and keep the former filter
        stored until `filled`. The consumer itself drops the images that the new filter excludes (`FeedFilter.shows`).

        With `brief`, a gateway may get OwnRun in place of its own creates, updates and deletes.
        """
        if widened_from is not None:
            async with contextlib.aclosing(self._fill(after, wanted, widened_from)) as images:
                async for message in images:
                    yield message
        feed = _Position(wire.parse_cursor(after), wanted)
        slack_s = self.endpoints.slack_s
        backoff = Backoff(RETRY_MIN_S + slack_s, RETRY_MAX_S + cloud_size.start_spread_s(slack_s), jitter=True)
        outdated: set[str] = set()  # peers that were left in an older epoch, or are of another cluster
        while True:
            endpoint = self.nearest(outdated)
            try:
                async with contextlib.aclosing(self._follow(endpoint, feed, heartbeat_s, brief)) as messages:
                    async for message in messages:
                        backoff.reset()
                        yield message
                        if message["type"] == "heartbeat" and self.nearest(outdated) is not endpoint:
                            break
                    else:
                        self.endpoints.avoid(endpoint)
            except errors.WrongCluster:
                outdated.add(endpoint.url)
                if all(reader.url in outdated for reader in self.endpoints.readers()):
                    raise
            except errors.WrongEpoch as error:
                outdated.add(endpoint.url)
                if error.details.get("epoch", 0) >= feed.cursor.epoch or all(
                    reader.url in outdated for reader in self.endpoints.readers()
                ):
                    raise
            except (*_ELSEWHERE, aiohttp.ClientError, ConnectionError, TimeoutError) as error:
                endpoint.may_be_far |= isinstance(error, aiohttp.ConnectionTimeoutError)
                self.endpoints.avoid(endpoint)
                outdated.clear()  # they may have joined the new epoch since
            await asyncio.sleep(backoff.next_s())

    async def _fill(self, after: str, wanted: FeedFilter, known: FeedFilter) -> AsyncGenerator[FeedMessage, None]:
        """Yield the images that `wanted` includes and `known` does not. After an error it starts again."""
        backoff = Backoff(RETRY_MIN_S, RETRY_MAX_S, jitter=True)
        while True:
            try:
                # A linearizable read returns a state at or after the cursor. The feed sends later changes.
                async with contextlib.aclosing(self.bootstrap(wanted=wanted, known=known)) as chunks:
                    async for chunk in chunks:
                        backoff.reset()
                        for image in chunk["images"]:
                            yield {"type": "image", "cursor": after, "image": image}
                yield {"type": "filled", "cursor": after}
                return
            except _ELSEWHERE:
                await asyncio.sleep(backoff.next_s())

    async def _follow(
        self, endpoint: Endpoint, feed: _Position, heartbeat_s: float, brief: bool
    ) -> AsyncGenerator[FeedMessage, None]:
        """Yield the messages of one connection, from the feed's position."""
        query = {"after": str(feed.cursor), "heartbeat_s": heartbeat_s, **feed.wanted.to_query()}
        timeout = self._timeouts(endpoint.may_be_far, read_s=FEED_SILENCE_S)
        headers = self.headers | ({wire.HEADER_OWN: "brief"} if brief else {})  # old peers would refuse a parameter
        if feed.wanted.quiet:
            headers[wire.HEADER_QUIET] = "true"
        method, url, body = "GET", f"{endpoint.url}{wire.PREFIX}/changes", None
        if feed.wanted.zone is not None:
            method, body = "POST", wire.pack({"zone": feed.wanted.zone, "tenants": query.pop("tenant", [])})
            headers["Content-Type"] = wire.MSGPACK
        async with self.http().request(
            method, url, params=query_of(query), data=body, headers=headers, timeout=timeout
        ) as answer:
            if not self._any_cluster:
                self.cluster.check_response(answer.headers)
            if answer.status != 200:
                raise error_of(answer, await answer.read())
            unpacker = msgpack.Unpacker(max_buffer_size=_FEED_MESSAGE_BYTES_MAX)
            async for data in answer.content.iter_any():
                unpacker.feed(data)
                for message in unpacker:
                    if message["type"] == "error":
                        raise errors.from_fields(message["error"])
                    if feed.advance(message):
                        yield message
                    elif feed.lags_too_long():
                        return


class _Position:
    """The position of a feed. It never goes back: messages of a peer that lags behind are dropped."""

    def __init__(self, cursor: wire.Cursor, wanted: FeedFilter) -> None:
        self.cursor, self.wanted = cursor, wanted
        self._behind_since: float | None = None

    def advance(self, message: FeedMessage) -> bool:
        """Advance to the message's cursor; return whether the message is new. A heartbeat at the same cursor is."""
        cursor = wire.parse_cursor(message["cursor"])
        repeated = message["type"] != "heartbeat" and cursor == self.cursor
        if cursor < self.cursor or repeated:
            if self._behind_since is None:
                self._behind_since = time.monotonic()
            return False
        self.cursor, self._behind_since = cursor, None
        return True

    def lags_too_long(self) -> bool:
        """Whether the peer has lagged behind for too long. This restarts the measurement."""
        if self._behind_since is None or time.monotonic() - self._behind_since < FEED_BEHIND_S:
            return False
        self._behind_since = None
        return True
