"""The client for programs without asyncio. It runs a `Client` in a thread of its own."""

from __future__ import annotations

import asyncio
import concurrent.futures
import functools
import inspect
import os
import selectors
import threading
import weakref
from collections.abc import AsyncGenerator, Awaitable, Callable, Generator
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, Concatenate, ParamSpec, Self, TypeVar

from raftreg import errors
from raftreg.client.client import Client
from raftreg.client.configured import Urls, client_options
from raftreg.client.prefetched import RESERVE, PrefetchedIds

_Arguments = ParamSpec("_Arguments")
_Result = TypeVar("_Result")

_CLOSE_S = 5.0  # how long `close` and the end of the program wait for the thread


class _Worker:
    """The thread of one client in one process.

    A forked child must leave its copy alone: closing that would end the parent's TLS connections.
    """

    def __init__(self, client: Client) -> None:
        self.client, self._pid = client, os.getpid()
        # Unlike epoll, poll has no state in the kernel that a child would share.
        self._loop = asyncio.SelectorEventLoop(selectors.PollSelector())
        self._lock, self._is_stopped = threading.RLock(), False
        self._thread = threading.Thread(target=self._run, name="raftreg client", daemon=True)
        self._thread.start()

    def _run(self) -> None:
        with asyncio.Runner(loop_factory=lambda: self._loop) as runner:  # which cancels the remaining calls
            self._loop.run_forever()
            runner.run(self.client.close())

    def call(self, function: Callable[[], Awaitable[_Result]]) -> _Result:
        async def run() -> _Result:
            return await function()

        if os.getpid() != self._pid:
            raise RuntimeError("this client or iterator belongs to the parent process: create a new one after fork")
        if threading.current_thread() is self._thread:
            raise RuntimeError("a callback can't use the client that calls it: use a second client")
        with self._lock:
            if self._is_stopped:
                raise RuntimeError("the client is closed: create a new one")
            future = asyncio.run_coroutine_threadsafe(run(), self._loop)
        try:
            return future.result()
        except concurrent.futures.CancelledError:
            raise errors.OutcomeUnknown("the client was closed during the call") from None
        finally:
            future.cancel()  # after Ctrl-C

    def stop(self) -> None:
        if os.getpid() != self._pid:
            return
        with self._lock:
            if not self._is_stopped:
                self._is_stopped = True
                self._loop.call_soon_threadsafe(self._loop.stop)
        if threading.current_thread() is not self._thread:  # garbage collection runs in any thread
            self._thread.join(_CLOSE_S)


def _blocking(
    method: Callable[Concatenate[Client, _Arguments], Awaitable[_Result]],
) -> Callable[Concatenate[SyncClient, _Arguments], _Result]:
    @functools.wraps(method)
    def call(self: SyncClient, /, *arguments: _Arguments.args, **options: _Arguments.kwargs) -> _Result:
        worker = self._worker()
        return worker.call(lambda: method(worker.client, *arguments, **options))

    return call


def _iterating(
    method: Callable[Concatenate[Client, _Arguments], AsyncGenerator[_Result, None]],
) -> Callable[Concatenate[SyncClient, _Arguments], Generator[_Result, None, None]]:
    @functools.wraps(method)
    def iterate(
        self: SyncClient, /, *arguments: _Arguments.args, **options: _Arguments.kwargs
    ) -> Generator[_Result, None, None]:
        worker = self._worker()
        items = method(worker.client, *arguments, **options)  # the event loop closes it once it is dropped
        with suppress(StopAsyncIteration):
            while True:
                yield worker.call(items.__anext__)

    return iterate


class SyncClient:
    """The blocking client of one registry, with the arguments and the methods of `Client`.

    Threads may share it. After `fork`, the child opens connections of its own. Ctrl-C cancels a call; a write may
    still be applied. The client is closed by `close`, by `with`, or when the program ends.
    """

    def __init__(self, endpoints: Urls, **options: Any) -> None:
        self._new_client = functools.partial(Client, endpoints, **options)
        self._cluster = self._new_client().cluster
        self._workers: dict[object, _Worker] = {}
        self._is_closed = False

    @classmethod
    def from_config(
        cls, config: Path | str | None = None, *, endpoints: Urls = (), tls: Path | str | None = None, **options: Any
    ) -> Self:
        """Create a client from a configuration or a certificate directory, as `Client.from_config` does."""
        return cls(**client_options(config, endpoints, tls) | options)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self.close()

    def close(self) -> None:
        """Close all connections and end the thread. Running calls raise Unreachable or OutcomeUnknown."""
        with _process.lock:
            self._is_closed = True
        if (worker := self._workers.get(_process)) is not None:
            worker.stop()

    def prefetch_ids(self, reserve: int = RESERVE) -> SyncPrefetchedIds:
        """Return an iterator of IDs that keeps `reserve` IDs on hand for an outage; see `Client.prefetch_ids`."""
        return SyncPrefetchedIds(self, reserve)

    def _worker(self) -> _Worker:
        with _process.lock:
            if self._is_closed:
                raise RuntimeError("the client is closed: create a new one")
            if _process not in self._workers:
                client = self._new_client()
                client.cluster = self._cluster  # a child refuses what its parent would refuse
                self._workers[_process] = _Worker(client)
                weakref.finalize(self, self._workers[_process].stop)
            return self._workers[_process]

    # Type checkers know the signatures of these methods. The loop below adds all others.
    allocate_ids = _blocking(Client.allocate_ids)
    create_image = _blocking(Client.create_image)
    get_image = _blocking(Client.get_image)
    list_images = _blocking(Client.list_images)
    update_image = _blocking(Client.update_image)
    delete_image = _blocking(Client.delete_image)
    batch = _blocking(Client.batch)
    status = _blocking(Client.status)
    bootstrap = _iterating(Client.bootstrap)
    changes = _iterating(Client.changes)

    if TYPE_CHECKING:

        def __getattr__(self, name: str) -> Callable[..., Any]: ...


for _name, _method in inspect.getmembers(Client):
    if not _name.startswith("_") and not hasattr(SyncClient, _name):
        if inspect.iscoroutinefunction(_method):
            setattr(SyncClient, _name, _blocking(_method))
        elif inspect.isasyncgenfunction(_method):
            setattr(SyncClient, _name, _iterating(_method))


class SyncPrefetchedIds:
    """`PrefetchedIds` for `next`. Threads may share it. After `fork`, the child fetches a reserve of its own."""

    def __init__(self, client: SyncClient, reserve: int) -> None:
        self._client, self._reserve = client, reserve
        self._by_process: dict[object, PrefetchedIds] = {}
        self._own()

    @property
    def remaining(self) -> int:
        """How many IDs this process has on hand."""
        return self._by_process[_process].remaining if _process in self._by_process else 0

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> int:
        ids = self._own()
        return ids.take() or self._client._worker().call(ids.__anext__)

    def _own(self) -> PrefetchedIds:
        if _process not in self._by_process:  # of threads that race here, all use the first result
            self._by_process.setdefault(_process, _blocking(Client.prefetch_ids)(self._client, self._reserve))
        return self._by_process[_process]


class _Process:
    """Identifies this process. Its ID can't: a descendant may get the ID of an ancestor that has ended."""

    def __init__(self) -> None:
        self.lock = threading.RLock()


def _forked() -> None:
    global _process
    _process = _Process()


_process = _Process()
os.register_at_fork(after_in_child=_forked)
