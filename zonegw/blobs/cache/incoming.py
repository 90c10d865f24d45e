"""Data on their way into the cache: the unfinished file, and the fetch from which clients read meanwhile.

An unfinished file is named `UUID.FINGERPRINT.SYNCED`. It is renamed after each sync, so even after a power failure its
first SYNCED bytes are those that were received, and the next fetch continues there.
"""

import asyncio
import logging
import os
import re
from collections.abc import AsyncGenerator, Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from zonegw.blobs.cache.fetch import Progress
from zonegw.blobs.remote.expected import Check, Expected
from zonegw.errors import DataUnavailable
from zonegw.stores.disk import Disk
from zonegw.stores.sparse import write_sparse

logger = logging.getLogger(__name__)

# At most so much crosses the link a second time after a crash.
SYNC_BYTES = 16 << 20
_PART_NAME = re.compile(r"([0-9a-f-]{36})\.([0-9a-f]{32})\.(0|[1-9][0-9]*)")


@dataclass(frozen=True, slots=True)
class Part:
    """An unfinished file."""

    directory: Path
    uuid: str
    fingerprint: str
    synced: int = 0

    @property
    def path(self) -> Path:
        return self.directory / f"{self.uuid}.{self.fingerprint}.{self.synced}"


def found_parts(directory: Path) -> dict[str, Part]:
    """At start: what earlier fetches have left, by image. All other files are deleted."""
    parts: dict[str, Part] = {}
    for path in directory.iterdir():
        name = _PART_NAME.fullmatch(path.name)
        if name and name[1] not in parts and 0 < int(name[3]) <= path.stat().st_size:
            parts[name[1]] = Part(directory, name[1], name[2], int(name[3]))
        else:
            remove(path)
    return parts


def remove(path: Path) -> None:
    try:
        path.unlink(missing_ok=True)
    except OSError as error:
        logger.error("%s can't be removed from the data cache: %s", path, error)


class Fetch:
    """A running fetch into `part`. `available` bytes may be read; all of them only after they are verified.

    `make_room` is called when the first bytes arrive: a zone that is cut off must not evict for data that it can't get.
    """

    def __init__(self, expected: Expected, part: Part, disk: Disk, pinned: bool, make_room: Callable[[], None]) -> None:
        self.expected = expected
        self.uuid = expected.uuid
        self.size = expected.size
        self.pinned = pinned
        if part.synced and not part.path.is_file():  # an operator has deleted it
            part = replace(part, synced=0)
        self.part = part
        self.file = open(part.path, "rb+" if part.synced else "xb+", buffering=0)  # noqa: SIM115 - ends with the fetch
        self.file.seek(self.file.truncate(part.synced))
        self.received = self.resumed_at = part.synced
        self.progress = Progress(expected, part.synced)
        self.has_begun = self.verified = False
        self.error: Exception | None = None
        self._disk = disk
        self._lane = disk.lane()
        self._make_room = make_room
        self._check = Check(expected)
        self._moved = asyncio.Event()

    # Reading.

    @property
    def available(self) -> int:
        if self.verified:
            return self.size
        return max(0, min(self.received, self.size - self._disk.limits.data_chunk_bytes)) if self.has_begun else 0

    def moved(self) -> None:
        """Wake the readers, because something changed."""
        self._moved.set()
        self._moved = asyncio.Event()

    async def until_available(self, offset: int) -> None:
        """Wait until there is something to read at `offset`, or all is verified. Raises what ended the fetch."""
        while self.available <= offset and not self.verified:
            if self.error is not None:
                raise self.error
            await self._moved.wait()

    async def until_verified(self) -> None:
        await self.until_available(self.size)

    async def read(self, start: int, end: int, chunk_bytes: int) -> AsyncGenerator[bytes]:
        """The data from `start` up to `end`, while they arrive."""
        if self.error is not None:
            raise self.error
        handle = os.dup(self.file.fileno())
        try:
            while start < end:
                await self.until_available(start)
                size = min(chunk_bytes, end - start, self.available - start)
                yield await self._disk.call(partial(os.pread, handle, size, start))
                start += size
        finally:
            os.close(handle)

    # Writing. The calls run in order, in the fetch's own thread.

    async def append(self, piece: bytes) -> None:
        await self._begin()
        await self._call(partial(self._write, piece))
        self.moved()

    async def finish(self) -> tuple[str, str | None]:
        """Sync the complete data, and return their sha512 and md5. Raises WrongData."""
        await self._begin()
        digests = self._check.verified()
        await self._call(self._sync)
        self._lane.end()
        return digests

    async def suspend(self) -> None:
        """Keep what has arrived for the next fetch, as far as the disk allows."""
        with suppress(OSError, DataUnavailable):
            await self._call(self._sync)

    def fail(self, error: Exception) -> None:
        """End the fetch. The error refers to it, so that the space of an open file would stay taken."""
        self.error = error
        self._lane.start(self.file.close, self._disk.limits.file_call_max_s)
        self._lane.end()

    async def _begin(self) -> None:
        if self.has_begun:
            return
        self.has_begun = True
        self._make_room()
        self.moved()
        step = self._disk.limits.data_chunk_bytes
        for start in range(0, self.resumed_at, step):
            await self._call(partial(self._check_again, start, min(step, self.resumed_at - start)))

    async def _call(self, work: Callable[[], None]) -> None:
        await self._disk.call(work, lane=self._lane, max_s=self._disk.limits.file_sync_max_s)

    def _check_again(self, start: int, size: int) -> None:
        self._check.add(os.pread(self.file.fileno(), size, start))

    def _write(self, piece: bytes) -> None:
        write_sparse(self.file.fileno(), [piece])
        self._check.add(piece)
        self.received += len(piece)
        if self.received - self.part.synced >= SYNC_BYTES:
            self._sync()

    def _sync(self) -> None:
        if self.received > self.part.synced:
            os.fsync(self.file.fileno())
            part = replace(self.part, synced=self.received)
            self.part.path.rename(part.path)
            self.part = part
