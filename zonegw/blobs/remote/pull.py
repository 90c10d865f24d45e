"""Reads image data from other zones, for downloads, copies and repair.

All copies of an image have the same bytes, so a pull continues at any source where another one stops. It tries the
sources in *rounds*. A source that is slow to respond is skipped, and waited for at the end of the round.
"""

import asyncio
import time
from collections import Counter, deque
from collections.abc import AsyncGenerator, Callable, Iterator, Sequence
from contextlib import aclosing, nullcontext

from raftreg.service.backoff import Backoff
from zonegw.blobs.dedup.chunks import Entry
from zonegw.blobs.remote import chunk_lists, ranges
from zonegw.blobs.remote.bandwidth import link_bytes
from zonegw.blobs.remote.expected import Copy
from zonegw.blobs.remote.journal import Journal
from zonegw.blobs.remote.link import Link, from_shared_store
from zonegw.blobs.remote.ranges import Range
from zonegw.blobs.remote.responses import OUTAGES, Interrupted, NotThere, ZoneBusy
from zonegw.errors import DataUnavailable, ZoneAway


class _Slow(ZoneAway):
    """A source has not responded quickly, so the pull tries the other sources first."""


class Pull:
    """Reads one image of `size` bytes from its `sources` in other zones, with failover. Methods raise DataUnavailable.

    The pull has priority for bandwidth while `is_urgent()`, and saves received data in the `journal`. `check_wanted()`
    raises once the data are no longer needed, and `report` receives the offset that the pull has reached. Set
    `has_begun` when continuing a transfer: the pull then waits out an outage even before its first byte. `received`
    counts the bytes that crossed the link, by source.
    """

    def __init__(
        self,
        link: Link,
        sources: Sequence[Copy],
        size: int,
        is_urgent: Callable[[], bool],
        *,
        journal: Journal | None = None,
        check_wanted: Callable[[], object] = lambda: None,
        report: Callable[[int], None] = lambda _offset: None,
        has_begun: bool = False,
    ) -> None:
        self._link = link
        self._sources = sources
        self.size = size
        self._journal = journal
        self._is_urgent = is_urgent
        self._check_wanted = check_wanted
        self._report = report
        self._backoff = Backoff(link.limits.retry_delay_min_s, link.limits.retry_delay_max_s)
        # The sources that are left of this round, and the errors of the others; the rounds since the last byte.
        self._round: deque[Copy] = deque()
        self._errors: dict[Copy, DataUnavailable] = {}
        self._rounds = 0
        self._slow: set[Copy] = set()
        self._progress_at = time.monotonic() if has_begun else None
        self.received: Counter[Copy] = Counter()

    async def read(self, wanted: Sequence[Range]) -> AsyncGenerator[bytes]:
        """Yield the bytes of these ranges, from the journal if it has them, else from a source. No piece spans two
        ranges.
        """
        left = deque((start, end) for start, end in wanted if start < end)
        journal = self._journal
        while left:
            start, end = left[0]
            record = await journal.first_from(start) if journal else None
            if record is not None and record[0] <= start:
                self._note_progress()  # a transfer that has begun waits for its source
                piece = record[1][start - record[0] : end - record[0]]
                self._report(start + len(piece))
                ranges.advance(left, len(piece))
                yield piece
                continue
            lacking = list(left) if record is None else [(a, min(b, record[0])) for a, b in left if a < record[0]]
            async with aclosing(self.fetch(lacking)) as pieces:
                async for piece in pieces:
                    if journal:
                        await journal.keep(left[0][0], piece)
                    self._report(left[0][0] + len(piece))
                    ranges.advance(left, len(piece))
                    yield piece

    async def fetch(self, wanted: Sequence[Range]) -> AsyncGenerator[bytes]:
        """Yield the bytes of these ranges from the sources, with failover, and without using the journal."""
        left = deque(wanted)
        left_bytes = sum(end - start for start, end in wanted)
        while left:
            source = self._source()
            try:
                async with aclosing(self._read_from(source, list(left))) as pieces:
                    async for piece in pieces:
                        if len(piece) > left_bytes:
                            raise DataUnavailable(f"zone {source.zone} sent more bytes than were requested")
                        left_bytes -= len(piece)
                        for part in _split(piece, left):
                            yield part
                        self._note_progress()  # only now: a client's pause is no outage
                if left:
                    raise DataUnavailable(f"zone {source.zone} sent fewer bytes than were requested")
            except DataUnavailable as error:
                if left:
                    await self._handle_failure(source, error)

    async def chunks(self, start: int) -> list[Entry]:
        """Return the digests and sizes of the image's next chunks from offset `start`.

        The list is empty if the caller should read plain ranges instead, because the source's gateway is slow or fails
        while its store can be read directly.
        """
        while True:
            source = self._source()
            link = self._link
            if source.zone in link.shared and link.was_slow(source.zone):
                return []
            try:
                entries = chunk_lists.parse_list(await self._read_list(source, start), self.size - start)
            except DataUnavailable as error:
                if source.zone in link.shared and not isinstance(error, ZoneBusy):
                    return []
                await self._handle_failure(source, error)
            else:
                self._report(start)
                self._note_progress()
                return entries

    # One source.

    async def _read_list(self, source: Copy, start: int) -> bytes:
        """Read the source's encoded chunk list from offset `start`. After an interruption, return the complete rows."""
        rows = bytearray()
        body = self._in_turn(source, self._link.client.read_chunks(source.zone, source.key, start))
        try:
            async with aclosing(self._metered(source, body)) as pieces:
                while len(rows) <= chunk_lists.LIST_BYTES_MAX and (piece := await anext(pieces, None)):
                    rows += piece
        except Interrupted:
            del rows[len(rows) - len(rows) % chunk_lists.ROW_BYTES :]
            if not rows:
                raise
        return bytes(rows)

    async def _read_from(self, source: Copy, wanted: list[Range]) -> AsyncGenerator[bytes]:
        """Yield the wanted ranges from one source, using the first of its access methods that has the data."""
        has_begun = False
        for stream in self._alternative_streams(source, wanted):
            try:
                async with aclosing(stream) as pieces:
                    async for piece in pieces:
                        has_begun = True
                        yield piece
                return
            except NotThere as error:
                problem = error
                if has_begun:
                    break
        raise problem

    def _alternative_streams(self, source: Copy, wanted: list[Range]) -> Iterator[AsyncGenerator[bytes]]:
        """Yield alternative streams of the wanted ranges: from the zone's shared stores, then from its gateways."""
        client = self._link.client
        start = wanted[0][0]

        def from_gateway(body: AsyncGenerator[bytes]) -> AsyncGenerator[bytes]:
            return self._metered(source, self._in_turn(source, body))

        for store in self._link.shared.get(source.zone, ()):
            yield self._metered(source, from_shared_store(store, source, self.size, wanted))
        if wanted == [(start, self.size)]:
            yield from_gateway(client.read(source.zone, source.key, start))
        else:
            yield from_gateway(client.read_ranges(source.zone, source.key, wanted))

    def _in_turn(self, source: Copy, body: AsyncGenerator[bytes]) -> AsyncGenerator[bytes]:
        """Delay `body` while the link to the source has enough streams. A client's download is never delayed."""
        is_download = self._journal is None and self._is_urgent()
        return body if is_download else self._link.streams[source.zone].in_turn(self, body, self._is_urgent)

    async def _metered(self, source: Copy, body: AsyncGenerator[bytes]) -> AsyncGenerator[bytes]:
        link = self._link
        is_patient = source in self._slow or len(self._round) == 1
        async with aclosing(body):
            while True:
                try:
                    async with (
                        nullcontext() if is_patient else link.client.timeout(source.zone, link.limits.store_probe_max_s)
                    ):
                        if (piece := await anext(body, None)) is None:
                            return
                except (TimeoutError, ZoneAway) as error:
                    link.note_slow(source.zone)
                    if isinstance(error, ZoneAway):
                        raise error from None
                    raise _Slow(f"zone {source.zone} is slow to respond") from None
                link.note_response(source.zone)
                self.received[source] += link_bytes(piece)
                await link.bandwidth.take(link_bytes(piece), urgent=self._is_urgent)
                yield piece

    # Rounds.

    def _source(self) -> Copy:
        if not self._round:
            self._round.extend(self._link.in_order(self._sources, is_new=self._progress_at is None))
        return self._round[0]

    def _note_progress(self) -> None:
        self._rounds = 0
        self._progress_at = time.monotonic()
        self._backoff.reset()

    async def _handle_failure(self, source: Copy, error: DataUnavailable) -> None:
        """Handle a source's failure: move on to the next source, or back off once all have been tried.

        If all fail before any data have arrived, raise at once, while a client can still get the error. Later, raise
        only if they fail for too long. A busy zone is always waited for.
        """
        if source in self._round:
            self._round.remove(source)
        if isinstance(error, _Slow):
            self._slow.add(source)
            self._round.append(source)
        self._errors[source] = error
        if self._round:
            return
        errors = self._errors
        self._errors = {}
        limits = self._link.limits
        self._link.note_unreachable(copy.zone for copy, failure in errors.items() if isinstance(failure, ZoneAway))
        if self._journal:
            await self._journal.flush()
        self._check_wanted()
        if not any(isinstance(failure, ZoneBusy) for failure in errors.values()):
            # An outage is reported in preference to other errors, because the caller may wait for its end.
            if not isinstance(error, OUTAGES):
                error = next((failure for failure in errors.values() if isinstance(failure, OUTAGES)), error)
            if self._progress_at is None:
                raise error
            self._rounds += 1
            may_end = isinstance(error, OUTAGES) and time.monotonic() - self._progress_at < limits.fetch_outage_max_s
            if self._rounds >= limits.fetch_attempts_max and not may_end:
                raise error
        await asyncio.sleep(self._backoff.next_s())


def _split(piece: bytes, left: deque[Range]) -> Iterator[bytes]:
    """Split `piece` at the boundaries of the ranges in `left`, yield the parts, and remove them from `left`.

    A piece that fits the first range is yielded as the same object, so that it keeps its compressed frame.
    """
    while piece:
        range_bytes = left[0][1] - left[0][0]
        part, piece = (piece, b"") if len(piece) <= range_bytes else (piece[:range_bytes], piece[range_bytes:])
        ranges.advance(left, len(part))
        yield part
