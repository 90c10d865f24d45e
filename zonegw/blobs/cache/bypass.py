"""Streams image data that don't fit into the cache directly from another zone to one client."""

from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from dataclasses import dataclass
from functools import partial

from zonegw.blobs.cache.fetch import Progress, Receiver
from zonegw.blobs.cache.incoming import Fetch
from zonegw.blobs.remote.expected import Expected, WrongData
from zonegw.errors import DataUnavailable
from zonegw.fair_queue import PROJECT, FairQueue
from zonegw.stores.disk import File


@dataclass(frozen=True, slots=True)
class UncachedDownload:
    """A download from another zone that bypasses the cache, because the cache can't take the data.

    A read first waits for a slot in `places`, and then calls `cached` to try the cache again. `report` is called with
    the zone, the received bytes, and whether the transfer has failed.
    """

    expected: Expected
    receiver: Receiver
    places: FairQueue
    cached: Callable[[], File | Fetch | None]
    report: Callable[[str, int, bool], None]

    @property
    def size(self) -> int:
        return self.expected.size

    async def read(self, start: int, end: int, chunk_bytes: int) -> AsyncGenerator[bytes]:
        """Yield the bytes from `start` up to `end`. Raises Unavailable.

        A read of the whole image gets its last piece only if the digest is right.
        """
        async with self.places.slot(PROJECT.get()):
            if (cached := self.cached()) is None:
                async with aclosing(self._pieces(start, end)) as pieces:
                    async for piece in pieces:
                        for offset in range(0, len(piece), chunk_bytes):
                            yield piece[offset : offset + chunk_bytes]
                return
        async with aclosing(cached.read(start, end, chunk_bytes)) as pieces:
            async for piece in pieces:
                yield piece

    async def _pieces(self, start: int, end: int) -> AsyncGenerator[bytes]:
        progress = Progress(self.expected, start, wanted=True)
        has_failed = False
        is_whole = end - start == self.size
        body = self._from_any(progress, end)
        try:
            async with aclosing(self.expected.verified(body) if is_whole else body) as pieces:
                async for piece in pieces:
                    yield piece[: len(piece) + end - progress.offset]
                    if progress.offset >= end and not progress.is_complete:
                        return
        except DataUnavailable as error:
            has_failed = True
            if isinstance(error, WrongData):
                self.receiver.distrust(self.expected)
            raise
        finally:
            self.report(self.expected.copies[0].zone, progress.offset - start, has_failed)

    async def _from_any(self, progress: Progress, end: int) -> AsyncGenerator[bytes]:
        for source in (self.receiver.from_siblings, partial(self.receiver.from_zones, needs_all=end == self.size)):
            async with aclosing(source(progress)) as pieces:
                async for piece in pieces:
                    yield piece
