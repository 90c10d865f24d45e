"""Receiving: the data of one image, from the other gateways of this zone or from any zone that holds a copy.

All copies have the same bytes, so a transfer that one source interrupts continues from another one at the same offset.
A zone that does not answer is soon left for the next one, and tried last for `zone_away_keep_s`.
"""

import asyncio
import logging
import time
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing, suppress
from dataclasses import dataclass
from typing import Protocol

from raftreg.service.backoff import Backoff
from zonegw.blobs.remote.bandwidth import Bandwidth, link_bytes
from zonegw.blobs.remote.expected import Copy, Expected
from zonegw.config.limits import Limits
from zonegw.errors import DataUnavailable, GatewayError, ZoneAway, ZoneDown
from zonegw.fair_queue import PROJECT, FairQueue

logger = logging.getLogger(__name__)

# Transfers at once from one kind of source. Each holds about 2 MiB, and the 16 of one project fill a link.
FETCHES_MAX = 32


class ZoneFails(DataUnavailable):
    """The zone can't send the data now, and may be able to soon."""


class ZoneBusy(DataUnavailable):
    """The zone sends as many streams to this one as it allows."""


class Origin(Protocol):
    """Source of other zones' data."""

    def read(self, zone: str, key: str, offset: int) -> AsyncGenerator[bytes]:
        """The bytes from `offset` on. Raises DataUnavailable; ZoneDown when the zone can't be reached."""
        ...


class Stream(Protocol):
    """Data that are in no complete file of this machine."""

    @property
    def size(self) -> int: ...

    def read(self, start: int, end: int, chunk_bytes: int) -> AsyncGenerator[bytes]: ...


@dataclass(slots=True)
class Progress:
    """One transfer, whose next byte is at `offset`. `wanted` says whether a client waits for it."""

    expected: Expected
    offset: int
    wanted: bool = False
    moved_at: float | None = None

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
    """Receives data, and remembers which sources did not answer or sent wrong bytes."""

    def __init__(
        self, origin: Origin, bandwidth: Bandwidth, limits: Limits, siblings: Siblings | None = None, *,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:  # fmt: skip
        self._origin, self._siblings = origin, siblings
        self._bandwidth = bandwidth
        self._limits = limits
        self._clock = clock
        # Separate places: fetches that wait for a broken link must not hold up what this zone has.
        self._near, self._far = FairQueue(FETCHES_MAX, "fetches"), FairQueue(FETCHES_MAX, "fetches")
        # Until when zones and copies are tried last, and siblings are not asked for an image.
        self._away: dict[str | Copy | Expected, float] = {}

    async def receive(self, progress: Progress, keep: Callable[[bytes], Awaitable[None]]) -> None:
        """Give the rest of the data to `keep`. Raises its errors, and Unavailable."""

        async def drain(pieces: AsyncGenerator[bytes]) -> None:
            async with aclosing(pieces):
                async for piece in pieces:
                    await keep(piece)

        if self._siblings is not None and not self._is_away(progress.expected):
            async with self._near.place(PROJECT.get()):
                await drain(self.from_siblings(progress))
            await drain(self._counted(progress, self._siblings.follow(progress)))
        if not progress.is_complete:
            self._reachable(progress)  # no wait for a place only to fail then
            async with self._far.place(PROJECT.get()):
                await drain(self.from_zones(progress))

    def distrust(self, expected: Expected) -> None:
        """Other data came than the image has: the next transfers skip the siblings, and begin with another copy."""
        now, first = self._clock(), min(self._there(expected), key=self._suspicion)
        logger.error("other data came than image %s has, from a cache or from zone %s", expected.uuid, first.zone)
        self._away = {source: until for source, until in self._away.items() if until > now}
        self._away[first] = self._away[expected] = now + self._limits.fetch_outage_max_s

    async def from_siblings(self, progress: Progress) -> AsyncGenerator[bytes]:
        """As much as complete files in the caches of the other gateways give. It works while the zone is cut off."""
        expected = progress.expected
        for copy in expected.copies:
            while self._siblings is not None and not progress.is_complete and not self._is_away(expected):
                before, found = progress.offset, await self._siblings.find(copy.key)
                if found is not None and found.size == expected.size:
                    body = found.read(before, found.size, self._limits.data_chunk_bytes)
                    with suppress(GatewayError):
                        async with aclosing(self._counted(progress, body)) as pieces:
                            async for piece in pieces:
                                yield piece
                if progress.offset == before:
                    break

    async def from_zones(self, progress: Progress) -> AsyncGenerator[bytes]:
        """The rest of the data. Raises DataUnavailable if no zone sends a first byte, or if `_is_hopeless` later."""
        backoff, failures = Backoff(self._limits.retry_delay_min_s, self._limits.retry_delay_max_s), 0
        while not progress.is_complete:
            before, copies, errors = progress.offset, self._reachable(progress), list[Exception]()
            for copy in copies:
                try:
                    body = self._from_zone(progress, copy, patient=copy is copies[-1])
                    async with aclosing(self._counted(progress, body)) as pieces:
                        async for piece in pieces:
                            yield piece
                    errors.append(DataUnavailable(f"zone {copy.zone} sent fewer bytes than the image has"))
                except (DataUnavailable, OSError) as error:
                    errors.append(error)
                if progress.is_complete:
                    return
            if progress.offset > before:
                failures = 0
                backoff.reset()
                continue
            if not any(isinstance(error, ZoneBusy) for error in errors):
                failures += 1
                if self._is_hopeless(progress, errors, failures):
                    raise as_unavailable(errors[-1])
            await asyncio.sleep(backoff.next_s())

    def _is_hopeless(self, progress: Progress, errors: list[Exception], failures: int) -> bool:
        """Before the first byte a client can still get an error. Afterwards it can only lose its download."""
        if progress.moved_at is None:
            return True
        is_outage = any(isinstance(error, ZoneDown | ZoneFails) for error in errors)
        may_end = is_outage and self._clock() - progress.moved_at < self._limits.fetch_outage_max_s
        return failures >= self._limits.fetch_attempts_max and not may_end

    @staticmethod
    def _there(expected: Expected) -> list[Copy]:
        return [copy for copy in expected.copies if not copy.is_lost]

    def _reachable(self, progress: Progress) -> list[Copy]:
        """The copies in the order to try. Raises ZoneAway for a new transfer if all zones were silent a moment ago."""
        copies = self._there(progress.expected)
        if progress.moved_at is None and all(self._is_away(copy.zone) for copy in copies):
            zones = " and ".join(sorted({f"zone {copy.zone}" for copy in copies}))
            raise ZoneAway(f"{zones} could not be reached a moment ago")
        return sorted(copies, key=self._suspicion)

    def _suspicion(self, copy: Copy) -> tuple[float, bool]:
        return self._away[copy] if self._is_away(copy) else 0.0, self._is_away(copy.zone)

    def _is_away(self, source: str | Copy | Expected) -> bool:
        return source in self._away and self._away[source] > self._clock()

    async def _from_zone(self, progress: Progress, copy: Copy, *, patient: bool) -> AsyncGenerator[bytes]:
        try:
            async with aclosing(self._origin.read(copy.zone, copy.key, progress.offset)) as body:
                while (piece := await self._next(body, copy.zone, patient)) is not None:
                    self._away.pop(copy.zone, None)
                    await self._bandwidth.take(link_bytes(piece), urgent=lambda: progress.wanted)
                    yield piece
        except ZoneAway:
            self._away[copy.zone] = self._clock() + self._limits.zone_away_keep_s
            raise

    async def _next(self, body: AsyncGenerator[bytes], zone: str, patient: bool) -> bytes | None:
        """The next piece. Raises ZoneAway after `store_probe_max_s` of silence, unless `patient`."""
        patience_s = None if patient else self._limits.store_probe_max_s
        try:
            async with asyncio.timeout(patience_s):
                return await anext(body, None)
        except TimeoutError:
            raise ZoneAway(f"zone {zone} did not answer within {patience_s} s") from None

    async def _counted(self, progress: Progress, body: AsyncGenerator[bytes]) -> AsyncGenerator[bytes]:
        async with aclosing(body):
            async for piece in body:
                if progress.offset + len(piece) > progress.expected.size:
                    raise DataUnavailable("the other zone sent more bytes than the image has")
                progress.offset += len(piece)
                yield piece
                progress.moved_at = self._clock()  # only now: a client's pause is no outage


def as_unavailable(error: BaseException) -> DataUnavailable:
    """What clients that wait for the fetch get."""
    if isinstance(error, DataUnavailable):
        return error
    return DataUnavailable("the image data can't be fetched now", cause=error)
