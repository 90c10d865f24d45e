"""Journals: files that save what an unfinished copy has received, so that a retry need not transfer it again.

No store can continue an interrupted write, and no digest can be saved halfway. So the next attempt writes from the
start, and takes what it can from the journal. The file `UUID.FINGERPRINT.STORE` has frames by ascending offset. It is
never synced, and is valid up to its first corrupt record. If the disk fails, a copy continues without its journal.
"""

import logging
import os
import shutil
import struct
import zlib
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

import zstandard

from zonegw.blobs.remote import frames
from zonegw.blobs.remote.bandwidth import Unpacked
from zonegw.blobs.remote.expected import Expected
from zonegw.config.limits import Limits
from zonegw.database.running_clock import IdleFiles
from zonegw.errors import DataUnavailable
from zonegw.stores.disk import Disk

logger = logging.getLogger(__name__)

# The image data in one disk call. Up to this much is transferred again after the process is killed.
BATCH_BYTES = 1 << 20
# How long a journal is kept: a link that fails on Friday is repaired on Monday.
KEEP_S = 4 * 86_400
# Before each frame: its offset in the image, its length, and the CRC-32 of the offset and the frame.
_HEAD = struct.Struct(">QII")
# An offset, and the data there.
Record = tuple[int, bytes]


class Journals:
    """The directory of this machine's journals, which save the data that unfinished copies have received.

    Journals stop growing at a third of the available disk space, and are deleted once they take more than half.
    """

    def __init__(self, directory: Path, limits: Limits) -> None:
        self._directory = directory
        self._reserve_bytes = limits.disk_reserve_bytes
        self._idle = IdleFiles(KEEP_S)
        self.disk = Disk("the journals of copies", limits)

    def open(self, expected: Expected, store: str, max_bytes: int | None = None) -> "Journal":
        """Return the journal for copying the expected data into `store`.

        The journal is emptied whenever it reaches `max_bytes`, which suits copies that resume from their own
        checkpoints.
        """
        return self.open_named(expected.uuid, expected.fingerprint, store, max_bytes)

    def open_named(self, uuid: str, fingerprint: str, store: str, max_bytes: int | None = None) -> "Journal":
        """Return the journal for writing the data of an image, which `fingerprint` identifies, into `store`."""
        return Journal(self._directory / f"{uuid}.{fingerprint}.{store}", self, max_bytes)

    def share(self) -> float:
        """Return the fraction of the available disk space that the journals take. It blocks, and raises OSError.

        Available space is what would be free without the journals, less the disk reserve.
        """
        used = 0
        for path in self._directory.iterdir():
            with suppress(FileNotFoundError):
                used += path.stat().st_size
        free = shutil.disk_usage(self._directory).free - self._reserve_bytes
        return used / (used + free) if free > 0 else 1.0

    async def sweep(self, is_wanted: Callable[[str, str], bool]) -> None:
        """Delete journals that are too old, take too much space, or for which `is_wanted(uuid, store)` is false."""
        with suppress(OSError, DataUnavailable):
            modified_s = await self.disk.call(self._modification_times)
            idle = self._idle.find(modified_s)
            for name in modified_s:
                uuid, _, store = name.split(".", 2)
                path = self._directory / name
                is_needed = is_wanted(uuid, store) and name not in idle
                await self.disk.call(partial(self._delete_if_crowded, path) if is_needed else path.unlink)

    def _modification_times(self) -> dict[str, float]:
        return {path.name: path.stat().st_mtime for path in self._directory.glob("*.*.*")}

    def _delete_if_crowded(self, path: Path) -> None:
        if self.share() > 1 / 2:
            path.unlink()


class Journal:
    """A file that saves the data which one copy has received from another zone, so that a retry can reuse them.

    New data are appended only after the existing records have been read to the end.
    """

    def __init__(self, path: Path, journals: Journals, max_bytes: int | None) -> None:
        self._path = path
        self._journals = journals
        self._max_bytes = max_bytes
        self._loaded: deque[Record] = deque()
        self._new: list[Record] = []
        self._position = 0
        self._reached = 0
        self._new_bytes = 0
        self._is_read = False
        self._has_failed = False

    async def first_from(self, offset: int) -> Record | None:
        """Return the first saved (offset, data) record that ends after `offset`, or None. Call it with ascending
        offsets.
        """
        while not self._has_failed:
            while self._loaded:
                if self._loaded[0][0] + len(self._loaded[0][1]) > offset:
                    return self._loaded[0]
                self._loaded.popleft()
            if self._is_read:
                break
            await self._call(self._load)
        return None

    def _load(self) -> None:
        decompressor = zstandard.ZstdDecompressor()
        with suppress(FileNotFoundError), self._path.open("rb+") as file:
            file.seek(self._position)
            while len(head := file.read(_HEAD.size)) == _HEAD.size:
                offset, length, checksum = _HEAD.unpack(head)
                frame = file.read(min(length, frames.PACKED_BYTES_MAX))
                if checksum != _checksum(offset, frame):
                    break
                data = frames.unpack(frame, decompressor)
                self._loaded.append((offset, data))
                self._position = file.tell()
                self._reached = offset + len(data)
                if len(self._loaded) * frames.FRAME_BYTES >= BATCH_BYTES:
                    return
            file.truncate(self._position)
        self._is_read = True

    async def prefix_bytes(self) -> int:
        """Return how many bytes from the start of the image the journal has without a gap.

        Only the heads of the records are read, so `first_from` may find less.
        """
        try:
            return await self._journals.disk.call(self._measure_prefix)
        except (OSError, DataUnavailable):
            return 0

    def _measure_prefix(self) -> int:
        reached = 0
        position = 0
        with self._path.open("rb", buffering=0) as file:
            file_bytes = os.fstat(file.fileno()).st_size
            while position + _HEAD.size < file_bytes:
                start = os.pread(file.fileno(), _HEAD.size + frames.HEADER_BYTES_MAX, position)
                offset, length, _ = _HEAD.unpack_from(start.ljust(_HEAD.size))
                size = frames.unpacked_size(start[_HEAD.size :])
                position += _HEAD.size + length
                if position > file_bytes or offset > reached or not 0 < size <= frames.FRAME_BYTES:
                    break
                reached = max(reached, offset + size)
        return reached

    async def keep(self, offset: int, data: bytes) -> None:
        """Append received data to the journal, unless it has failed, is not yet fully read, or already has later
        data.
        """
        if self._is_read and not self._has_failed and offset >= self._reached:
            self._new.append((offset, data))
            self._reached = offset + len(data)
            self._new_bytes += len(data)
            if self._new_bytes >= BATCH_BYTES:
                await self.flush()

    async def flush(self) -> None:
        new = self._new
        self._new = []
        self._new_bytes = 0
        if new:
            await self._call(partial(self._append, new))

    def _append(self, records: list[Record]) -> None:
        self._path.parent.mkdir(mode=0o700, exist_ok=True)
        share = self._journals.share()
        if share > 1 / 2:
            self._path.unlink(missing_ok=True)
            raise OSError("the journal was deleted, because the disk is low on space")
        if share > 1 / 3:
            return
        with self._path.open("ab") as file:
            if self._max_bytes is not None and file.tell() >= self._max_bytes:
                file.truncate(0)
            for offset, data in records:
                for start in range(0, len(data), frames.FRAME_BYTES):
                    end = start + frames.FRAME_BYTES
                    frame = data.frame if isinstance(data, Unpacked) else frames.pack(data[start:end])
                    file.write(_HEAD.pack(offset + start, len(frame), _checksum(offset + start, frame)) + frame)

    async def discard(self) -> None:
        self._new.clear()
        await self._call(partial(self._path.unlink, missing_ok=True))

    async def _call(self, work: Callable[[], None]) -> None:
        try:
            await self._journals.disk.call(work)
        except (OSError, DataUnavailable) as error:
            self._has_failed = True
            logger.warning("a copy from another zone continues without its resume journal %s: %s", self._path, error)


def _checksum(offset: int, frame: bytes) -> int:
    return zlib.crc32(frame, zlib.crc32(offset.to_bytes(8)))
