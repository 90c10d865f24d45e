"""Reads many images from the registry (`raftreg.api.bulk`), preferably from a nearby peer that is not the leader."""

import time
from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass
from math import inf
from typing import Any, NamedTuple

import msgspec

from raftreg import errors
from raftreg.client.client import Client
from raftreg.client.endpoints import Endpoint
from raftreg.client.requests import Attempt, query_of
from raftreg.protocol import wire
from raftreg.wan import compression
from raftreg.wan.batch_size import BatchSize
from zonegw.errors import AnswerUnreadable, RegistryAway
from zonegw.records import BootstrapChunk, Position

# A busy peer reads a batch in small steps, between its other requests.
_BATCH_IDLE_MAX_S = 10.0
# The most images that the registry sends in one response.
_BATCH_ROWS_MAX = 2000
_PAGE_ROWS_MAX = 500
# The limit for a decompressed batch: more than a full batch plus one step of the largest images.
_BATCH_MAX_BYTES = 128 << 20

OnFailure = Callable[[Exception], Awaitable[None]]
"""A callback for a temporary failure to read a page. If it returns, the page is retried; if it raises, the read
ends.
"""


@dataclass(frozen=True, slots=True)
class Batch:
    """One page of a bulk read: still encoded images, ordered by number, as of the position `start` or later.

    `unchanged` has the numbers of the images that were omitted because they haven't changed. `next` is the number after
    which to continue, or None on the last page.
    """

    images: list[msgspec.Raw]
    unchanged: list[int]
    next: int | None
    start: Position


class Part(NamedTuple):
    """A selector for the images that have `value` in the registry's index `scope`, such as all images of one owner.

    `after` is the cursor at which a partial read resumes.
    """

    scope: str
    value: str
    after: str = ""


class BulkReads:
    """The client for reading many images from the registry. Each call may raise RegistryAway or RegistryRefused."""

    def __init__(self, client: Client, translated: Callable[[], AbstractContextManager[None]]) -> None:
        self._client = client
        self._translated = translated
        self._source: Endpoint | None = None
        self._batch_size = BatchSize(_BATCH_ROWS_MAX, client.paths)
        self._page_size = BatchSize(_PAGE_ROWS_MAX, client.paths)

    async def batch(self, after: int, since: int = 0, on_failure: OnFailure | None = None) -> Batch:
        """Read the next batch of images after the image number `after`.

        Images without a change after the revision `since` are only listed by number, in `unchanged`.
        """
        query = query_of({"after": after, "since": since})

        def request(headers: dict[str, str]) -> Awaitable[Any]:
            return self._request_from_nearest(
                Attempt("GET", f"{wire.PREFIX}/copy", query, None, self._client.headers | headers)
            )

        response, took_s = await self._read_page(request, self._batch_size, on_failure)
        try:
            unpacked = compression.decompress(response["images"], _BATCH_MAX_BYTES)
            images = msgspec.msgpack.decode(unpacked, type=list[msgspec.Raw])
            self._batch_size.record_success(len(images) + len(response["unchanged"]), took_s)
            start = wire.parse_cursor(response["start"])
            return Batch(images, response["unchanged"], response["next"], (start.epoch, start.revision))
        except (msgspec.DecodeError, LookupError, TypeError, ValueError) as error:
            raise AnswerUnreadable(f"a batch of images from the registry can't be read: {error}") from error

    async def selection(
        self, parts: list[Part], on_failure: OnFailure | None = None
    ) -> tuple[BootstrapChunk, int, str]:
        """Read one page of the images that `parts` select.

        Returns the page, the number of parts that are now completely read, and the cursor (`after`) for the next part.
        The page may include images that no part selects.
        """
        body = {"parts": [part._asdict() for part in parts]}

        def request(headers: dict[str, str]) -> Awaitable[Any]:
            return self._client.request("POST", "selection", body=body, headers=headers, safe=True, near=True)

        page, took_s = await self._read_page(request, self._page_size, on_failure)
        self._page_size.record_success(len(page["images"]), took_s)
        with self._translated():
            start = wire.parse_cursor(page["start"])
        return {"images": page["images"], "start": (start.epoch, start.revision)}, page["done"], page["after"]

    async def owner(self, image: str | int) -> str | None:
        """Fetch the owner of the image with this UUID or number; None if the image has no owner or doesn't exist."""
        with self._translated():
            try:
                response = await self._client.request("GET", f"images/{image}".lower(), near=True)
            except (errors.ImageNotFound, errors.ImageDeleted, errors.BadRequest):
                return None
        owner: str | None = response["image"]["owner"]
        return owner

    async def _read_page(
        self, request: Callable[[dict[str, str]], Awaitable[Any]], size: BatchSize, on_failure: OnFailure | None
    ) -> tuple[Any, float]:
        """Return the response to `request(headers)`, and the seconds that it took.

        A temporary failure may shrink the page `size`, and is retried if `on_failure` is given and returns.
        """
        while True:
            began = time.monotonic()
            try:
                with self._translated():
                    return await request({wire.HEADER_PAGE_ROWS: str(size.rows)}), time.monotonic() - began
            except RegistryAway as error:
                size.record_failure()
                if on_failure is None:
                    raise
                await on_failure(error)

    def _distance_s(self, endpoint: Endpoint) -> float:
        """Return a peer's round-trip time, for choosing the nearest peer.

        It is halved for the peer of the last batch, because switching peers costs another TCP slow start.
        """
        round_trip_s = endpoint.rtt_s or inf
        return round_trip_s / 2 if endpoint is self._source else round_trip_s

    async def _request_from_nearest(self, attempt: Attempt) -> Any:
        """Send the request to one registry peer after another, nearest first, and return the first successful response.

        The preferred peer, usually the leader, and peers that have recently failed come last.
        """
        endpoints = self._client.endpoints
        self._client.nearest()  # measures the peers that have failed
        failure: Exception | None = None

        def rank(peer: Endpoint) -> tuple[bool, bool, float]:
            return peer.failures > 0, peer is endpoints.preferred, self._distance_s(peer)

        for endpoint in sorted(endpoints.readers(), key=rank):
            self._source = endpoint
            try:
                return await self._client.once(attempt, endpoint, _BATCH_IDLE_MAX_S + 4 * endpoints.slack_s)
            except (errors.Unavailable, errors.TooManyRequests, errors.Indefinite) as error:
                endpoints.avoid(endpoint)
                failure = failure or error
        raise failure or errors.Unreachable("no registry peer is known to read images from")
