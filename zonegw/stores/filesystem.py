"""Data store on a file system: one file per key.

Data are written to a temporary file in `incoming`, fsynced, and renamed to their key; then the directory is fsynced. So
a key is readable only when its data are complete and durable. What a crash leaves in `incoming` is removed at start,
or by `delete` if the directory is shared. Only `delete` deletes data. After the start, the event loop makes no call to
the file system itself (`disk`).
"""

import asyncio
import errno
import hashlib
import logging
import os
import threading
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any

from zonegw.config.limits import Limits
from zonegw.database.store import free_bytes
from zonegw.errors import DataUnavailable, StorageFull
from zonegw.stores.disk import Call, Disk, DiskHangs, File
from zonegw.stores.interface import DEFAULT_STORE, Stored, is_key

logger = logging.getLogger(__name__)

# Pieces per batch; a call of writev takes at most 1024.
PIECES_MAX = 256
# Bytes written before they are synced in the background. So the final fsync of a large upload is short, and the syncs
# of others, which wait for it, are not delayed by seconds.
SYNC_BYTES = 32 * 1024 * 1024
# The digests of a smaller upload take less time than starting their threads.
_DIGESTED_HERE_MAX_BYTES = 64 * 1024


class FilesystemStore:
    """Files under `directory`, at most `max_bytes` of them together. Other gateways write to one that `is_shared`."""

    kind = "file"

    def __init__(
        self, directory: Path, *, max_bytes: int, disk_reserve_bytes: int, chunk_bytes: int,
        name: str = DEFAULT_STORE, limits: Limits | None = None, is_shared: bool = False,
    ) -> None:  # fmt: skip
        self.name = name
        self.is_shared = is_shared
        self.directory = directory
        self._incoming = directory / "incoming"
        self.max_bytes = max_bytes
        self._disk_reserve_bytes = disk_reserve_bytes
        self._chunk_bytes = chunk_bytes
        self._limits = limits or Limits()
        self.disk = Disk(f"data store {name}", self._limits)
        self._probes = self.disk.lane()
        # Whether the directory is not the one that was used before: its file system may not be mounted.
        self.is_absent = False
        self._make_room: Callable[[int, int], None] = lambda _device, _size: None
        self._writing: set[str] = set()
        # Keys of failed writes whose files are yet to be removed.
        self._discarding: set[str] = set()
        self._counting = threading.Lock()
        self._incoming.mkdir(parents=True, exist_ok=True)
        for leftover in () if is_shared else self._incoming.iterdir():
            leftover.unlink()
        self.used_bytes = self._measured("??")
        self.free_bytes = free_bytes(directory)

    def on_lack(self, make_room: Callable[[int, int], None]) -> None:
        """`make_room(device, size)` frees so many bytes on the file system of this store, if it can."""
        self._make_room = make_room

    def _measured(self, directories: str) -> int:
        return sum(file.stat().st_size for file in self.directory.glob(f"{directories}/*") if file.is_file())

    def _measure_free(self) -> None:
        self.free_bytes = free_bytes(self.directory)

    def _count(self, size: int) -> None:
        with self._counting:
            self.used_bytes += size

    async def mounted(self, is_mounted: bool) -> None:
        """Whether the directory is the one that was used before. Raises DiskHangs."""
        if is_mounted and self.is_absent:
            await self.measure()
        self.is_absent = not is_mounted

    async def measure(self) -> None:
        """Add up the files again, after others have written here. Raises DiskHangs, OSError."""
        parts = (partial(self._measured, f"{number:02x}") for number in range(256))
        self.used_bytes = sum([await self.disk.call(part, max_s=self._limits.file_sync_max_s) for part in parts])

    async def watch(self) -> None:
        """Measure the free space for `problem`; never returns."""
        while True:
            await asyncio.sleep(self._limits.store_probe_keep_s)
            with suppress(OSError, DiskHangs):
                await self.disk.call(self._measure_free, lane=self._probes)

    def path(self, key: str) -> Path:
        if not is_key(key):
            raise ValueError(f"{key!r} is not a data key")
        return self.directory / key[:2] / key

    def exists(self, key: str) -> bool:
        return self.path(key).is_file()

    def file(self, key: str) -> File:
        return File(self.path(key), self.disk)

    async def size(self, key: str) -> int | None:
        try:
            return await self.disk.call(partial(self._size, key))
        except OSError as error:
            raise DataUnavailable(f"the disk of data store {self.name} failed; see the log", cause=error) from error

    async def sizes(self, keys: list[str]) -> list[int | None]:
        """The `size` of each key; None too where the disk fails to tell it. Raises DiskHangs."""
        return await self.disk.call(lambda: list(map(self._readable_size, keys)), max_s=self._limits.file_sync_max_s)

    def _readable_size(self, key: str) -> int | None:
        try:
            return self._size(key)
        except OSError as error:
            logger.error("data %s in store %s can't be read: %s", key, self.name, error)
            return None

    def _size(self, key: str) -> int | None:
        try:
            return None if key in self._discarding else self.path(key).stat().st_size
        except FileNotFoundError:
            return None

    def read(self, key: str, start: int, end: int) -> AsyncGenerator[bytes]:
        """The bytes from `start` up to `end`, or up to where the file ends. Raises NotFound."""
        return self.file(key).read(start, end, self._chunk_bytes)

    async def write(self, key: str, body: AsyncIterator[bytes], size: int | None = None) -> Stored:
        """Store `body` under `key`; a failure leaves nothing behind. Raises StorageFull, DataUnavailable."""
        await self._check_room(size or 0, measure=True)
        if key in self._discarding:
            raise DataUnavailable(f"data store {self.name} has yet to remove an earlier attempt to write these data")
        if key in self._writing:  # in a group: a new leader repeats a copy that the old one has begun
            raise DataUnavailable(f"data store {self.name} is still busy with an earlier attempt to write these data")
        self._writing.add(key)
        writer = _Writer(self._incoming / key, self.path(key), self.disk, self._measure_free)
        taken = 0
        try:
            with self._translated():
                await writer.open()
            async for batch in batches(body, self._chunk_bytes):
                held = sum(map(len, batch))
                await self._check_room(held)
                taken += held
                self._count(held)
                with self._translated():
                    await writer.take(batch)
            with self._translated():
                await writer.finish()
        except BaseException as error:
            self._count(-taken)
            await self._discard(key, writer, error)
            raise
        finally:
            self._writing.remove(key)
        return Stored(key, taken, writer.md5.hexdigest(), writer.sha512.hexdigest(), self.name)

    async def _discard(self, key: str, writer: "_Writer", reason: BaseException) -> None:
        """Remove what a failed write has left. If the disk hangs, that happens when it is back."""
        self._discarding.add(key)
        removal = writer.discard(then=partial(self._discarding.discard, key))
        if not isinstance(reason, DiskHangs):
            is_stopping = not isinstance(reason, Exception)
            wait_s = self._limits.store_probe_max_s if is_stopping else self._limits.file_call_max_s
            await asyncio.wait([asyncio.wrap_future(removal)], timeout=wait_s)

    @contextmanager
    def _translated(self) -> Iterator[None]:
        """Turn errors of the disk into those of the gateway."""
        try:
            yield
        except OSError as error:
            if error.errno in (errno.ENOSPC, errno.EDQUOT, errno.EFBIG):
                raise StorageFull("the data store's disk is full; nothing was kept of this upload") from error
            logger.error("the disk of data store %s failed during an upload: %s", self.name, error)
            message = f"the disk of data store {self.name} failed, nothing was kept of this upload; see the log"
            raise DataUnavailable(message, cause=error) from error

    async def _check_room(self, size: int, *, measure: bool = False) -> None:
        """Without `measure`, the disk is asked only if it had no room after the last write."""
        if self.is_absent:
            raise DataUnavailable(f"data store {self.name} can't be used now", cause=f"{self.directory} is not mounted")
        wanted = size + self._disk_reserve_bytes
        if measure or self.free_bytes < wanted:
            with self._translated():
                await self.disk.call(self._measure_free)
                if self.free_bytes < wanted and self.used_bytes + size <= self.max_bytes:
                    self._make_room((await self.disk.call(self.directory.stat)).st_dev, wanted)
                    await self.disk.call(self._measure_free)
        if (lack := self._lack(size)) is not None:
            logger.warning("an upload to data store %s is refused: %s", self.name, lack)
            raise StorageFull(lack)

    def _lack(self, size: int) -> str | None:
        if self.used_bytes + size > self.max_bytes:
            return "the data store's quota is used up (limits.data_store_max_bytes); delete images"
        if self.free_bytes < size + self._disk_reserve_bytes:
            return "the data store's disk is nearly full; delete images to make room"
        return None

    def problem(self) -> str | None:
        """Why uploads are refused, as of the last measurement."""
        return self._lack(0)

    async def delete(self, key: str) -> None:
        """Delete the data; it is no error if there are none. Raises DataUnavailable while the disk is absent or
        hangs."""
        if self.is_absent:
            raise DataUnavailable(f"the disk of data store {self.name} is not mounted")
        # A short call first: deletes in other stores wait for this one.
        await self.size(key)
        await self.disk.call(partial(self._remove, key), max_s=self._limits.file_sync_max_s)

    def _remove(self, key: str) -> None:
        """Counts in its thread, because the caller may have given up."""
        path, is_counted = self.path(key), key not in self._discarding
        if self.is_shared:
            (self._incoming / key).unlink(missing_ok=True)
        try:
            size = path.stat().st_size
            path.unlink()
        except FileNotFoundError:
            return
        if is_counted:
            self._count(-size)
        fsync_directory(path.parent)

    async def reachable(self) -> bool:
        try:
            async with asyncio.timeout(self._limits.store_probe_max_s):
                return await self.disk.call(self.directory.is_dir, lane=self._probes)
        except (OSError, DiskHangs):  # TimeoutError is one
            return False

    async def properties(self) -> dict[str, Any]:
        return {"data_dir": str(self.directory), "used_bytes": self.used_bytes}

    async def close(self) -> None:
        self.disk.shared.end()
        self._probes.end()


class _Writer:
    """A temporary file and the digests of its content.

    The file and each digest have a thread of their own, because computing a digest takes as long as writing. At most
    `data_batches_max` batches wait for them. A fourth thread syncs what is written while more arrives. The file is
    opened, written and closed by one thread, so that no pending write can hit a reused descriptor.
    """

    def __init__(self, path: Path, target: Path, disk: Disk, after_write: Callable[[], None]) -> None:
        self._path = path
        self._target = target
        self._disk = disk
        self._after_write = after_write
        self._handle = -1
        # The name that the file has now.
        self._made: Path | None = None
        self.md5 = hashlib.md5(usedforsecurity=False)
        self.sha512 = hashlib.sha512()
        self._writes, self._syncs = disk.lane(), disk.lane()
        self._digests = [(ThreadPoolExecutor(1, "image data"), digest) for digest in (self.md5, self.sha512)]
        self._under_way: deque[tuple[Call[None], asyncio.Future[Any]]] = deque()
        self._syncing: Call[None] | None = None
        self._unsynced_bytes = 0

    async def open(self) -> None:
        await self._disk.call(self._open, lane=self._writes)

    def _open(self) -> None:
        self._handle = os.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
        self._made = self._path

    async def take(self, batch: list[bytes]) -> None:
        """Write and digest a batch in the background; wait if `data_batches_max` are pending. Raises errors of earlier
        batches."""
        disk, loop = self._disk, asyncio.get_running_loop()
        if len(self._under_way) >= disk.limits.data_batches_max:
            await self._oldest()
        written = disk.start(partial(self._write, batch), lane=self._writes)
        size, digested = sum(map(len, batch)), []
        for thread, digest in self._digests:
            if size <= _DIGESTED_HERE_MAX_BYTES and not self._under_way:
                _digest(digest, batch)
            else:
                digested.append(loop.run_in_executor(thread, _digest, digest, batch))
        self._under_way.append((written, asyncio.gather(*digested, return_exceptions=True)))
        self._unsynced_bytes += size
        if self._unsynced_bytes >= SYNC_BYTES and (self._syncing is None or self._syncing.done()):
            await self._synced()
            sync = partial(getattr(os, "fdatasync", os.fsync), self._handle)  # macOS has only fsync
            self._syncing = disk.start(sync, lane=self._syncs, max_s=disk.limits.file_sync_max_s)
            self._unsynced_bytes = 0

    async def _oldest(self) -> None:
        written, digested = self._under_way.popleft()
        errors = await digested
        await self._disk.result(written)
        for error in filter(None, errors):
            raise error

    async def _synced(self) -> None:
        """Wait for the last background sync. Raises its error, which the kernel reports only once."""
        if self._syncing is not None:
            await self._disk.result(self._syncing)

    async def finish(self) -> None:
        """Make the data durable, then rename the file, then make the name durable."""
        while self._under_way:
            await self._oldest()
        await self._synced()
        await self._disk.call(self._publish, lane=self._writes, max_s=self._disk.limits.file_sync_max_s)
        self._end()

    def _write(self, batch: list[bytes]) -> None:
        written = os.writev(self._handle, batch)
        rest = memoryview(b"".join(batch))[written:] if written < sum(map(len, batch)) else memoryview(b"")
        while rest:
            rest = rest[os.write(self._handle, rest) :]
        self._after_write()

    def _publish(self) -> None:
        os.fsync(self._handle)
        self._close()
        self._target.parent.mkdir(exist_ok=True)
        self._path.rename(self._target)
        self._made = self._target
        fsync_directory(self._target.parent)
        # Always, because the upload that made the directory may not have synced it; syncing a clean one is cheap.
        fsync_directory(self._target.parent.parent)

    def discard(self, then: Callable[[], None]) -> Call[None]:
        """Delete the file after the calls that are running, and call `then` in that thread."""
        for written, _ in self._under_way:
            written.cancel()
        removal = self._writes.start(partial(self._remove, then), self._disk.limits.file_sync_max_s)
        self._end()
        return removal

    def _remove(self, then: Callable[[], None]) -> None:
        """Never delete what was under the key before."""
        if self._syncing is not None and not self._syncing.cancel():
            wait([self._syncing])
        with suppress(OSError):  # an error of writing, reported late
            self._close()
        try:
            if self._made is not None:
                self._made.unlink(missing_ok=True)
        except OSError as error:
            logger.error("%s is left of a failed upload and can't be removed: %s", self._made, error)
        then()

    def _close(self) -> None:
        handle, self._handle = self._handle, -1
        if handle >= 0:
            os.close(handle)

    def _end(self) -> None:
        self._writes.end()
        self._syncs.end()
        for thread, _ in self._digests:
            thread.shutdown(wait=False)


def _digest(digest: "hashlib._Hash", batch: list[bytes]) -> None:
    for piece in batch:
        digest.update(piece)


def fsync_directory(path: Path) -> None:
    handle = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(handle)
    finally:
        os.close(handle)


async def batches(body: AsyncIterator[bytes], size: int) -> AsyncIterator[list[bytes]]:
    """Batches of pieces of about `size` bytes, without copying: few calls of worker threads, bounded memory."""
    held: list[bytes] = []
    total = 0
    async for piece in body:
        held.append(piece)
        total += len(piece)
        if total >= size or len(held) >= PIECES_MAX:
            yield held
            held, total = [], 0
    if held:
        yield held
