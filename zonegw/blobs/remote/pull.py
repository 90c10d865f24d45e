"""A pull: the requests of one copy to the zones that have its image. It continues wherever one of them stops."""

import asyncio
import time
from collections import Counter, deque
from collections.abc import AsyncGenerator, Callable, Iterator, Sequence
from contextlib import aclosing
from dataclasses import dataclass

from raftreg.service.backoff import Backoff
from zonegw.blobs.cache.fetch import ZoneBusy, ZoneFails
from zonegw.blobs.dedup.chunks import Entry
from zonegw.blobs.remote import chunk_lists, ranges
from zonegw.blobs.remote.bandwidth import Bandwidth, link_bytes
from zonegw.blobs.remote.client import InterzoneClient, NotThere
from zonegw.blobs.remote.expected import Copy
from zonegw.blobs.remote.journal import Journal
from zonegw.blobs.remote.ranges import Range
from zonegw.blobs.stores import Origins
from zonegw.config.limits import Limits
from zonegw.errors import DataUnavailable, ZoneDown
from zonegw.stores.interface import DataStore


@dataclass(frozen=True, slots=True)
class Link:
    """The ways to other zones: their gateways, and by zone the stores that they share."""

    client: InterzoneClient
    shared: dict[str, list[DataStore]]
    bandwidth: Bandwidth
    limits: Limits


class Pull:
    """`sources` are tried in turn. `check_wanted` raises once there is no point in waiting for them. `received` has the
    bytes that crossed the link, by zone."""

    def __init__(
        self, link: Link, sources: Sequence[Copy], journal: Journal, is_urgent: Callable[[], bool],
        check_wanted: Callable[[], object],
    ) -> None:  # fmt: skip
        self._link, self._sources, self._journal = link, deque(sources), journal
        self._is_urgent, self._check_wanted = is_urgent, check_wanted
        self._backoff = Backoff(link.limits.retry_delay_min_s, link.limits.retry_delay_max_s)
        # Of the sources that have failed in this round; and the rounds since the last byte.
        self._errors: list[DataUnavailable] = []
        self._rounds = 0
        self._moved_at: float | None = None
        self.received: Counter[str] = Counter()

    async def read(self, wanted: Sequence[Range]) -> AsyncGenerator[bytes]:
        """The bytes of these ranges, from the journal if it has them. No piece spans two. Raises DataUnavailable."""
        left = deque((start, end) for start, end in wanted if start < end)
        while left:
            start, end = left[0]
            record = await self._journal.first_from(start)
            if record is not None and record[0] <= start:
                self._moved()  # a transfer that has begun waits for its source
                piece = record[1][start - record[0] : end - record[0]]
                ranges.advance(left, len(piece))
                yield piece
                continue
            lacking = list(left) if record is None else [(a, min(b, record[0])) for a, b in left if a < record[0]]
            async with aclosing(self.fetch(lacking)) as pieces:
                async for piece in pieces:
                    await self._journal.keep(left[0][0], piece)
                    ranges.advance(left, len(piece))
                    yield piece

    async def fetch(self, wanted: Sequence[Range]) -> AsyncGenerator[bytes]:
        """The same without the journal."""
        left = deque(wanted)
        while left:
            source = self._sources[0]
            try:
                async with aclosing(self._from(source, list(left))) as pieces:
                    async for piece in pieces:
                        self._moved()
                        for part in _split(piece, left):
                            yield part
                if left:
                    raise DataUnavailable(f"zone {source.zone} sent fewer bytes than the image has")
            except DataUnavailable as error:
                if left:
                    await self._failed(error)

    async def chunks(self, start: int, size: int) -> list[Entry]:
        """The next chunks of an image of this size; none if the source can't list them. Raises DataUnavailable."""
        while True:
            source, rows = self._sources[0], bytearray()
            try:
                body = self._link.client.read_chunks(source.zone, source.key, start)
                async with aclosing(self._metered(source, body)) as pieces:
                    while len(rows) <= chunk_lists.LIST_BYTES_MAX and (piece := await anext(pieces, None)):
                        rows += piece
                entries = chunk_lists.parsed(bytes(rows), size - start)
            except DataUnavailable as error:
                if self._needs_other_way(source, error):
                    return []
                await self._failed(error)
            else:
                self._moved()
                return entries

    def _needs_other_way(self, source: Copy, error: DataUnavailable) -> bool:
        """Whether the zone may have an earlier release, or is down and shares a store."""
        return isinstance(error, NotThere) or (source.zone in self._link.shared and not isinstance(error, ZoneBusy))

    async def _from(self, source: Copy, wanted: list[Range]) -> AsyncGenerator[bytes]:
        """From the zone's gateway. Those of earlier releases, and a store that the zone shares, send the gaps too."""
        link, has_begun = self._link, False
        try:
            body = link.client.read_ranges(source.zone, source.key, wanted)
            async with aclosing(self._metered(source, body)) as pieces:
                async for piece in pieces:
                    has_begun = True
                    yield piece
            return
        except DataUnavailable as error:
            if has_begun or not self._needs_other_way(source, error):
                raise
        rest = Origins(link.shared, link.client).read(source.zone, source.key, wanted[0][0])
        async with aclosing(ranges.selected(self._metered(source, rest), wanted)) as pieces:
            async for piece in pieces:
                yield piece

    async def _metered(self, source: Copy, body: AsyncGenerator[bytes]) -> AsyncGenerator[bytes]:
        async with aclosing(body):
            async for piece in body:
                self.received[source.zone] += link_bytes(piece)
                await self._link.bandwidth.take(link_bytes(piece), urgent=self._is_urgent)
                yield piece

    def _moved(self) -> None:
        self._errors, self._rounds, self._moved_at = [], 0, time.monotonic()
        self._backoff.reset()

    async def _failed(self, error: DataUnavailable) -> None:
        """Turn to the next source, and pause after the last one. Raises the error if none has ever answered, or if they
        fail for too long."""
        self._sources.rotate(-1)
        self._errors.append(error)
        if len(self._errors) < len(self._sources):
            return
        errors, self._errors, limits = self._errors, [], self._link.limits
        await self._journal.flush()
        self._check_wanted()
        if not any(isinstance(one, ZoneBusy) for one in errors):
            if self._moved_at is None:
                raise error
            self._rounds += 1
            is_outage = any(isinstance(one, ZoneDown | ZoneFails) for one in errors)
            may_end = is_outage and time.monotonic() - self._moved_at < limits.fetch_outage_max_s
            if self._rounds >= limits.fetch_attempts_max and not may_end:
                raise error
        await asyncio.sleep(self._backoff.next_s())


def _split(piece: bytes, left: deque[Range]) -> Iterator[bytes]:
    """Take a piece off the ranges, in one part for each. One that fits stays the same object, with its frame."""
    while piece:
        if not left:
            raise DataUnavailable("the other zone sent more bytes than were asked for")
        room = left[0][1] - left[0][0]
        part, piece = (piece, b"") if len(piece) <= room else (piece[:room], piece[room:])
        ranges.advance(left, len(part))
        yield part
