"""The client for programs without asyncio. It runs a `Client` in a thread of its own."""

from __future__ import annotations

import functools
import inspect
import os
import weakref
from collections.abc import AsyncGenerator, Awaitable, Callable, Generator
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, Concatenate, ParamSpec, Self, TypeVar

from raftreg import errors
from raftreg.client.client import Client
from raftreg.client.configured import Urls, client_options
from raftreg.client.prefetched import RESERVE, PrefetchedIds
from raftreg.service import unpatched
from raftreg.service.loop_thread import LoopStopped, LoopThread

_Arguments = ParamSpec("_Arguments")
_Result = TypeVar("_Result")


class _Worker:
    """The asyncio `Client` and the event-loop thread that serve a `SyncClient` in one process."""

    def __init__(self, client: Client) -> None:
        self.client = client
        try:
            self.thread = LoopThread(client.close)
        except unpatched.InterpreterExiting:
            raise RuntimeError(
                "this Python version can't start the client's thread while the program exits: "
                "make the client's first call before the atexit handlers run"
            ) from None

    def call(self, function: Callable[[], Awaitable[_Result]]) -> _Result:
        self._check_process()
        if self.thread.is_current:
            raise RuntimeError("a callback can't use the client that calls it: use a second client")
        if self.thread.is_stopped:
            raise RuntimeError("the client is closed: create a new one")
        try:
            return self.thread.call(function)
        except LoopStopped:
            raise errors.OutcomeUnknown("the client was closed during the call") from None
        finally:
            self._check_process()  # a waiting green thread survives a fork, and must not return the parent's IDs

    def _check_process(self) -> None:
        if self.thread.is_inherited:
            raise RuntimeError(
                "this call, client or iterator belongs to the parent process: create a new one after fork"
            )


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

    Threads may share it, also green threads of gevent or eventlet. After `fork`, the child opens connections of its
    own. Ctrl-C cancels a call; a write may still be applied. The client is closed by `close`, by `with`, or when the
    program ends, after its `atexit` handlers.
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
            worker.thread.close()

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
                finalizer = weakref.finalize(self, self._workers[_process].thread.stop)
                finalizer.atexit = False  # the program's own atexit handlers may still use the client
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
    """The blocking variant of `PrefetchedIds`: an iterator of IDs that keeps a reserve.

    Threads may share it. After `fork`, the child fetches a reserve of its own.
    """

    def __init__(self, client: SyncClient, reserve: int) -> None:
        self._client = client
        self._reserve = reserve
        self._by_process: dict[object, PrefetchedIds] = {}
        self._ids_of_process()

    @property
    def remaining(self) -> int:
        """The number of IDs left in this process's reserve."""
        return self._by_process[_process].remaining if _process in self._by_process else 0

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> int:
        ids = self._ids_of_process()
        return ids.take() or self._client._worker().call(ids.__anext__)

    def _ids_of_process(self) -> PrefetchedIds:
        if _process not in self._by_process:  # threads that race here all use the first result
            self._by_process.setdefault(_process, _blocking(Client.prefetch_ids)(self._client, self._reserve))
        return self._by_process[_process]


class _Process:
    """A token that identifies the current process, and is replaced after `fork`.

    The PID would not do: a descendant may get the PID of an ancestor that has ended.
    """

    def __init__(self) -> None:
        self.lock = unpatched.original("_thread", "RLock")()


def _forked() -> None:
    global _process
    _process = _Process()


_process = _Process()
os.register_at_fork(after_in_child=_forked)
