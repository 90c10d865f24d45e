"""Writes fetched data to a partial file in the cache, from which clients can read while the fetch runs.

An unfinished file is named `UUID.FINGERPRINT.SYNCED`. It is renamed after each sync, so even after a power failure its
first SYNCED bytes are those that were received, and the next fetch continues there.
"""

import asyncio
import logging
import os
import re
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from zonegw.blobs.cache.fetch import Progress
from zonegw.blobs.remote.expected import Check, Expected
from zonegw.errors import DataUnavailable
from zonegw.stores.checksums import BLOCK_BYTES, Recorder
from zonegw.stores.disk import Disk
from zonegw.stores.sparse import write_sparse

logger = logging.getLogger(__name__)

# The file is synced after this many bytes, so a crash loses about this much of a fetch at most.
SYNC_BYTES = 16 << 20
_PART_NAME = re.compile(r"([0-9a-f-]{36})\.([0-9a-f]{32})\.(0|[1-9][0-9]*)")


@dataclass(frozen=True, slots=True)
class Part:
    """The partial file of an unfinished fetch into the cache. Its first `synced` bytes are durable."""

    directory: Path
    uuid: str
    fingerprint: str
    synced: int = 0

    @property
    def path(self) -> Path:
        return self.directory / f"{self.uuid}.{self.fingerprint}.{self.synced}"


def recover_parts(directory: Path) -> dict[str, Part]:
    """Return the partial files that earlier fetches have left, by image UUID, and delete all other files.

    Call this only at startup.
    """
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
    """A running fetch into the partial file `part`, from which clients can already read.

    They may read `available` bytes; the end is held back until the whole is verified. `make_room` is called only when
    the first bytes arrive, so that a partitioned zone doesn't evict files for data that it can't get.
    """

    def __init__(
        self, expected: Expected, part: Part, disk: Disk, pinned: bool, make_room: Callable[[], Awaitable[None]]
    ) -> None:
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
        self.has_begun = False
        self.verified = False
        self.error: Exception | None = None
        self._disk = disk
        self._lane = disk.lane()
        self._make_room = make_room
        self._check = Check(expected)
        self.recorder = Recorder()
        # The offset and the bytes of the last, incomplete block. It has no checksum yet, so readers get it from here.
        self._tail = (0, b"")
        self._moved = asyncio.Event()

    # Reading.

    @property
    def available(self) -> int:
        if self.verified:
            return self.size
        offset, tail = self._tail
        return max(0, min(offset + len(tail), self.size - self._disk.limits.data_chunk_bytes))

    def wake_readers(self) -> None:
        """Wake the waiting readers, because the fetch has progressed or ended."""
        self._moved.set()
        self._moved = asyncio.Event()

    async def until_available(self, offset: int) -> None:
        """Wait until the byte at `offset` can be read, or all data are verified. Raises the fetch's error if it
        fails.
        """
        while self.available <= offset and not self.verified:
            if self.error is not None:
                raise self.error
            await self._moved.wait()

    async def until_verified(self) -> None:
        await self.until_available(self.size)

    async def read(self, start: int, end: int, chunk_bytes: int) -> AsyncGenerator[bytes]:
        """Yield the bytes from `start` up to `end`, waiting for those that have not arrived yet.

        Raises Corrupt if the file no longer has the bytes that were received.
        """
        if self.error is not None:
            raise self.error
        handle = os.dup(self.file.fileno())
        try:
            while start < end:
                await self.until_available(start)
                stop = min(start + chunk_bytes, end, self.available)
                tail_offset, tail = self._tail
                if start >= tail_offset:
                    piece = tail[start - tail_offset : stop - tail_offset]
                else:
                    piece = await self._disk.call(partial(self._read_block, handle, start, stop))
                start += len(piece)
                yield piece
        finally:
            os.close(handle)

    def _read_block(self, handle: int, start: int, stop: int) -> bytes:
        """Verify the complete block that contains `start`, and return its bytes from there up to at most `stop`."""
        offset = start - start % BLOCK_BYTES
        block = os.pread(handle, BLOCK_BYTES, offset)
        self.recorder.checksums.verify(offset // BLOCK_BYTES, memoryview(block))
        return block[start - offset : stop - offset]

    # Writing. The calls run in order, in the fetch's own thread.

    async def append(self, piece: bytes) -> None:
        await self._begin()
        await self._call(partial(self._write, piece))
        self.wake_readers()

    async def finish(self) -> tuple[str, str | None]:
        """Verify and sync the complete data. Return their sha512 and, if it was computed, their md5. Raises
        WrongData.
        """
        await self._begin()
        digests = self._check.verify()
        await self._call(self._sync)
        self._lane.end()
        return digests

    async def suspend(self) -> None:
        """Sync the received bytes, so that the next fetch can resume after them. Disk errors are ignored."""
        with suppress(OSError, DataUnavailable):
            await self._call(self._sync)

    def fail(self, error: Exception) -> None:
        """End the fetch with `error`, and close its file.

        The error's traceback refers to the fetch, so without the explicit close the file would keep taking disk space.
        """
        self.error = error
        self._lane.start(self.file.close, self._disk.limits.file_call_max_s)
        self._lane.end()

    async def _begin(self) -> None:
        if self.has_begun:
            return
        self.has_begun = True
        await self._make_room()
        self.wake_readers()
        step = self._disk.limits.data_chunk_bytes
        for start in range(0, self.resumed_at, step):
            await self._call(partial(self._check_again, start, min(step, self.resumed_at - start)))
            self.wake_readers()

    async def _call(self, work: Callable[[], None]) -> None:
        await self._disk.call(work, lane=self._lane, max_s=self._disk.limits.file_sync_max_s)

    def _check_again(self, start: int, size: int) -> None:
        self._measure(os.pread(self.file.fileno(), size, start))

    def _measure(self, piece: bytes) -> None:
        self._check.add(piece)
        self.recorder.update(piece)
        tail_bytes = self._check.size % BLOCK_BYTES
        tail = self._tail[1] + piece if tail_bytes > len(piece) else piece[len(piece) - tail_bytes :]
        self._tail = (self._check.size - tail_bytes, tail)

    def _write(self, piece: bytes) -> None:
        write_sparse(self.file.fileno(), [piece])
        self._measure(piece)
        self.received += len(piece)
        if self.received - self.part.synced >= SYNC_BYTES:
            self._sync()

    def _sync(self) -> None:
        if self.received > self.part.synced:
            os.fsync(self.file.fileno())
            part = replace(self.part, synced=self.received)
            self.part.path.rename(part.path)
            self.part = part
