"""Data store on a file system: one file per object, with holes for zeros.

Data are written to a temporary file in `incoming`, fsynced, and renamed to their key; then the directory is fsynced. So
a key is readable only when its data are complete and durable. What a crash leaves in `incoming` is removed at start, or
by `delete` and the store's worker if the directory is shared. Only `delete` deletes intact data. After the start, the
event loop makes no call to the file system itself (`disk`).
"""

import asyncio
import errno
import logging
import os
import re
import shutil
import tempfile
import threading
import time
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from functools import partial
from os.path import realpath
from pathlib import Path
from stat import S_ISREG
from typing import Any

from raftreg.service.pacing import Pace
from raftreg.service.workers import Worker
from zonegw.config.limits import Limits
from zonegw.database.running_clock import IdleFiles
from zonegw.database.store import free_bytes
from zonegw.errors import DataUnavailable, StorageFull, StoreAway
from zonegw.stores.disk import Disk, DiskHangs, File
from zonegw.stores.file_writer import FileWriter, fsync_directory
from zonegw.stores.interface import (
    DEFAULT_STORE,
    NAME_PATTERN,
    Stored,
    is_container,
    is_key,
    is_own,
    is_plain,
    mint_key,
    placed,
    split_place,
)

logger = logging.getLogger(__name__)

# The maximum number of pieces in a batch.
PIECES_MAX = 256
# The budget for the unwritten data of all uploads to a store. Each upload may hold one piece even beyond it.
_PENDING_MAX_BYTES = 32 << 20
# Other gateways change a shared directory too, so its usage is measured again and again.
_MEASURING_PACE = Pace(busy_share=0.002)
# The suffix of a pack's temporary file, which the ledger doesn't record. Deleting one in use only fails its write.
_DRAFT = ".draft"
_DRAFT_MAX_S = 86_400
# The errors of a directory that is not mounted, or whose server is restarting.
_UNREACHABLE = (errno.ENOENT, errno.ENOTDIR, errno.ESTALE, errno.ENOTCONN, errno.EHOSTDOWN, errno.ETIMEDOUT)
_FULL = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG)
# How often, and at which interval, a write polls for freed space. A deduplicating store frees space only with its next
# garbage collection.
_FREEING_POLLS = 100
_FREEING_POLL_S = 0.1
_is_name = re.compile(NAME_PATTERN).fullmatch


def flat_directories(directory: Path, *further: Path) -> dict[str, Path]:
    """Return the directories that may hold Glance's files, keyed by the suffix that selects them in an object name: ""
    for `directory`, then "1", "2" and so on.
    """
    return {"": directory} | {str(number): more for number, more in enumerate(further, 1)}


def path_in(flat: dict[str, Path], key: str) -> Path:
    """Return the path of the object `key`, given the result of `flat_directories`. Raises ValueError for a bad name.

    The gateways' objects are in subdirectories. Other services' objects are at the top level, where Glance keeps them.
    """
    if not _is_name(key):
        raise ValueError(f"{key!r} is not a valid object name")
    plain, place = split_place(key)
    if place and place in flat:
        return flat[place] / plain
    return flat[""] / key[:2] / key if is_own(key) else flat[""] / key


class FilesystemStore:
    """A data store that keeps each object as a file under `directory`, up to `max_bytes` in total.

    With `is_shared`, other gateways write to the same directory.
    """

    kind = "file"

    def __init__(
        self,
        directory: Path,
        *,
        max_bytes: int,
        disk_reserve_bytes: int,
        chunk_bytes: int,
        name: str = DEFAULT_STORE,
        limits: Limits | None = None,
        is_shared: bool = False,
        more_directories: Sequence[Path] = (),
    ) -> None:
        self.name = name
        self.is_shared = is_shared
        self.directory = directory
        self._flat = flat_directories(directory, *more_directories)
        self._incoming = directory / "incoming"
        self.max_bytes = max_bytes
        self._disk_reserve_bytes = disk_reserve_bytes
        self._chunk_bytes = chunk_bytes
        self._limits = limits or Limits()
        self.disk = Disk(f"data store {name}", self._limits)
        self._probes = self.disk.lane()
        # A check syncs, which on a busy disk takes longer than a probe may wait.
        self._checks = self.disk.lane()
        self.recheck = asyncio.Event()
        # Whether the directory is not the one that was used before: its file system may not be mounted.
        self.is_absent = False
        self._make_room: Callable[[int, int], Awaitable[None]] | None = None
        self._give_way: Callable[[int, str], Awaitable[bool]] = lambda _size, _key: asyncio.sleep(0, False)
        self.reclaimable_bytes: Callable[[], Awaitable[int]] = lambda: asyncio.sleep(0, 0)
        self._requesting_space = asyncio.Lock()
        self._writing: set[str] = set()
        # Keys of failed writes whose files are yet to be removed.
        self._discarding: set[str] = set()
        # Temporary files that the file system refused to delete. Each blocks further writes of its key.
        self._leftovers: set[Path] = set()
        self._counting = threading.Lock()
        self._incoming.mkdir(parents=True, exist_ok=True)
        if not is_shared:
            for leftover in self._incoming.iterdir():
                leftover.unlink()
        self.used_bytes = self._sum_sizes("??")
        self._measure_at = 0.0
        self._idle_drafts = IdleFiles(_DRAFT_MAX_S)
        self.free_bytes = free_bytes(directory)
        self.device = directory.stat().st_dev
        self._disk_bytes = shutil.disk_usage(directory).total
        # The size of the last write that was refused for lack of space.
        self._refused_bytes = 0
        # The quarantine directory for corrupt files, and the keys that its last scan found.
        self._quarantine = directory / "damaged"
        self.damaged: set[str] = set()
        self._scan_quarantine()

    def on_low_disk(self, make_room: Callable[[int, int], Awaitable[None]]) -> None:
        """Register the callback for low disk space. `make_room(device, size)` tries to make `size` bytes available on
        that device.
        """
        self._make_room = make_room

    def on_full(self, give_way: Callable[[int, str], Awaitable[bool]]) -> None:
        """Register the callback for a full store. `give_way(size, key)` returns whether `size` bytes are being freed in
        the background for the write of `key`.
        """
        self._give_way = give_way

    def count_reclaimable(self, reclaimable_bytes: Callable[[], Awaitable[int]]) -> None:
        """Register the callback that returns how many bytes of deleted images would give way to a write."""
        self.reclaimable_bytes = reclaimable_bytes

    def _sum_sizes(self, directories: str) -> int:
        return sum(size for _, size, _ in self._files_in(directories))

    def _measure_free(self) -> None:
        free = free_bytes(self.directory)
        self.device = self.directory.stat().st_dev
        self.free_bytes = free

    def _count(self, size: int) -> None:
        with self._counting:
            self.used_bytes += size

    async def set_mounted(self, is_mounted: bool) -> None:
        """Record whether the store's file system is mounted, and measure its usage when it returns.

        Raises DiskHangs, OSError.
        """
        if is_mounted and self.is_absent:
            await self.disk.call(partial(self._incoming.mkdir, exist_ok=True))  # the disk may be a new one
            await self.measure()
        if self.is_absent == is_mounted:
            self.recheck.set()
        self.is_absent = not is_mounted

    async def measure(self) -> None:
        """Recompute `used_bytes` from the files, which other processes may have changed. Raises DiskHangs, OSError."""
        directories = await self.disk.call(self._directories)
        parts = (partial(self._sum_sizes, name) for name in (*directories, "incoming"))
        self.used_bytes = sum([await self.disk.call(part, max_s=self._limits.file_sync_max_s) for part in parts])

    def worker(self) -> Worker:
        """Return the worker that measures this file store's free and used space, and requests space if it is low."""
        return Worker(
            self._refresh,
            self._limits.store_probe_keep_s,
            waits_first=True,
            retry_on=(OSError, DiskHangs),
            scope=self._measuring_anew,
        )

    @asynccontextmanager
    async def _measuring_anew(self) -> AsyncIterator[None]:
        """Make the worker measure a shared directory's usage in its first step after a start or an error."""
        self._measure_at = 0.0
        yield

    async def _refresh(self) -> None:
        """Measure free space, scan the quarantine directory, and request space if the disk reserve is used.

        In a shared directory, also measure usage and delete old temporary files. Raises DiskHangs, OSError.
        """
        await self.disk.call(self._measure_free, lane=self._probes)
        await self.disk.call(self._scan_quarantine, lane=self._probes)
        if self.is_shared and (began := time.monotonic()) > self._measure_at:
            await self.disk.call(self._remove_old_drafts)
            await self.measure()
            self._measure_at = time.monotonic() + _MEASURING_PACE.rest_s(time.monotonic() - began)
        if self.free_bytes < self._disk_reserve_bytes:  # then no image can be created for an upload
            await self._give_way(self._disk_reserve_bytes - self.free_bytes, mint_key())

    def path(self, key: str) -> Path:
        return path_in(self._flat, key)

    def url(self, name: str) -> str:
        return self.path(name).absolute().as_uri()

    async def glance_names(self, url: str) -> list[str]:
        """Return the object names for Glance's `file://` location; none if it is outside this store's directories.

        Glance does not URL-quote the path.
        """
        match = re.fullmatch(r"file(?:system)?://(/[^\0]*)/([^/]+)", url)
        if match is None or not is_plain(match[2]):
            return []
        wanted, *ours = await self.disk.call(
            lambda: [realpath(directory) for directory in (match[1], *self._flat.values())]
        )
        return [
            placed(match[2], place) for place, directory in zip(self._flat, ours, strict=True) if directory == wanted
        ]

    async def foreign_names(self) -> list[str]:
        def listed() -> list[str]:
            return [file.name for directory in self._flat.values() for file in directory.iterdir()]

        try:
            return await self.disk.call(listed, max_s=self._limits.file_sync_max_s)
        except OSError as error:
            raise DataUnavailable(f"a directory of store {self.name} can't be listed", cause=error) from error

    def _temporary(self, key: str) -> Path:
        """Return the temporary path to which the data of `key` are written before their rename.

        A pack or manifest gets a unique name, because two leaders may write it at once. A file in an additional
        directory is written there, because that may be another file system.
        """
        if is_container(key):
            return self._incoming / f"{key}.{mint_key()}{_DRAFT}"
        return self.path(key).with_name(f".{key}.{mint_key()}") if split_place(key)[1] else self._incoming / key

    async def names(self, prefix: str = "") -> AsyncGenerator[tuple[str, int, float]]:
        """Yield name, size and modification time of each file that gateways have written.

        `prefix`, if given, must be a data key. Raises DiskHangs.
        """
        directories = [prefix[:2]] if prefix else await self.disk.call(self._directories)
        for directory in directories:
            listing = partial(self._files_in, directory, prefix)
            for entry in await self.disk.call(listing, max_s=self._limits.file_sync_max_s):
                yield entry

    async def containers(self, digit: str) -> list[tuple[str, int, float]]:
        """Return name, size and modification time of the packs and manifests whose names begin with the hex `digit`.

        Raises DataUnavailable.
        """
        if self.is_absent:
            raise DataUnavailable(f"the disk of data store {self.name} is not mounted")
        return await self.disk.call(
            lambda: [entry for entry in self._files_in(f"{digit}?") if is_container(entry[0])],
            max_s=self._limits.file_sync_max_s,
        )

    def _remove_old_drafts(self) -> None:
        drafts = {name: modified_s for name, _, modified_s in self._files_in("incoming") if name.endswith(_DRAFT)}
        for name in self._idle_drafts.find(drafts):
            (self._incoming / name).unlink(missing_ok=True)

    def _directories(self) -> list[str]:
        return sorted(path.name for path in self.directory.glob("??") if path.is_dir())

    def _files_in(self, directories: str, prefix: str = "") -> list[tuple[str, int, float]]:
        entries = []
        for file in self.directory.glob(f"{directories}/{prefix}*"):
            with suppress(FileNotFoundError):
                stat = file.stat()
                if S_ISREG(stat.st_mode):
                    entries.append((file.name, stat.st_size, stat.st_mtime))
        return entries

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
        """Return the size of each key's file; None if the file is missing or `stat` fails. Raises DiskHangs."""
        return await self.disk.call(lambda: list(map(self._readable_size, keys)), max_s=self._limits.file_sync_max_s)

    async def survey(self, names: list[str]) -> dict[str, int | None]:
        """Return the file size for each name, or None for a missing file, using a single call to a thread.

        Files that can't be opened are left out. Raises DiskHangs.
        """

        def read_sizes() -> dict[str, int | None]:
            sizes = {}
            for name in names:
                with suppress(OSError, ValueError):
                    if size := self._size(name):
                        self.path(name).open("rb", buffering=0).close()
                    sizes[name] = size
            return sizes

        return await self.disk.call(read_sizes, max_s=self._limits.file_sync_max_s)

    def _readable_size(self, key: str) -> int | None:
        try:
            return self._size(key)
        except OSError as error:
            logger.error("the file of data key %s in store %s can't be read: %s", key, self.name, error)
            return None

    def _size(self, key: str) -> int | None:
        try:
            return None if key in self._discarding and not is_container(key) else self.path(key).stat().st_size
        except FileNotFoundError:
            return None

    def read(self, key: str, start: int, end: int) -> AsyncGenerator[bytes]:
        """Stream the bytes from `start` up to `end` or the end of the file. Raises NotFound, DataUnavailable."""
        return self.file(key).read(start, end, self._chunk_bytes)

    async def write(self, key: str, body: AsyncIterator[bytes], size: int | None = None) -> Stored:
        """Store `body` under `key`; a failure leaves no partial object. Raises StorageFull, DataUnavailable."""
        await self._ensure_space(key, size or 0, is_announced=True)
        if key in self._discarding:
            raise StoreAway(f"data store {self.name} is still cleaning up after an earlier attempt to write these data")
        if key in self._writing:  # in a group: a new leader repeats a copy that the old one has begun
            raise DataUnavailable(f"data store {self.name} is still busy with an earlier attempt to write these data")
        self._writing.add(key)
        writer = FileWriter(self._temporary(key), self.path(key), self.disk, self._measure_free)
        total_bytes = 0
        try:
            with self._translate_errors():
                await writer.open()
            async for batch in batches(body, lambda: min(self._chunk_bytes, self._share_bytes() // 2)):
                batch_bytes = sum(map(len, batch))
                await self._ensure_space(key, batch_bytes)
                total_bytes += batch_bytes
                self._count(batch_bytes)
                pending_max = max(1, min(self._limits.data_batches_max, self._share_bytes() // (batch_bytes + 1)))
                with self._translate_errors():
                    await writer.take(batch, pending_max)
            with self._translate_errors():
                await writer.finish()
        except BaseException as error:
            self._count(-total_bytes)
            await self._discard(key, writer, error)
            raise
        finally:
            self._writing.remove(key)
        if key in self.damaged:
            with suppress(OSError, DiskHangs):
                await self.disk.call(partial(self._remove_quarantined, key), max_s=self._limits.file_sync_max_s)
        checksums = writer.recorder.finish() if writer.recorder else None
        return Stored(key, total_bytes, writer.md5.hexdigest(), writer.sha512.hexdigest(), self.name, checksums)

    def _share_bytes(self) -> int:
        return _PENDING_MAX_BYTES // len(self._writing)

    async def _discard(self, key: str, writer: FileWriter, reason: BaseException) -> None:
        """Delete the file of a failed write. If the disk hangs, the deletion happens when it responds again."""

        def removal_ended() -> None:
            if writer.leftover is not None:
                self._leftovers.add(writer.leftover)
            self._discarding.discard(key)

        self._discarding.add(key)
        removal = writer.discard(then=removal_ended)
        if not isinstance(reason, DiskHangs):
            is_stopping = not isinstance(reason, Exception)
            wait_s = self._limits.store_probe_max_s if is_stopping else self._limits.file_call_max_s
            await asyncio.wait([asyncio.wrap_future(removal)], timeout=wait_s)

    @contextmanager
    def _translate_errors(self) -> Iterator[None]:
        """Convert disk errors in the block into gateway errors, and request a health check of the store."""
        try:
            yield
        except DiskHangs:
            self.recheck.set()
            raise
        except OSError as error:
            self.recheck.set()
            if error.errno in _FULL:
                raise StorageFull("the data store's disk is full; nothing was kept of this upload") from error
            if error.errno in _UNREACHABLE:
                raise StoreAway(f"data store {self.name} is unavailable", cause=error) from error
            logger.error("writing to data store %s failed: %s", self.name, error)
            message = f"the disk of data store {self.name} failed, nothing was kept of this upload; see the log"
            raise DataUnavailable(message, cause=error) from error

    async def _ensure_space(self, key: str, size: int, *, is_announced: bool = False) -> None:
        """Ensure that `size` more bytes fit, freeing space if possible. Raises StorageFull, or StoreAway if unmounted.

        `is_announced` means that the bytes have yet to arrive. Deleted images don't give way for those, or a client
        could evict them without sending anything. Otherwise free space is measured only if the last result was too low.
        """
        if self.is_absent:
            raise StoreAway(f"data store {self.name} is unavailable", cause=f"{self.directory} is not mounted")
        wanted = size + self._disk_reserve_bytes
        if is_announced or self.free_bytes < wanted:
            with self._translate_errors():
                await self.disk.call(self._measure_free)
                if self._make_room and self.free_bytes < wanted and self.used_bytes + size <= self.max_bytes:
                    stat = await self.disk.call(self.directory.stat)
                    await self._make_room(stat.st_dev, wanted)
                    await self.disk.call(self._measure_free)
        if is_announced and self.available_bytes() < size:
            size = max(0, size - await self.reclaimable_bytes())
        if self.available_bytes() < size:
            await self._wait_for_space(key, size)
        if (reason := self._why_full(size)) is not None:
            logger.warning("an upload to data store %s is refused: %s", self.name, reason)
            self._refused_bytes = size
            raise StorageFull(reason)

    async def _wait_for_space(self, key: str, size: int) -> None:
        """Request that space be freed for `size` bytes, and wait for it for at most `upload_wait_max_s`.

        Writes request space one at a time, so that no more data are removed than they need.
        """
        with suppress(TimeoutError):
            async with asyncio.timeout(self._limits.upload_wait_max_s), self._requesting_space:
                while self.available_bytes() < size and await self._give_way(size - self.available_bytes(), key):
                    for _ in range(_FREEING_POLLS):
                        await asyncio.sleep(_FREEING_POLL_S)
                        with self._translate_errors():
                            await self.disk.call(self._measure_free)
                        if self.available_bytes() >= size:
                            return

    def available_bytes(self) -> int:
        """Return the bytes that can still be written, as of the last measurement; negative if a limit is exceeded."""
        return min(self.max_bytes - self.used_bytes, self.free_bytes - self._disk_reserve_bytes)

    def _why_full(self, size: int) -> str | None:
        if self.used_bytes + size > self.max_bytes:
            return "the data store's quota is used up (max_bytes, or limits.data_store_max_bytes); delete images"
        if self.free_bytes < size + self._disk_reserve_bytes:
            return "the data store's disk is nearly full; delete images to free space"
        return None

    def describe_problem(self) -> str | None:
        """Return a message if quota or disk space was exhausted at the last measurement; otherwise None."""
        return self._why_full(1)

    def is_low_on_space(self) -> bool:
        """Return whether the store is nearly full, or has refused a write for lack of space since the last call."""
        part = self._limits.scarce_part
        refused = self._refused_bytes
        self._refused_bytes = 0
        is_low = self.free_bytes < self._disk_reserve_bytes + part * self._disk_bytes
        return is_low or refused > 0 or self.used_bytes > (1 - part) * self.max_bytes

    # Quarantine: corrupt files stay in the directory `damaged` until their key is written again, or deleted.

    async def quarantine_file(self, key: str) -> None:
        """Move the key's corrupt file to the quarantine directory. Raises OSError, DiskHangs."""
        await self.disk.call(partial(self._move, self.path(key), self._quarantine / key, -1))

    async def restore_quarantined(self, key: str) -> None:
        """Move the key's file from the quarantine directory back into the store."""
        await self.disk.call(partial(self._move, self._quarantine / key, self.path(key), 1))

    async def quarantined_file(self, key: str) -> tuple[File, int]:
        """Return the key's quarantined file and its size."""
        return File(self._quarantine / key, self.disk), (await self.disk.call((self._quarantine / key).stat)).st_size

    def _move(self, source: Path, target: Path, sign: int) -> None:
        target.parent.mkdir(exist_ok=True)
        fsync_directory(self.directory)
        with suppress(FileNotFoundError):  # deleted, or moved by another gateway
            self._count(sign * source.rename(target).stat().st_size)
        fsync_directory(target.parent)
        self._scan_quarantine()

    def _scan_quarantine(self) -> None:
        """Update `damaged` from the quarantine directory.

        A key that has a regular file again is left out: another gateway or an operator has replaced its data.
        """
        aside = (file.name for file in self._quarantine.glob("*") if is_key(file.name))
        self.damaged = {key for key in aside if key in self._writing or not self.exists(key)}

    def _remove_quarantined(self, key: str) -> None:
        (self._quarantine / key).unlink(missing_ok=True)
        self.damaged = self.damaged - {key}

    async def delete(self, key: str) -> None:
        """Delete the key's data, if they exist. Raises DataUnavailable if the disk is unmounted, hangs or fails."""
        if self.is_absent:
            raise DataUnavailable(f"the disk of data store {self.name} is not mounted")
        # Detect a hanging disk with a short timeout first, because deletes in other stores wait for this one.
        await self.size(key)
        try:
            await self.disk.call(partial(self._remove, key), max_s=self._limits.file_sync_max_s)
        except OSError as error:
            self.recheck.set()
            raise DataUnavailable(f"data store {self.name} can't delete data now", cause=error) from error

    def _remove(self, key: str) -> None:
        """Delete the key's files, and update `used_bytes` in this thread, because the caller may have timed out."""
        path = self.path(key)
        is_counted = is_own(key) and key not in self._discarding
        self._remove_quarantined(key)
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

    async def check(self) -> None:
        """Write and sync a temporary file, and raise DataUnavailable if the file system refuses that or is unmounted.

        A full disk passes, because the status has another error for that. The check also deletes what failed writes had
        to leave.
        """
        if self.is_absent:
            raise DataUnavailable(f"store {self.name} refuses writes", cause=f"{self.directory} is not mounted")
        try:
            for step in (self._remove_leftovers, self._write_probe):
                await self.disk.call(step, lane=self._checks, max_s=self._limits.file_sync_max_s)
        except OSError as error:
            if error.errno not in _FULL:
                cause = f"{self._incoming}: {error.strerror}"
                raise DataUnavailable(f"store {self.name} refuses writes", cause=cause) from error

    def _remove_leftovers(self) -> None:
        for leftover in self._leftovers.copy():
            leftover.unlink(missing_ok=True)
            self._leftovers.discard(leftover)

    def _write_probe(self) -> None:
        with tempfile.TemporaryFile(dir=self._incoming, suffix=_DRAFT, buffering=0) as probe:
            probe.write(b"?")
            os.fsync(probe.fileno())

    async def space_kept(self) -> str | None:
        """Return None, which means that deleted data take no space: deleting a file frees its space at once."""
        return None

    async def reachable(self) -> bool:
        try:
            async with asyncio.timeout(self._limits.store_probe_max_s):
                return await self.disk.call(self._incoming.is_dir, lane=self._probes)
        except (OSError, DiskHangs):  # TimeoutError is one
            return False

    async def properties(self) -> dict[str, Any]:
        return {"data_dir": str(self.directory), "used_bytes": self.used_bytes}

    async def close(self) -> None:
        for lane in (self.disk.shared, self.disk.writes, self.disk.syncs, self._probes, self._checks):
            lane.end()


async def batches(body: AsyncIterator[bytes], size: Callable[[], int]) -> AsyncIterator[list[bytes]]:
    """Group the pieces of `body` into lists of about `size()` bytes, without copying them.

    Batching reduces the calls to worker threads and keeps memory bounded.
    """
    held: list[bytes] = []
    total = 0
    async for piece in body:
        held.append(piece)
        total += len(piece)
        if total >= size() or len(held) >= PIECES_MAX:
            yield held
            held = []
            total = 0
    if held:
        yield held
