"""Reads of many images from the registry (`raftreg.api.bulk`). They go to the leader only if no other peer answers."""

from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass
from math import inf
from typing import Any, NamedTuple

import msgspec
import zstandard

from raftreg import errors
from raftreg.client.client import Client
from raftreg.client.requests import Attempt, query_of
from raftreg.protocol import wire
from zonegw.errors import AnswerUnreadable
from zonegw.records import BootstrapChunk, Position

# For one batch at 150 kbit/s.
_BATCH_MAX_S = 30.0
# Above a full batch and one more step of the largest images.
_BATCH_MAX_BYTES = 128 << 20


class NoBulkReads(Exception):
    """The peers that answer have an earlier release."""


@dataclass(frozen=True, slots=True)
class Batch:
    """Images by number, each still encoded, as of `start` or later. `next` is None after the last one."""

    images: list[msgspec.Raw]
    unchanged: list[int]
    next: int | None
    start: Position


class Part(NamedTuple):
    """The images with a value in one of the registry's indexes."""

    scope: str
    value: str
    after: str = ""


class BulkReads:
    """All calls raise RegistryAway and RegistryRefused."""

    def __init__(self, client: Client, translated: Callable[[], AbstractContextManager[None]]) -> None:
        self._client, self._translated = client, translated

    async def batch(self, after: int, since: int = 0) -> Batch:
        """The images after a number; those without a change after the revision `since` are `unchanged`. Raises
        NoBulkReads."""
        query = query_of({"after": after, "since": since})
        with self._translated():
            answer = await self._ask(Attempt("GET", f"{wire.PREFIX}/copy", query, None, dict(self._client.headers)))
        try:
            if not 0 < zstandard.frame_content_size(answer["images"]) <= _BATCH_MAX_BYTES:
                raise ValueError("it is too large")
            images = msgspec.msgpack.decode(zstandard.decompress(answer["images"]), type=list[msgspec.Raw])
            start = wire.parse_cursor(answer["start"])
            return Batch(images, answer["unchanged"], answer["next"], (start.epoch, start.revision))
        except (zstandard.ZstdError, msgspec.DecodeError, LookupError, TypeError, ValueError) as error:
            raise AnswerUnreadable(f"a batch of images from the registry can't be read: {error}") from error

    async def selection(self, parts: list[Part]) -> tuple[BootstrapChunk, int, str]:
        """A page of images, how many parts it completes, and the new `after` of the next one. Some images may belong to
        no part."""
        body = {"parts": [part._asdict() for part in parts]}
        with self._translated():
            page = await self._client.request("POST", "selection", body=body, safe=True, near=True)
            start = wire.parse_cursor(page["start"])
        return {"images": page["images"], "start": (start.epoch, start.revision)}, page["done"], page["after"]

    async def owner(self, image: str | int) -> str | None:
        """Of the image with this UUID or number; None also if there is no such image."""
        with self._translated():
            try:
                found = await self._client.request("GET", f"images/{image}".lower(), near=True)
            except (errors.ImageNotFound, errors.ImageDeleted, errors.BadRequest):
                return None
        owner: str | None = found["image"]["owner"]
        return owner

    async def _ask(self, attempt: Attempt) -> Any:
        """Ask each peer once, the nearest first."""
        endpoints = self._client.endpoints
        self._client.nearest()  # measures those that have failed
        failure: Exception | None = None
        for endpoint in sorted(
            endpoints.readers(), key=lambda one: (one.failures > 0, one is endpoints.preferred, one.rtt_s or inf)
        ):
            try:
                return await self._client.once(attempt, endpoint, _BATCH_MAX_S)
            except errors.NotFound:
                failure = NoBulkReads("the registry has an earlier release")
            except (errors.Unavailable, errors.TooManyRequests, errors.Indefinite) as error:
                endpoints.avoid(endpoint)
                failure = failure or error
        raise failure or errors.Unreachable("no peer is known")
