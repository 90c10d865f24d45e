"""Receives data for the cache: first from the caches of this zone's other gateways, and then from other zones."""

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

# Concurrent transfers from one kind of source. Each holds about 2 MiB, and one project's share of 16 fills a link.
FETCHES_MAX = 32


@dataclass(slots=True)
class Progress:
    """The progress of one fetch: `offset` is the next byte to receive, and `wanted` means that a client is waiting."""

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
        """Return a stream of the key's data if another gateway has them completely cached; otherwise None."""
        ...

    def follow(self, progress: Progress) -> AsyncGenerator[bytes]:
        """Stream the remaining bytes from the gateway that fetches these data for the whole zone.

        The stream ends early if no other gateway fetches them.
        """
        ...


class Receiver:
    """Receives image data for the cache from this zone's other gateways, or else from other zones.

    `find` looks up an image in the catalogue.
    """

    def __init__(
        self, link: Link, own: OwnStores, find: Callable[[str], Image | None], siblings: Siblings | None = None
    ) -> None:
        self._link = link
        self._own = own
        self._find = find
        self.siblings = siblings
        self.checksums = own.checksums
        # Separate queues: fetches that wait for a broken link must not delay fetches within this zone.
        self._near = FairQueue(FETCHES_MAX, "fetches")
        self._far = FairQueue(FETCHES_MAX, "fetches")
        # For data that arrived corrupt, until when the other gateways' caches are skipped.
        self._skip_siblings_until: dict[Expected, float] = {}

    async def receive(self, progress: Progress, keep: Callable[[bytes], Awaitable[None]]) -> None:
        """Receive the data from `progress.offset` on, and pass each piece to `keep`.

        Raises Unavailable, and the errors of `keep`.
        """

        async def drain(pieces: AsyncGenerator[bytes]) -> None:
            async with aclosing(pieces):
                async for piece in pieces:
                    await keep(piece)

        if (siblings := self._usable_siblings(progress.expected)) is not None:
            async with self._near.slot(PROJECT.get()):
                await drain(self.from_siblings(progress))
            await drain(_counted(progress, siblings.follow(progress)))
        if not progress.is_complete:
            # Raises at once if all sources are unreachable, instead of after waiting in the queue.
            self._link.in_order(_available_copies(progress.expected), is_new=not progress.has_begun)
            async with self._far.slot(PROJECT.get()):
                await drain(self.from_zones(progress))

    def distrust(self, expected: Expected) -> None:
        """React to data with a wrong digest: for a while, skip the other gateways' caches, and prefer another copy."""
        now = time.monotonic()
        link = self._link
        link.distrust(expected.uuid, link.in_order(_available_copies(expected), is_new=False)[0])
        self._skip_siblings_until = {data: until for data, until in self._skip_siblings_until.items() if until > now}
        self._skip_siblings_until[expected] = now + link.limits.fetch_outage_max_s

    def _usable_siblings(self, expected: Expected) -> Siblings | None:
        return None if self._skip_siblings_until.get(expected, 0) > time.monotonic() else self.siblings

    async def from_siblings(self, progress: Progress) -> AsyncGenerator[bytes]:
        """Yield as much of the remaining data as the other gateways' cached files provide. This works during a
        partition.
        """
        expected = progress.expected
        for copy in expected.copies:
            while (siblings := self._usable_siblings(expected)) is not None and not progress.is_complete:
                before = progress.offset
                stream = await siblings.find(copy.key)
                if stream is not None and stream.size == expected.size:
                    body = stream.read(before, stream.size, self._link.limits.data_chunk_bytes)
                    with suppress(GatewayError):
                        async with aclosing(_counted(progress, body)) as pieces:
                            async for piece in pieces:
                                yield piece
                if progress.offset == before:
                    break

    async def from_zones(self, progress: Progress, *, needs_all: bool = True) -> AsyncGenerator[bytes]:
        """Yield the remaining data from other zones. Raises DataUnavailable.

        For a server's image, chunks that a deduplicating store here has from related images are not transferred. That
        is not tried for other images, or if the reader stops before the end (`needs_all` is false): the chunk lists
        would rarely save as much as they cost.
        """
        expected = progress.expected
        own = self._own
        image = self._find(progress.expected.uuid)
        pull = Pull(
            self._link,
            _available_copies(expected),
            expected.size,
            lambda: progress.wanted,
            has_begun=progress.has_begun,
        )
        preferred = own.default_for(image["properties"] if image else {})
        store = min(own.deduplicating, key=lambda name: (name != preferred, name), default=None)
        is_of_server = image is not None and "instance_uuid" in image["properties"]
        chunks = own.known(store, image) if store and image and is_of_server and needs_all else nullcontext()
        body = delta.read_from(pull, chunks, progress.offset, self._link.limits.fetch_idle_max_s)
        async with aclosing(_counted(progress, body)) as pieces:
            async for piece in pieces:
                yield piece


def _available_copies(expected: Expected) -> list[Copy]:
    return [copy for copy in expected.copies if not copy.is_lost]


async def _counted(progress: Progress, body: AsyncGenerator[bytes]) -> AsyncGenerator[bytes]:
    async with aclosing(body):
        async for piece in body:
            if progress.offset + len(piece) > progress.expected.size:
                raise DataUnavailable("another gateway sent more bytes than the image has")
            progress.offset += len(piece)
            progress.has_begun = True
            yield piece
