"""The sources of a fetch: the caches of the other gateways of this zone first, and then a pull from other zones."""

import time
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing, nullcontext, suppress
from dataclasses import dataclass
from typing import Protocol

from zonegw.blobs.data import Stream
from zonegw.blobs.remote import delta
from zonegw.blobs.remote.expected import Copy, Expected
from zonegw.blobs.remote.link import Link
from zonegw.blobs.remote.pull import Pull
from zonegw.blobs.stores import OwnStores
from zonegw.errors import DataUnavailable, GatewayError
from zonegw.fair_queue import PROJECT, FairQueue
from zonegw.records import Image

# Transfers at once from one kind of source. Each holds about 2 MiB, and the 16 of one project fill a link.
FETCHES_MAX = 32


@dataclass(slots=True)
class Progress:
    """One transfer, whose next byte is at `offset`. `wanted` says whether a client waits for it."""

    expected: Expected
    offset: int
    wanted: bool = False
    has_begun: bool = False

    @property
    def is_complete(self) -> bool:
        return self.offset >= self.expected.size


class Siblings(Protocol):
    """The caches of the other gateways of this zone."""

    async def find(self, key: str) -> Stream | None:
        """The complete data with this key."""
        ...

    def follow(self, progress: Progress) -> AsyncGenerator[bytes]:
        """The next bytes, from the gateway that fetches these data for the zone. Ends early if no other one does."""
        ...


class Receiver:
    """Receives data for the cache. `find` returns the catalogue's image with a UUID."""

    def __init__(
        self, link: Link, own: OwnStores, find: Callable[[str], Image | None], siblings: Siblings | None = None
    ) -> None:
        self._link = link
        self._own = own
        self._find = find
        self.siblings = siblings
        # Separate places: fetches that wait for a broken link must not hold up what this zone has.
        self._near = FairQueue(FETCHES_MAX, "fetches")
        self._far = FairQueue(FETCHES_MAX, "fetches")
        # Until when the siblings are not asked for an image.
        self._doubted: dict[Expected, float] = {}

    async def receive(self, progress: Progress, keep: Callable[[bytes], Awaitable[None]]) -> None:
        """Give the rest of the data to `keep`. Raises its errors, and Unavailable."""

        async def drain(pieces: AsyncGenerator[bytes]) -> None:
            async with aclosing(pieces):
                async for piece in pieces:
                    await keep(piece)

        if (siblings := self._trusted(progress.expected)) is not None:
            async with self._near.place(PROJECT.get()):
                await drain(self.from_siblings(progress))
            await drain(_counted(progress, siblings.follow(progress)))
        if not progress.is_complete:
            self._link.in_order(_there(progress.expected), is_new=not progress.has_begun)  # no wait only to fail then
            async with self._far.place(PROJECT.get()):
                await drain(self.from_zones(progress))

    def distrust(self, expected: Expected) -> None:
        """Other data came than the image has: the next transfers skip the siblings, and begin with another copy."""
        now = time.monotonic()
        link = self._link
        link.distrust(expected.uuid, link.in_order(_there(expected), is_new=False)[0])
        self._doubted = {one: until for one, until in self._doubted.items() if until > now}
        self._doubted[expected] = now + link.limits.fetch_outage_max_s

    def _trusted(self, expected: Expected) -> Siblings | None:
        return None if self._doubted.get(expected, 0) > time.monotonic() else self.siblings

    async def from_siblings(self, progress: Progress) -> AsyncGenerator[bytes]:
        """As much as complete files in the caches of the other gateways give. It works while the zone is cut off."""
        expected = progress.expected
        for copy in expected.copies:
            while (siblings := self._trusted(expected)) is not None and not progress.is_complete:
                before = progress.offset
                found = await siblings.find(copy.key)
                if found is not None and found.size == expected.size:
                    body = found.read(before, found.size, self._link.limits.data_chunk_bytes)
                    with suppress(GatewayError):
                        async with aclosing(_counted(progress, body)) as pieces:
                            async for piece in pieces:
                                yield piece
                if progress.offset == before:
                    break

    async def from_zones(self, progress: Progress, *, needs_all: bool = True) -> AsyncGenerator[bytes]:
        """The rest of the data. The image of a server builds on the chunks that this zone has; for other images, and
        for a client that wants only a part, the lists would seldom save what they cost. Raises DataUnavailable."""
        expected = progress.expected
        own = self._own
        image = self._find(progress.expected.uuid)
        pull = Pull(self._link, _there(expected), expected.size, lambda: progress.wanted, has_begun=progress.has_begun)
        store = min(own.deduplicating, key=lambda name: (name != own.default, name), default=None)
        is_of_server = image is not None and "instance_uuid" in image["properties"]
        chunks = own.known(store, image) if store and image and is_of_server and needs_all else nullcontext()
        body = delta.rest(pull, chunks, progress.offset, self._link.limits.fetch_idle_max_s)
        async with aclosing(_counted(progress, body)) as pieces:
            async for piece in pieces:
                yield piece


def _there(expected: Expected) -> list[Copy]:
    return [copy for copy in expected.copies if not copy.is_lost]


async def _counted(progress: Progress, body: AsyncGenerator[bytes]) -> AsyncGenerator[bytes]:
    async with aclosing(body):
        async for piece in body:
            if progress.offset + len(piece) > progress.expected.size:
                raise DataUnavailable("another gateway sent more bytes than the image has")
            progress.offset = progress.offset + len(piece)
            progress.has_begun = True
            yield piece
