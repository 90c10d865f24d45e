"""Runs file system calls that may hang, as NFS calls do while the server is unreachable.

Such a call can't be interrupted. It therefore runs in a daemon thread that serves only this file system, and its caller
waits with a timeout. A call that has timed out may still take effect later.
"""

import asyncio
import logging
import math
import os
import threading
import time
from collections import deque
from collections.abc import AsyncGenerator, Callable, Iterator
from concurrent.futures import Future
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

from zonegw.config.limits import Limits
from zonegw.errors import DataUnavailable, NotFound, StoreAway
from zonegw.stores.checksums import BLOCK_BYTES, Checksums, ChecksumsOf

logger = logging.getLogger(__name__)

T = TypeVar("T")
# A thread without work ends after this time. Starting one takes a tenth of a millisecond.
_IDLE_S = 2.0
# Threads for all uploads of a store. Writes go to the page cache; concurrent syncs share a commit of the file system.
_WRITE_THREADS = 4
_SYNC_THREADS = 16
# A verified read takes up to four blocks at once, because each piece costs a thread's wake-up. All such readers of a
# disk share the first bound, but each gets one block.
_BLOCKS_AT_ONCE = 32
_PIECE_BLOCKS_MAX = 4
_READ_AHEAD_BYTES = 4 << 20
# How much one call may send before it leaves its thread to other calls.
_SEND_MAX_BYTES = 16 << 20

Send = Callable[[bytes], int]
"""Sends as many of the bytes as it can without waiting, in any thread, and returns their number."""


class DiskHangs(StoreAway):
    """A call to a file system did not return in time."""


class Call(Future[T]):
    """The future of a blocking call, with a timeout of `max_s` that counts from when a thread starts the call."""

    def __init__(self, work: Callable[[], T], lane: "Lane", max_s: float) -> None:
        super().__init__()
        self.max_s = max_s
        self._work = work
        self._lane = lane
        self._made_at = time.monotonic()
        self._begun_at: float | None = None

    def left_s(self) -> float:
        """Return the seconds until the call times out; zero or less if it is overdue.

        A queued call doesn't time out while the calls before it make progress: a busy disk is not a hanging one.
        """
        since = self._begun_at or max(self._made_at, self._lane.moved_at)
        return since + self.max_s - time.monotonic()

    def run(self, running: set["Call[Any]"]) -> None:
        """Execute the call in this thread, unless it was cancelled. The call is in the set `running` while it runs."""
        if not self.set_running_or_notify_cancel():
            return
        self._begun_at = self._lane.moved_at = time.monotonic()
        running.add(self)
        try:
            result = self._work()
        except BaseException as error:
            running.discard(self)
            self.set_exception(error)
        else:
            running.discard(self)
            self.set_result(result)


class Lane:
    """A pool of at most `threads_max` threads that start calls in the order of submission.

    Unlike the threads of ThreadPoolExecutor, they don't delay the exit of the process.
    """

    def __init__(self, threads_max: int, running: set[Call[Any]]) -> None:
        self.moved_at = -math.inf
        self._threads_max = threads_max
        self._running = running
        self._waiting: deque[Call[Any]] = deque()
        self._changed = threading.Condition()
        self._threads = 0
        self._idle = 0
        self._is_ending = False

    def start(self, work: Callable[[], T], max_s: float) -> Call[T]:
        """Queue `work` with a timeout of `max_s`, and return its future. Thread-safe."""
        call = Call(work, self, max_s)
        with self._changed:
            while self._waiting and self._waiting[-1].cancelled():
                self._waiting.pop()
            if len(self._waiting) >= self._idle and self._threads < self._threads_max:
                threading.Thread(target=self._serve, name="image data", daemon=True).start()
                self._threads += 1
            self._waiting.append(call)
            self._changed.notify()
        return call

    def end(self) -> None:
        """Let the threads end as soon as they have no work."""
        with self._changed:
            self._is_ending = True
            self._changed.notify_all()

    def _serve(self) -> None:
        while (call := self._next()) is not None:
            call.run(self._running)
            del call  # free the call's data before waiting for the next call

    def _next(self) -> Call[Any] | None:
        with self._changed:
            self._idle += 1
            self._changed.wait_for(lambda: self._waiting or self._is_ending, _IDLE_S)
            self._idle -= 1
            if self._waiting:
                return self._waiting.popleft()
            self._threads -= 1
            return None


class Disk:
    """The thread pools that run the blocking calls to one file system or Ceph cluster, with timeouts.

    `name` and `medium` appear in error messages. While `file_threads_max` calls are overdue, new calls are refused at
    once, which bounds the number of stuck threads.
    """

    def __init__(self, name: str, limits: Limits, medium: str = "file system") -> None:
        self.limits = limits
        self.readers = 0
        self.hanging_files: set[Path] = set()
        self._name = name
        self._medium = medium
        self._running: set[Call[Any]] = set()
        self.shared = Lane(limits.file_threads_max, self._running)
        self.writes = Lane(_WRITE_THREADS, self._running)
        self.syncs = Lane(_SYNC_THREADS, self._running)

    def lane(self) -> Lane:
        """Return a new single-thread pool, for calls that must keep their order or must not wait for other calls."""
        return Lane(1, self._running)

    def _count_overdue(self) -> int:
        return sum(call.left_s() <= 0 for call in self._running.copy())

    def describe_problem(self) -> str | None:
        """Return the status message that the storage doesn't respond, while a call is overdue; otherwise None."""
        return f"the {self._medium} of {self._name} does not respond" if self._count_overdue() else None

    def start(self, work: Callable[[], T], *, lane: Lane | None = None, max_s: float | None = None) -> Call[T]:
        """Queue `work` with a timeout of `max_s`, by default `file_call_max_s`, and return its future.

        Raises DiskHangs if too many calls are overdue.
        """
        threads_max = self.limits.file_threads_max
        if len(self._running) >= threads_max and self._count_overdue() >= threads_max:
            raise self.hang_error()
        return (lane or self.shared).start(work, max_s or self.limits.file_call_max_s)

    async def result(self, call: Call[T]) -> T:
        """Wait for a call and return its result. Raises the call's error, or DiskHangs on timeout.

        If the wait ends before a thread has started the call, the call is cancelled.
        """
        try:
            return await self.outcome(call)
        finally:
            call.cancel()

    async def outcome(self, call: Call[T]) -> T:
        """Wait for a call and return its result. Unlike `result`, leave the call queued if the wait times out or is
        cancelled.
        """
        loop = asyncio.get_running_loop()
        while not call.done():
            if (left_s := call.left_s()) <= 0:
                logger.error("the %s of %s has not responded for %g s", self._medium, self._name, call.max_s)
                raise self.hang_error()
            woken: asyncio.Future[None] = loop.create_future()
            call.add_done_callback(partial(_wake_from_thread, woken))
            timer = loop.call_later(left_s, _wake, woken)
            try:
                await woken
            finally:
                timer.cancel()
        return call.result()

    async def call(self, work: Callable[[], T], *, lane: Lane | None = None, max_s: float | None = None) -> T:
        """Run `work` in a thread and return its result. Raises its error, or DiskHangs on timeout."""
        return await self.result(self.start(work, lane=lane, max_s=max_s))

    def hang_error(self) -> DiskHangs:
        return DiskHangs(f"{self._name} is unavailable", cause=f"its {self._medium} does not respond")


def _wake(woken: asyncio.Future[None]) -> None:
    if not woken.done():
        woken.set_result(None)


def _wake_from_thread(woken: asyncio.Future[None], _call: object) -> None:
    with suppress(RuntimeError):  # the event loop has ended
        woken.get_loop().call_soon_threadsafe(_wake, woken)


@dataclass(frozen=True, slots=True)
class File:
    """A handle for reading a complete file of image data in the threads of its `disk`, with timeouts."""

    path: Path
    disk: Disk

    async def read(self, start: int, end: int | None, chunk_bytes: int) -> AsyncGenerator[bytes]:
        """Yield the bytes from `start` up to `end` or the end of the file. Raises NotFound, DataUnavailable."""
        with self._reading() as file:
            size = await file.open()
            end = size if end is None else end
            while start < end and (piece := await file.use(partial(_read, start, min(chunk_bytes, end - start), end))):
                start += len(piece)
                yield piece

    async def read_verified(
        self, checksums_of: ChecksumsOf, start: int, end: int, chunk_bytes: int
    ) -> AsyncGenerator[bytes]:
        """Like `read`, for whole blocks, which the reading thread verifies. Also raises Corrupt.

        While the disk has few readers, the next piece is read while the caller sends the last.
        """
        checksums = await checksums_of(start // BLOCK_BYTES)
        with self._reading() as file:
            await file.open()
            ready = b""
            while start < end:
                block = start // BLOCK_BYTES
                if not checksums.covers(block):
                    checksums = await checksums_of(block)
                share = min(_BLOCKS_AT_ONCE // self.disk.readers, _PIECE_BLOCKS_MAX, chunk_bytes // BLOCK_BYTES)
                size = min(max(1, share) * BLOCK_BYTES, min(end, checksums.end * BLOCK_BYTES) - start)
                call = file.start(partial(_read_verified, checksums, start, size, end))
                if ready:
                    yield ready
                ready = await self.disk.result(call)
                start += size
                if start == end or self.disk.readers * _PIECE_BLOCKS_MAX > _BLOCKS_AT_ONCE:
                    yield ready
                    ready = b""

    async def send_verified(self, checksums_of: ChecksumsOf, send: Send, start: int, end: int) -> AsyncGenerator[bytes]:
        """Like `read_verified`, but the reading thread passes each block to `send`. Only the rest is yielded."""
        checksums = await checksums_of(start // BLOCK_BYTES)
        with self._reading() as file:
            await file.open()
            while start < end:
                if not checksums.covers(block := start // BLOCK_BYTES):
                    checksums = await checksums_of(block)
                start, rest = await file.use(partial(_send_verified, checksums, send, start, end))
                yield rest

    @contextmanager
    def _reading(self) -> Iterator["OpenFile"]:
        if self.path in self.disk.hanging_files:  # a second timeout would only delay the read of another copy
            raise self.disk.hang_error()
        self.disk.readers += 1
        try:
            with closing(OpenFile(self)) as file:
                yield file
        except FileNotFoundError:
            raise NotFound("the image's data are gone") from None
        except OSError as error:
            cause = f"{self.path}: {error.strerror}"
            raise DataUnavailable("the image data can't be read now; try again", cause=cause) from error
        finally:
            self.disk.readers -= 1


def _read(start: int, size: int, end: int, handle: int) -> bytes:
    """Read `size` bytes at `start`.

    The kernel is advised to read ahead, up to `end`; otherwise disk and network would wait for each other.
    """
    if start + size < end and start % _READ_AHEAD_BYTES < size and hasattr(os, "posix_fadvise"):
        os.posix_fadvise(handle, start, min(2 * _READ_AHEAD_BYTES, end - start), os.POSIX_FADV_WILLNEED)
    return os.pread(handle, size, start)


def _read_verified(checksums: Checksums, start: int, size: int, end: int, handle: int) -> bytes:
    piece = _read(start, size, end, handle)
    for at in range(0, size, BLOCK_BYTES):
        checksums.verify((start + at) // BLOCK_BYTES, memoryview(piece)[at : at + BLOCK_BYTES])
    return piece


def _send_verified(checksums: Checksums, send: Send, start: int, end: int, handle: int) -> tuple[int, bytes]:
    """Send blocks while `send` takes them whole. Return the offset after the last one, and its unsent bytes."""
    stop = min(end, start + _SEND_MAX_BYTES, checksums.end * BLOCK_BYTES)
    rest = b""
    while start < stop and not rest:
        block = _read_verified(checksums, start, min(BLOCK_BYTES, end - start), end, handle)
        rest = block[send(block) :]
        start += len(block)
    return start, rest


class OpenFile:
    """A file that is read in the disk's threads, one call at a time.

    Its descriptor is closed only after the last call has returned. Otherwise a call that has timed out could read
    another file that has reused the descriptor.
    """

    def __init__(self, file: File) -> None:
        self._path = file.path
        self._disk = file.disk
        self._handle: int | None = None
        self._last: Call[Any] | None = None

    async def open(self) -> int:
        """Open the file and return its size. Raises OSError, DiskHangs."""
        self._last = call = self._disk.start(self._open)
        return await self._disk.result(call)

    def _open(self) -> int:
        self._handle = os.open(self._path, os.O_RDONLY)
        return os.fstat(self._handle).st_size

    async def use(self, work: Callable[[int], T]) -> T:
        """Run `work` with the file descriptor in a thread, and return its result. Raises its error, or DiskHangs."""
        return await self._disk.result(self.start(work))

    def start(self, work: Callable[[int], T]) -> Call[T]:
        """Queue `work` with the file descriptor, after the previous call has returned. Raises DiskHangs."""
        assert self._handle is not None
        self._last = call = self._disk.start(partial(work, self._handle))
        return call

    def close(self) -> None:
        """Close the file in the background, once no call is running."""
        if self._last is None:
            self._close()
            return
        if self._last.running() and self._last.left_s() <= 0:
            self._disk.hanging_files.add(self._path)
            self._last.add_done_callback(lambda _: self._disk.hanging_files.discard(self._path))
        self._last.add_done_callback(lambda _: self._close())

    def _close(self) -> None:
        if self._handle is not None:
            self._disk.shared.start(partial(os.close, self._handle), self._disk.limits.file_call_max_s)
