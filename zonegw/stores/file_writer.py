"""Writes one file of a data store durably, and computes its digests while writing."""

import logging
import os
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future, wait
from contextlib import suppress
from functools import partial
from pathlib import Path

from zonegw.stores.checksums import Recorder
from zonegw.stores.disk import Call, Disk
from zonegw.stores.hashing import Digest, digested
from zonegw.stores.interface import is_container
from zonegw.stores.sparse import write_sparse
from zonegw.transient_errors import retry_transient

logger = logging.getLogger(__name__)

# A background sync starts after this many bytes. That keeps the final fsync of a large upload short, so that it doesn't
# delay other syncs by seconds.
SYNC_BYTES = 16 << 20


class _DirectoryMissing(FileNotFoundError):
    """A completely written file can't be published, because the store's directory is missing, as when unmounted."""


class FileWriter:
    """Writes data to a temporary file at `path`, and renames the file to `target` once it is durable.

    One call to the file runs at a time, apart from a background sync and the hashing. The file is closed only after
    these calls have returned, so that none can hit a reused descriptor.
    """

    def __init__(self, path: Path, target: Path, disk: Disk, after_write: Callable[[], None]) -> None:
        self._path = path
        self._target = target
        self._disk = disk
        self._after_write = after_write
        self._handle = -1
        # The file that `discard` must delete: first the temporary file, then the target.
        self._own_file: Path | None = None
        self.md5 = Digest("md5")
        self.sha512 = Digest("sha512")
        self.recorder = None if is_container(target.name) else Recorder()
        self._digesting: deque[tuple[Future[None], Future[None]]] = deque()
        self._last: Call[None] | None = None
        self._syncing: Call[None] | None = None
        self._unsynced_bytes = 0
        # The temporary file, if `discard` could not delete it.
        self.leftover: Path | None = None

    async def open(self) -> None:
        self._last = self._disk.start(self._open, lane=self._disk.writes)
        await self._wait_for(self._last)

    def _open(self) -> None:
        self._handle = os.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
        self._own_file = self._path

    async def take(self, batch: list[bytes], pending_max: int) -> None:
        """Start to write and hash a batch in the background, after waiting until fewer than `pending_max` batches are
        pending. Raises the errors of earlier batches.
        """
        disk = self._disk
        while len(self._digesting) >= pending_max:
            await digested(*self._digesting.popleft())
        self._digesting.append((self.sha512.add(batch), self.md5.add(batch)))
        await self._wait_for(self._last)
        self._last = disk.start(partial(self._write, batch), lane=disk.writes)
        self._unsynced_bytes += sum(map(len, batch))
        if self._unsynced_bytes >= SYNC_BYTES and (self._syncing is None or self._syncing.done()):
            await self._wait_for(self._syncing)  # the kernel reports an error only once
            self._syncing = disk.start(self._sync_early, lane=disk.syncs, max_s=disk.limits.file_sync_max_s)
            self._unsynced_bytes = 0

    async def _wait_for(self, call: Call[None] | None) -> None:
        if call is not None:
            await self._disk.result(call)

    def _write(self, batch: list[bytes]) -> None:
        write_sparse(self._handle, batch)
        if self.recorder is not None:  # here, because the two digests are slower than this thread
            for piece in batch:
                self.recorder.update(piece)
        with suppress(FileNotFoundError):  # the directory is missing; `finish` waits until it is back
            self._after_write()

    def _sync_early(self) -> None:
        sync_and_uncache(self._handle)

    async def finish(self) -> None:
        """Make the data durable, then rename the file, then make the name durable."""
        disk = self._disk
        await self._wait_for(self._last)
        await self._wait_for(self._syncing)

        async def publish() -> None:
            self._last = disk.start(self._publish, lane=disk.syncs, max_s=disk.limits.file_sync_max_s)
            await self._wait_for(self._last)

        await retry_transient(
            publish, lambda error: isinstance(error, _DirectoryMissing), disk.limits.upload_wait_max_s
        )
        while self._digesting:
            await digested(*self._digesting.popleft())

    def _publish(self) -> None:
        """Sync and close the file, rename it to the target, and sync the directories. May be retried after
        `_DirectoryMissing`.
        """
        if self._handle >= 0:
            os.fsync(self._handle)
            self._close()
        try:
            if self._own_file == self._path:
                self._target.parent.mkdir(exist_ok=True)
                self._path.rename(self._target)
                # A pack may have replaced an equivalent one, on which images depend.
                self._own_file = None if is_container(self._target.name) else self._target
            fsync_directory(self._target.parent)
            # Always, because the upload that made the directory may not have synced it; syncing a clean one is cheap.
            fsync_directory(self._target.parent.parent)
        except FileNotFoundError as error:
            if self._own_file == self._path and not self._path.exists() and self._path.parent.is_dir():
                raise  # the file was deleted
            raise _DirectoryMissing(error.errno, error.strerror, error.filename) from None

    def discard(self, then: Callable[[], None]) -> Call[None]:
        """Delete the file in a background thread once its running calls have ended, and call `then` in that thread."""
        running = [call for call in (self._last, self._syncing) if call is not None and not call.cancel()]
        return self._disk.syncs.start(partial(self._remove, running, then), self._disk.limits.file_sync_max_s)

    def _remove(self, running: list[Call[None]], then: Callable[[], None]) -> None:
        """Wait for the `running` calls, delete the file that this writer created, and call `then`.

        An earlier file of the same key stays, unless this writer has replaced it. A renamed pack or manifest stays too.
        """
        wait(running)
        with suppress(OSError):  # an error of writing, reported late
            self._close()
        try:
            if self._own_file is not None:
                self._own_file.unlink(missing_ok=True)
        except OSError as error:
            logger.error("the file %s of a failed upload can't be deleted: %s", self._own_file, error)
            if self._own_file == self._path:
                self.leftover = self._path
        then()

    def _close(self) -> None:
        handle = self._handle
        self._handle = -1
        if handle >= 0:
            os.close(handle)


def sync_and_uncache(handle: int) -> None:
    """Sync the file, and drop its pages from the page cache where the system supports that.

    Nightly backups, which are rarely read, would otherwise evict the catalogue and popular images. Pages that were just
    freed are also the cheapest to write to.
    """
    if not hasattr(os, "posix_fadvise"):  # macOS
        os.fsync(handle)
        return
    size = os.fstat(handle).st_size
    os.fdatasync(handle)
    os.posix_fadvise(handle, 0, size, os.POSIX_FADV_DONTNEED)


def fsync_directory(path: Path) -> None:
    handle = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(handle)
    finally:
        os.close(handle)
