"""An event loop in a native thread, on which blocking code runs coroutines.

Callers may be native threads, or green threads of gevent or eventlet. The loop uses nothing that those libraries
replace, so it doesn't matter whether or when a program is patched.
"""

import _socket
import asyncio
import atexit
import encodings.idna  # noqa: F401 - lookups and TLS would import it in native threads, perhaps under a green lock
import math
import os
import select
import selectors
import socket
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, Generic, TypeVar

from raftreg.service import unpatched

_Result = TypeVar("_Result")

# Closing takes milliseconds, unless a callback of the program blocks the loop.
_CLOSE_MAX_S = 5.0
# Each needs two file descriptors. By default eventlet runs 1,000 green threads, and a process has 1,024 descriptors.
_GREEN_WAKEUPS_MAX = 64
_POLL_S = 0.02


class LoopStopped(Exception):
    """The loop was stopped before the coroutine ended."""


class LoopThread:
    """Runs an event loop in its own thread until `stop` or the program's exit, and then awaits `cleanup` in it.

    A forked child must not close the inherited loop: that would end the parent's TLS connections. The constructor
    raises `unpatched.InterpreterExiting` if the program's exit prevents a new thread.
    """

    def __init__(self, cleanup: Callable[[], Awaitable[None]]) -> None:
        self._cleanup = cleanup
        self._pid = os.getpid()
        self._loop = _UnpatchedLoop(_UnpatchedSelector())
        self._wakeups: set[_Wakeup] = set()
        self.is_stopped = False
        try:
            unpatched.start_thread(self._run)
        except RuntimeError:
            self._loop.close()
            raise
        _running.add(self)

    @property
    def is_inherited(self) -> bool:
        """Whether this is a forked child's copy, which has no thread."""
        return os.getpid() != self._pid

    @property
    def is_current(self) -> bool:
        """Whether the caller runs in the event loop's thread."""
        return asyncio._get_running_loop() is self._loop

    def call(self, function: Callable[[], Awaitable[_Result]]) -> _Result:
        """Await `function()` in the loop, and return its result. Raises its error, or LoopStopped.

        If the caller is interrupted, as by Ctrl-C or a green thread's timeout, the coroutine is cancelled.
        """
        with self._wakeup() as wakeup:
            call = _Call(function, wakeup)
            try:
                if self._schedule(call.start):
                    wakeup.wait(None)
            except BaseException:
                self._schedule(call.cancel)
                raise
        return call.result()

    def stop(self) -> None:
        """Cancel all calls and end the thread, without waiting. It takes no lock, so a finalizer may call it."""
        self._schedule(self._stop_once)

    def close(self) -> None:
        """Stop the loop, and wait up to `_CLOSE_MAX_S` for its cleanup. A caller in the loop's own thread doesn't
        wait.
        """
        with self._wakeup() as wakeup:
            if self._schedule(self._stop_once) and not self.is_current:
                wakeup.wait(_CLOSE_MAX_S)

    def _schedule(self, callback: Callable[[], None]) -> bool:
        """Hand a callback to the loop. Return False if the loop is closed, or runs in another process."""
        if self.is_inherited:
            return False
        try:
            self._loop.call_soon_threadsafe(callback)
        except RuntimeError:
            return False
        return True

    @contextmanager
    def _wakeup(self) -> Iterator["_Wakeup"]:
        """Yield an event on which the calling native or green thread can wait.

        If the loop is still open, the event is set at the latest when the loop's thread ends.
        """
        wakeup: _Wakeup
        if socket.socket is unpatched.original("socket", "socket"):
            wakeup = _NativeWakeup()
        elif len(self._wakeups) < _GREEN_WAKEUPS_MAX:
            wakeup = _GreenWakeup()
        else:
            wakeup = _PolledWakeup()
        try:
            self._wakeups.add(wakeup)
            yield wakeup
        finally:
            self._wakeups.discard(wakeup)
            wakeup.close()

    # -- in the thread --------------------------------------------------------------------------------------------

    def _run(self) -> None:
        try:
            self._loop.run_forever()
            self._loop.run_until_complete(self._shut_down())
        finally:
            self.is_stopped = True
            self._loop.close()
            _running.discard(self)
            for wakeup in self._wakeups.copy():
                wakeup.set()

    def _stop_once(self) -> None:
        if not self.is_stopped:  # a second stop would interrupt the cleanup
            self.is_stopped = True
            self._loop.stop()

    async def _shut_down(self) -> None:
        await self._cleanup()
        while tasks := asyncio.all_tasks() - {asyncio.current_task()}:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
        await self._loop.shutdown_asyncgens()


class _Call(Generic[_Result]):
    """A coroutine that another thread waits for. `start` and `cancel` run in the loop."""

    def __init__(self, function: Callable[[], Awaitable[_Result]], wakeup: "_Wakeup") -> None:
        self._function = function
        self._wakeup = wakeup
        self._task: asyncio.Task[_Result] | None = None

    def start(self) -> None:
        self._task = asyncio.create_task(self._run())
        self._task.add_done_callback(self._wake_caller)

    async def _run(self) -> _Result:
        return await self._function()

    def _wake_caller(self, task: asyncio.Task[_Result]) -> None:
        if not task.cancelled():
            task.exception()  # otherwise asyncio logs the error of a caller that has left
        self._wakeup.set()

    def cancel(self) -> None:
        if self._task is not None:
            self._task.cancel()

    def result(self) -> _Result:
        if self._task is None or not self._task.done() or self._task.cancelled():
            raise LoopStopped
        return self._task.result()


class _NativeWakeup:
    """Lets the loop's thread wake one native thread, once."""

    def __init__(self) -> None:
        self._lock = unpatched.new_lock()
        self._lock.acquire()

    def set(self) -> None:
        if self._lock.locked():
            self._lock.release()

    def wait(self, timeout_s: float | None) -> None:
        self._lock.acquire(timeout=-1 if timeout_s is None else timeout_s)

    def close(self) -> None:
        pass


class _GreenWakeup:
    """Lets the loop's thread wake one green thread, once.

    A native lock would block all green threads, and eventlet's locks don't work across native threads. So the green
    thread reads from a patched socket until the other end is shut down.
    """

    def __init__(self) -> None:
        reader, writer = _socket.socketpair()
        self._reader = socket.socket(reader.family, reader.type, 0, reader.detach())
        self._pid = os.getpid()
        # Both threads call `set`. The first takes the socket from this list, which is atomic.
        self._writers = [writer]

    def set(self) -> None:
        try:
            writer = self._writers.pop()
        except IndexError:
            return
        if os.getpid() == self._pid:
            with suppress(OSError):  # the reader has left
                writer.shutdown(socket.SHUT_WR)  # closing isn't enough while a forked child has a copy
        writer.close()

    def wait(self, timeout_s: float | None) -> None:
        self._reader.settimeout(timeout_s)
        try:
            self._reader.recv(1)
        except TimeoutError:
            if timeout_s is None:  # the program has thrown it into this green thread
                raise

    def close(self) -> None:
        self.set()
        self._reader.close()


class _PolledWakeup:
    """Lets a green thread wait without a file descriptor, by polling with the patched `time.sleep`."""

    def __init__(self) -> None:
        self._is_set = False
        self._pid = os.getpid()

    def set(self) -> None:
        self._is_set = True

    def wait(self, timeout_s: float | None) -> None:
        deadline = math.inf if timeout_s is None else time.monotonic() + timeout_s
        while not self._is_set and os.getpid() == self._pid and time.monotonic() < deadline:
            time.sleep(_POLL_S)

    def close(self) -> None:
        pass


_Wakeup = _NativeWakeup | _GreenWakeup | _PolledWakeup


class _UnpatchedSelector(selectors._PollLikeSelector):
    """A replacement for `selectors.PollSelector`, which eventlet removes.

    Unlike epoll, poll has no state that a forked child shares.
    """

    _EVENT_READ = select.POLLIN
    _EVENT_WRITE = select.POLLOUT

    def _selector_cls(self) -> Any:
        return unpatched.original("select", "poll")()


class _UnpatchedLoop(asyncio.SelectorEventLoop):
    """An event loop that other threads wake through native sockets. A green socket belongs to a single thread."""

    def _make_self_pipe(self: Any) -> None:
        self._ssock, self._csock = _socket.socketpair()
        self._ssock.setblocking(False)
        self._csock.setblocking(False)
        self._internal_fds += 1
        self._add_reader(self._ssock.fileno(), self._read_from_self)


class _CloseAfterExitHandlers:
    """Closes all loops after the program's `atexit` handlers, which may still use them.

    Handlers that were registered earlier run later than this one. But `atexit` drops its handlers only once all of them
    have run, so the work is done in `__del__`.
    """

    _is_exiting = False

    def __call__(self) -> None:
        self._is_exiting = True

    def __del__(self) -> None:
        if self._is_exiting:  # multiprocessing also drops the handlers when a child starts
            for thread in _running.copy():
                thread.close()


_running: set[LoopThread] = set()
atexit.register(_CloseAfterExitHandlers())
