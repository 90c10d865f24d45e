"""The client's side of the changefeed: it loads all images (bootstrap), and then follows their changes."""

from __future__ import annotations

import asyncio
import contextlib
import io
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator
from typing import Any, NotRequired, TypedDict, cast

import aiohttp
import msgpack

from raftreg import errors
from raftreg.client.arguments import Consistency
from raftreg.client.bodies import read_body, unpack
from raftreg.client.endpoints import Endpoint
from raftreg.client.requests import RETRY_MAX_S, RETRY_MIN_S, Document, Requests, error_of, query_of
from raftreg.protocol import cloud_size, wire
from raftreg.protocol.feed_filter import ALL, FeedFilter
from raftreg.protocol.feed_messages import FeedMessage
from raftreg.service.backoff import Backoff
from raftreg.state.schema import Image
from raftreg.wan import compression
from raftreg.wan.batch_size import BatchSize
from raftreg.wan.connector import RequestTimeout, address_of

FEED_SILENCE_S = 3.0
"""Idle timeout of the changefeed, after which the client switches to another peer. A slow link extends it.

Heartbeats come every second or faster.
"""
FEED_BEHIND_S = 5.0
"""How long the changefeed client waits for a peer that lags behind its cursor, before it tries another peer."""
_FEED_MESSAGE_BYTES_MAX = 64 << 20
# Temporary errors, after which another peer may serve the request.
_TEMPORARY_ERRORS = (errors.Unavailable, errors.TooManyRequests, errors.Indefinite)
_EVERY_IMAGE = FeedFilter(kinds=frozenset({"image"}))


class BootstrapChunk(TypedDict):
    """One chunk of the images that `bootstrap` loads.

    `start` is the cursor from which to follow the feed. `next` is the `after` parameter for the following chunk, or
    None in the last chunk.
    """

    images: list[Image]
    start: str
    next: int | None
    total: NotRequired[int]


class FeedRequests(Requests):
    """The changefeed methods of `Client`."""

    _feed_timeout: RequestTimeout | None = None

    @property
    def feed_progress(self) -> object:
        """A value that changes while the latest changefeed receives data, even within one long message."""
        return self._feed_timeout and (self._feed_timeout, self._feed_timeout.progress)

    async def bootstrap(
        self,
        *,
        wanted: FeedFilter = ALL,
        known: FeedFilter | None = None,
        chunk_rows: int = 500,
        consistency: Consistency = "linearizable",
        max_staleness: float | None = None,
        on_failure: Callable[[errors.RegistryError], Awaitable[None]] | None = None,
    ) -> AsyncGenerator[BootstrapChunk, None]:
        """Yield the existing images for a new changefeed consumer, in chunks ordered by image number.

        They match the filter `wanted`, and not `known`. Follow `changes` from the `start` of the *first* chunk, and
        keep the higher version of each image: the feed repeats changes that later chunks already include. Chunks have
        at most `chunk_rows` images, and fewer on a slow link.

        `on_failure` is awaited after a temporary error. If it returns, the bootstrap continues at the failed chunk.
        Raises WrongEpoch if the registry is restored meanwhile.
        """
        after: int | None = 0
        start: wire.Cursor | None = None
        params: Document = {"consistency": consistency, "max_staleness": max_staleness}
        params |= wanted.to_query()
        if known is not None:
            params |= (known if known != ALL else _EVERY_IMAGE).to_query("known_")
        size = BatchSize(chunk_rows, self.paths)
        while after is not None:
            began = time.monotonic()
            try:
                chunk = await self._read_chunk({**params, "limit": size.rows, "after": after}, start)
            except _TEMPORARY_ERRORS as error:
                if on_failure is None:
                    raise
                size.record_failure()
                await on_failure(error)
                continue
            size.record_success(len(chunk["images"]), time.monotonic() - began)
            start = start or wire.parse_cursor(chunk["start"])
            yield cast(BootstrapChunk, chunk)
            after = chunk["next"]

    async def _read_chunk(self, params: Document, start: wire.Cursor | None) -> Document:
        """Fetch one bootstrap chunk from a state at least as new as `start`. Raises WrongEpoch if the epoch changed."""
        chunk = await self.request("GET", "bootstrap", params=params, near=True)
        if start is not None and wire.parse_cursor(chunk["start"]) < start:
            # The chunk came from another endpoint, which lags behind the cursor at which the feed will start.
            fresh = {**params, "consistency": "linearizable", "max_staleness": None}
            chunk = await self.request("GET", "bootstrap", params=fresh, near=True)
        epoch = wire.parse_cursor(chunk["start"]).epoch
        if start is not None and epoch != start.epoch:
            raise errors.WrongEpoch(f"the registry has changed to epoch {epoch}; bootstrap again", epoch=epoch)
        return chunk

    async def changes(
        self,
        after: str,
        *,
        wanted: FeedFilter = ALL,
        widened_from: FeedFilter | None = None,
        heartbeat_s: float = 0.5,
        brief: bool = False,
    ) -> AsyncGenerator[FeedMessage, None]:
        """Yield the changes after a cursor, in order and each once, mixed with heartbeats. Fails over between peers.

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
            await self._await_revocations()
            endpoint = self.nearest(outdated)
            try:
                async with contextlib.aclosing(self._follow(endpoint, feed, heartbeat_s, brief)) as messages:
                    async for message in messages:
                        backoff.reset()
                        await self._await_revocations()  # it starts the later polls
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
                is_cursor_outdated = error.details.get("epoch", 0) >= feed.cursor.epoch
                if is_cursor_outdated or all(reader.url in outdated for reader in self.endpoints.readers()):
                    raise
            except (*_TEMPORARY_ERRORS, aiohttp.ClientError, ConnectionError, TimeoutError) as error:
                endpoint.may_be_far |= isinstance(error, aiohttp.ConnectionTimeoutError)
                self.endpoints.avoid(endpoint)
                outdated.clear()  # they may have joined the new epoch since
            await asyncio.sleep(backoff.next_s())

    async def _fill(self, after: str, wanted: FeedFilter, known: FeedFilter) -> AsyncGenerator[FeedMessage, None]:
        """Yield an ImageAdded for each image that `wanted` includes and `known` does not, and then Filled.

        Temporary errors are retried.
        """
        backoff = Backoff(RETRY_MIN_S, RETRY_MAX_S, jitter=True)
        # A linearizable read returns a state at or after the cursor. The feed sends later changes.
        chunks = self.bootstrap(wanted=wanted, known=known, on_failure=lambda _: asyncio.sleep(backoff.next_s()))
        async with contextlib.aclosing(chunks):
            async for chunk in chunks:
                backoff.reset()
                for image in chunk["images"]:
                    yield {"type": "image", "cursor": after, "image": image}
        yield {"type": "filled", "cursor": after}

    async def _follow(
        self, endpoint: Endpoint, feed: _Position, heartbeat_s: float, brief: bool
    ) -> AsyncGenerator[FeedMessage, None]:
        """Open one changefeed connection to `endpoint`, and yield the messages from the position in `feed` on."""
        query = {"after": str(feed.cursor), "heartbeat_s": heartbeat_s, **feed.wanted.to_query()}
        headers = self.headers | ({wire.HEADER_OWN: "brief"} if brief else {})
        headers[wire.HEADER_COMPRESSION] = compression.ENCODING
        if feed.wanted.quiet:
            headers[wire.HEADER_QUIET] = "true"
        method = "GET"
        url = f"{endpoint.url}{wire.PREFIX}/changes"
        body = None
        if feed.wanted.zone is not None:
            method = "POST"
            body = wire.pack({"zone": feed.wanted.zone, "tenants": query.pop("tenant", [])})
            headers["Content-Type"] = wire.MSGPACK
        timeout = RequestTimeout(
            self.paths[address_of(endpoint.url)], FEED_SILENCE_S + self.endpoints.slack_s, limits_connect=False
        )
        async with timeout:
            response = await self.http().request(
                method, url, params=query_of(query), data=body, headers=headers, timeout=self._connect_timeout(endpoint)
            )
        async with response:
            if not self._any_cluster:
                self.cluster.check_response(response.headers)
            if response.status != 200:
                async with timeout:
                    raise error_of(response, await read_body(response, timeout, self.traffic))
            self._feed_timeout = timeout
            unpacker = msgpack.Unpacker(max_buffer_size=_FEED_MESSAGE_BYTES_MAX)
            while True:
                async with timeout:
                    messages = await self._receive(response, unpacker, timeout)
                if not messages:
                    return
                for message in _decompressed(messages):
                    if message["type"] == "error":
                        raise errors.from_fields(message["error"])
                    if feed.advance(message):
                        yield message
                    elif feed.lags_too_long():
                        return

    async def _receive(
        self, response: aiohttp.ClientResponse, unpacker: msgpack.Unpacker, timeout: RequestTimeout
    ) -> list[Document]:
        """Wait for at least one whole feed message, and return all that have arrived; [] if the peer ends the feed."""
        while data := await response.content.readany():
            timeout.record_progress()
            self.traffic.received_bytes += len(data)
            unpacker.feed(data)
            if messages := list(unpacker):
                return messages
        return []


def _decompressed(messages: list[Document]) -> Iterator[Any]:
    """Yield the feed messages, replacing each message of type "compressed" by the messages that it contains."""
    for message in messages:
        if message["type"] == "compressed":
            yield from msgpack.Unpacker(io.BytesIO(unpack(message["messages"])))
        else:
            yield message


class _Position:
    """A consumer's cursor and filter in the changefeed. The cursor never decreases, even if a peer lags."""

    def __init__(self, cursor: wire.Cursor, wanted: FeedFilter) -> None:
        self.cursor = cursor
        self.wanted = wanted
        self._behind_since: float | None = None

    def advance(self, message: FeedMessage) -> bool:
        """Move the cursor to a message, and return True; return False if the message is outdated or a duplicate.

        A heartbeat at the current cursor is not a duplicate.
        """
        cursor = wire.parse_cursor(message["cursor"])
        repeated = message["type"] != "heartbeat" and cursor == self.cursor
        if cursor < self.cursor or repeated:
            if self._behind_since is None:
                self._behind_since = time.monotonic()
            return False
        self.cursor = cursor
        self._behind_since = None
        return True

    def lags_too_long(self) -> bool:
        """Return whether the peer has lagged behind the cursor for `FEED_BEHIND_S`. If so, the timer is reset."""
        if self._behind_since is None or time.monotonic() - self._behind_since < FEED_BEHIND_S:
            return False
        self._behind_since = None
        return True
