"""Verifies image data while they are read, and continues at another copy where one fails.

With checksums, each block is verified before it is passed on, so a read can change its source at any byte. Without
them, as for data that an earlier release or another service has stored, only the hash of the whole can be compared. A
read then waits for that comparison, except a read of a whole large image: it holds back its last piece instead, and can
only fail. Both leave checksums for later reads.
"""

from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass
from functools import partial

from zonegw.blobs.cache.incoming import Fetch
from zonegw.blobs.checks import CACHE, Checks, Copy, Measurement
from zonegw.blobs.checksum_files import PAGE_BLOCKS, Content, decode_page
from zonegw.blobs.data import Data, read_with_resume
from zonegw.blobs.stores import OwnStores
from zonegw.config.limits import Limits
from zonegw.errors import DataUnavailable, GatewayError, NotFound, Unavailable
from zonegw.stores.checksums import Checksums, Corrupt, NoChecksums, read_blocks

# Data without checksums of up to this size are compared with their hash before the first byte. That takes 40 ms.
_SMALL_MAX_BYTES = 16 << 20


@dataclass(frozen=True, slots=True)
class Source:
    """The unverified `data` of a copy, which come from the running `fetch` if that is set."""

    copy: Copy
    data: Data
    fetch: Fetch | None = None


Alternatives = Callable[[GatewayError], AsyncGenerator[Source]]
"""Yields further sources of the same data, given the error of the first."""


@dataclass(frozen=True, slots=True)
class VerifiedData:
    """Reads image data that must have `content` from the source `first`, and then from its `alternatives`.

    Without a `content`, nothing can be verified. Checksums are also looked for under `other_keys`. If the reader
    `verifies_itself`, as another gateway does, a part of a large image without checksums is passed on unverified.
    """

    checks: Checks
    own: OwnStores
    limits: Limits
    content: Content | None
    first: Source
    alternatives: Alternatives | None
    other_keys: Sequence[str] = ()
    verifies_itself: bool = False

    def data(self) -> Data:
        """Return the handle with which callers read these data."""
        first = self.first.data
        send = None
        if first.file is not None and self.content is not None:
            send = partial(first.file.send_verified, partial(self.checksums_of, self.first.copy, self.content))
        return Data(first.size, self.read, chunked=first.chunked, send=send)

    async def read(self, start: int, end: int, chunk_bytes: int) -> AsyncGenerator[bytes]:
        """Yield the bytes from `start` up to `end`. If all sources fail, raise the first one's error as Unavailable."""
        read = _Read(self, start, end, chunk_bytes)
        async with aclosing(read.pieces_from(self.first)) as pieces:
            async for piece in pieces:
                yield piece
        if (problem := read.problem) is None:
            return
        if self.alternatives is not None and not read.is_provisional:
            async with aclosing(self.alternatives(problem)) as sources:
                async for source in sources:
                    async with aclosing(read.pieces_from(source)) as pieces:
                        async for piece in pieces:
                            yield piece
                    if read.problem is None:
                        return
                    if read.is_provisional:
                        break
        await self.checks.wait_briefly(self.first.copy)
        # A caller may resume after some kinds of error, and must not build on provisional bytes.
        if isinstance(problem, NotFound) or read.is_provisional:
            raise DataUnavailable("the image data can't be read now; try again", cause=problem, retry_after_s=1)
        raise problem

    async def checksums_of(self, copy: Copy, content: Content, block: int) -> Checksums:
        """Return checksums that cover the block, from this gateway or another of its group. Raises NoChecksums."""
        number = block // PAGE_BLOCKS
        for key in dict.fromkeys((copy.key, self.first.copy.key, *self.other_keys)):
            if checksums := decode_page(await self.own.checksums.page(key, number), content, number):
                return checksums
        if copy.store != CACHE and (checksums := await self.own.checksums_elsewhere(copy.key, content, number)):
            return checksums
        raise NoChecksums


class _Read:
    """The progress of one read across its sources.

    `problem` is the error of the last source. `is_provisional` means that bytes were passed on before their
    verification: no other source can continue them.
    """

    def __init__(self, verified: VerifiedData, start: int, end: int, chunk_bytes: int) -> None:
        self._verified = verified
        self._checks = verified.checks
        self._offset = start
        self._end = end
        self._chunk_bytes = chunk_bytes
        self.problem: GatewayError | None = None
        self.is_provisional = False

    async def pieces_from(self, source: Source) -> AsyncGenerator[bytes]:
        """Yield as many of the remaining bytes as the source has intact. A copy that seems corrupt gets a check."""
        self.problem = None
        content = self._verified.content
        if content is None or source.data.is_verified or self._offset >= self._end:
            body = self._unchanged(source)
        else:
            body = self._verified_pieces(source, content)
        try:
            async with aclosing(body):
                async for piece in body:
                    self._offset += len(piece)
                    yield piece
        except (Unavailable, NotFound) as error:
            self.problem = error
            if content is not None:
                self._checks.suspect(source.copy, source.data, content, error)

    def _unchanged(self, source: Source) -> AsyncGenerator[bytes]:
        return source.data.read(self._offset, self._end, self._chunk_bytes)

    async def _verified_pieces(self, source: Source, content: Content) -> AsyncGenerator[bytes]:
        with suppress(NoChecksums):
            async with aclosing(self._by_blocks(source, content)) as pieces:
                async for piece in pieces:
                    yield piece
            return
        is_whole = self._end - self._offset == content.size
        if source.fetch is not None and _compares(source.fetch, content):
            body = self._from_fetch(source.fetch, is_whole=is_whole)
        elif content.size <= _SMALL_MAX_BYTES and source.data.is_local:
            body = self._after_check(source, content)
        elif is_whole:
            body = self._holding_back_the_end(source, content)
        elif self._verified.verifies_itself:
            body = self._unchanged(source)
        else:
            body = self._after_check(source, content)
        async with aclosing(body):
            async for piece in body:
                yield piece

    def _by_blocks(self, source: Source, content: Content) -> AsyncGenerator[bytes]:
        checksums_of = partial(self._verified.checksums_of, source.copy, content)
        if (file := source.data.file) is not None:  # it chooses the size of its pieces by the number of readers
            read = partial(file.read_verified, checksums_of)
            return read_blocks(
                read, content.size, None, self._offset, self._end, self._verified.limits.data_chunk_bytes
            )
        return read_blocks(source.data.read, content.size, checksums_of, self._offset, self._end, self._chunk_bytes)

    async def _after_check(self, source: Source, content: Content) -> AsyncGenerator[bytes]:
        if not await self._checks.wait_for(source.copy, source.data, content):
            raise DataUnavailable("a copy of the image's data is corrupt or gone; try again")
        try:
            async with aclosing(self._by_blocks(source, content)) as pieces:
                async for piece in pieces:
                    yield piece
        except NoChecksums:
            raise DataUnavailable("the checksums of the image's data are gone; try again") from None

    async def _holding_back_the_end(self, source: Source, content: Content) -> AsyncGenerator[bytes]:
        measurement = Measurement(content.algorithm)
        body = read_with_resume(source.data.read, 0, content.size, self._chunk_bytes, self._verified.limits)
        async with aclosing(body):
            async for piece in body:
                await measurement.add(piece)
                if measurement.size >= content.size:
                    if measurement.content(content.algorithm) != content:
                        raise Corrupt(f"the data don't match their {content.algorithm}")
                    await self._verified.own.checksums.save(source.copy.key, content, measurement.checksums())
                self.is_provisional = True
                yield piece

    async def _from_fetch(self, fetch: Fetch, *, is_whole: bool) -> AsyncGenerator[bytes]:
        """Yield bytes of a running fetch, which itself compares the hash, and holds back the end until then."""
        if not is_whole:
            await fetch.until_verified()
        try:
            async with aclosing(fetch.read(self._offset, self._end, self._chunk_bytes)) as pieces:
                async for piece in pieces:
                    self.is_provisional = True
                    yield piece
        except Corrupt:  # only the file is: the earlier bytes are right if the fetch succeeds
            await fetch.until_verified()
            self.is_provisional = False
            raise


def _compares(fetch: Fetch, content: Content) -> bool:
    """Return whether the fetch verifies the data by this content's hash. It knows only the hashes of locations."""
    return content.value == (fetch.expected.sha512 or fetch.expected.md5)
