"""Buffers that hold the parts of uploads until their data store has confirmed them. All stores share the buffers.

A part is buffered in memory if possible, and otherwise in an unnamed file, so slow uploads that occupy the memory don't
block others. If the disk is full too, the part waits. Space is reserved for one whole part at a time, and a full part
is sent without needing more, so uploads can't deadlock.
"""

import asyncio
import hashlib
import shutil
import tempfile
import threading
from collections import deque
from collections.abc import AsyncIterator, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, suppress
from contextvars import ContextVar
from functools import partial
from pathlib import Path
from typing import IO, Self

from raftreg.listeners.shares import Shares
from zonegw.config.limits import GIB, Limits
from zonegw.errors import BadRequest, DataUnavailable, StorageFull
from zonegw.stores.sending import PIECE_BYTES

# The budget for parts in files: one project can have 512 of the default size, or two of the largest.
FILES_MAX_BYTES = 16 * GIB

# A separate pool: in the event loop's default pool, other work would wait for hundreds of uploads.
_threads = ThreadPoolExecutor(4, thread_name_prefix="parts")
_uploader: ContextVar["tuple[PartMemory, str] | None"] = ContextVar("uploader", default=None)


class Part:
    """A buffered part of an upload, which can be read repeatedly until it is closed.

    It is kept in a temporary file in `directory`, or in memory if that is None.
    """

    def __init__(self, directory: Path | None, algorithms: tuple[str, ...], release: Callable[[], None]) -> None:
        self.size = 0
        self._directory = directory
        self._hashes = {name: hashlib.new(name, usedforsecurity=False) for name in algorithms}
        self._release: Callable[[], None] | None = release
        self._pieces: list[bytes] = []
        self._file: IO[bytes] | None = None
        self._lock = threading.Lock()  # the thread of a cancelled call keeps running

    def digest(self, algorithm: str) -> bytes:
        return self._hashes[algorithm].digest()

    async def add(self, piece: bytes) -> None:
        """Append a piece. Raises DataUnavailable."""
        try:
            await asyncio.get_running_loop().run_in_executor(_threads, self._add, piece)
        except OSError as error:
            raise DataUnavailable("this gateway can't buffer the upload; nothing was kept", cause=error) from error
        self.size += len(piece)

    def _add(self, piece: bytes) -> None:
        for digest in self._hashes.values():
            digest.update(piece)
        with self._lock:
            if self._directory is None:
                self._pieces.append(piece)
            elif self._release is not None:
                self._file = self._file or tempfile.TemporaryFile(dir=self._directory)  # noqa: SIM115
                self._file.write(piece)
                self._file.flush()

    async def __aiter__(self) -> AsyncIterator[bytes]:
        for piece in self._pieces:
            yield piece
            await asyncio.sleep(0)  # a fast store would have the whole part encrypted in one loop iteration
        if self._file is not None:
            for start in range(0, self.size, PIECE_BYTES):
                yield await asyncio.get_running_loop().run_in_executor(_threads, self._read, self._file, start)

    def _read(self, file: IO[bytes], start: int) -> bytes:
        with self._lock:
            file.seek(start)
            return file.read(PIECE_BYTES)

    def close(self) -> None:
        """Discard the data and release their buffer space. Idempotent."""
        release = self._release
        self._release = None
        if release is None:
            return
        if self._directory is None:
            self._pieces.clear()
            release()
        else:
            asyncio.get_running_loop().run_in_executor(_threads, self._remove).add_done_callback(lambda _: release())

    def _remove(self) -> None:
        with self._lock, suppress(OSError):
            if self._file is not None:
                self._file.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self.close()


class PartMemory:
    """Allocates buffer space for the parts of uploads, in memory or else in temporary files.

    It uses at most `s3_memory_max_bytes` of memory, or `s3_part_bytes` if that is more. Files go to `directory`, by
    default the system's temporary directory. A caller, such as a project or a zone, gets about half of each budget,
    though a single part may take more. Callers take turns, and each caller's parts are served in order.
    """

    def __init__(self, limits: Limits, directory: Path | None = None) -> None:
        self._memory = Shares(max(limits.s3_memory_max_bytes, limits.s3_part_bytes))
        self._files = Shares(FILES_MAX_BYTES)
        self._files_bytes = 0
        self._directory = directory
        # Twice the reserve: at the reserve the gateway refuses writes.
        self._free_min_bytes = 2 * limits.disk_reserve_bytes
        self._waiting: dict[str, deque[tuple[int, asyncio.Future[Shares]]]] = {}

    @asynccontextmanager
    async def reserved(
        self, caller: str, body: AsyncIterator[bytes], size: int | None
    ) -> AsyncIterator[AsyncIterator[bytes]]:
        """Make store writes inside the block allocate their parts from this object, charged to `caller`.

        Yields `body`, which raises BadRequest if it exceeds the announced `size`.
        """
        before = _uploader.set((self, caller))
        try:
            yield body if size is None else _at_most(body, size)
        finally:
            _uploader.reset(before)

    async def part(self, caller: str, size: int, *algorithms: str) -> Part:
        """Wait for `size` bytes of buffer space, and return an empty part. Raises StorageFull if waiting can't help."""
        turn: asyncio.Future[Shares] = asyncio.get_running_loop().create_future()
        self._waiting.setdefault(caller, deque()).append((size, turn))
        self._serve()
        try:
            budget = await turn
        except asyncio.CancelledError:
            if not turn.cancelled() and turn.exception() is None:
                self._give_back(turn.result(), caller, size)
            self._serve()
            raise
        directory = self._buffer_directory() if budget is self._files else None
        return Part(directory, algorithms, partial(self._give_back, budget, caller, size))

    def _give_back(self, budget: Shares, caller: str, size: int) -> None:
        budget.release(caller, size)
        if budget is self._files:
            self._files_bytes -= size
        self._serve()

    def _serve(self) -> None:
        while (caller := next(filter(self._try_allocate, self._waiting), None)) is not None:
            queue = self._waiting.pop(caller)
            queue.popleft()
            if queue:
                self._waiting[caller] = queue

    def _try_allocate(self, caller: str) -> bool:
        """Try to allocate space for the caller's first waiting part. Return whether its wait has ended, which includes
        failure and cancellation.
        """
        size, turn = self._waiting[caller][0]
        if turn.cancelled():
            return True
        if not size or self._memory.free_for(caller, size):
            self._memory.take(caller, size)
            turn.set_result(self._memory)
        elif self._files.free_for(caller, size) and self._files_bytes + size <= self._disk_bytes():
            self._files.take(caller, size)
            self._files_bytes += size
            turn.set_result(self._files)
        elif size > self._memory.total and not self._files_bytes:
            needed = size + self._free_min_bytes
            cause = f"free {needed} bytes in {self._buffer_directory()}, or raise limits.s3_memory_max_bytes"
            turn.set_exception(StorageFull("this gateway has no free space to buffer such a large upload", cause=cause))
        return turn.done()

    def _buffer_directory(self) -> Path:
        return self._directory or Path(tempfile.gettempdir())

    def _disk_bytes(self) -> int:
        try:
            return shutil.disk_usage(self._buffer_directory()).free - self._free_min_bytes
        except OSError:
            return 0


async def new_part(default: PartMemory, pieces: AsyncIterator[bytes], size: int, *algorithms: str) -> Part:
    """Buffer `pieces`, which total at most `size` bytes, in a new part and return it.

    The space comes from the enclosing `PartMemory.reserved` block, or else from `default`.
    """
    memory, caller = _uploader.get() or (default, "")
    part = await memory.part(caller, size, *algorithms)
    try:
        async for piece in pieces:
            await part.add(piece)
    except BaseException:
        part.close()
        raise
    return part


async def _at_most(body: AsyncIterator[bytes], size: int) -> AsyncIterator[bytes]:
    left = size
    async for piece in body:
        left -= len(piece)
        if left < 0:
            raise BadRequest(f"Size mismatch: {size} bytes were announced, but more arrived; nothing was stored")
        yield piece
