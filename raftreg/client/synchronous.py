"""The client for programs without asyncio. It runs a `Client` in a thread of its own."""

from __future__ import annotations

import functools
import os
import weakref
from collections.abc import AsyncGenerator, Awaitable, Callable, Generator
from contextlib import suppress
from pathlib import Path
from typing import Concatenate, ParamSpec, Self, TypeVar, Unpack

from raftreg import errors
from raftreg.client.arguments import ClientOptions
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

    def __init__(self, endpoints: Urls, **options: Unpack[ClientOptions]) -> None:
        self._new_client = functools.partial(Client, endpoints, **options)
        self._cluster = self._new_client().cluster
        self._workers: dict[object, _Worker] = {}
        self._is_closed = False

    @classmethod
    def from_config(
        cls,
        config: Path | str | None = None,
        *,
        endpoints: Urls = (),
        tls: Path | str | None = None,
        **options: Unpack[ClientOptions],
    ) -> Self:
        """Create a client from a configuration or a certificate directory, as `Client.from_config` does."""
        return cls(**{**client_options(config, endpoints, tls), **options})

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

    # Listed one by one, so that type checkers know them. A test compares the list with `Client`.
    add_voter = _blocking(Client.add_voter)
    allocate_ids = _blocking(Client.allocate_ids)
    batch = _blocking(Client.batch)
    check_rule = _blocking(Client.check_rule)
    compact = _blocking(Client.compact)
    confirm_deletions = _blocking(Client.confirm_deletions)
    create_image = _blocking(Client.create_image)
    delete_image = _blocking(Client.delete_image)
    deletion_statuses = _blocking(Client.deletion_statuses)
    directory = _blocking(Client.directory)
    distribution = _blocking(Client.distribution)
    each = _blocking(Client.each)
    forget_servers = _blocking(Client.forget_servers)
    get_image = _blocking(Client.get_image)
    grant_block = _blocking(Client.grant_block)
    heartbeat = _blocking(Client.heartbeat)
    image_history = _blocking(Client.image_history)
    images_with_data = _blocking(Client.images_with_data)
    import_batch = _blocking(Client.import_batch)
    list_blocks = _blocking(Client.list_blocks)
    list_images = _blocking(Client.list_images)
    metadef = _blocking(Client.metadef)
    metadefs = _blocking(Client.metadefs)
    move_voter = _blocking(Client.move_voter)
    offer_copy = _blocking(Client.offer_copy)
    once = _blocking(Client.once)
    open_session = _blocking(Client.open_session)
    peer_status = _blocking(Client.peer_status)
    project = _blocking(Client.project)
    projects = _blocking(Client.projects)
    promote_voter = _blocking(Client.promote_voter)
    raise_level = _blocking(Client.raise_level)
    hold_level = _blocking(Client.hold_level)
    record_drill = _blocking(Client.record_drill)
    recover_restriction = _blocking(Client.recover_restriction)
    register_gateway = _blocking(Client.register_gateway)
    register_zone = _blocking(Client.register_zone)
    remove_voter = _blocking(Client.remove_voter)
    removed_voters = _blocking(Client.removed_voters)
    renewed_certificate = _blocking(Client.renewed_certificate)
    report_holdings = _blocking(Client.report_holdings)
    report_servers = _blocking(Client.report_servers)
    request = _blocking(Client.request)
    restrict_zone = _blocking(Client.restrict_zone)
    retire_zone = _blocking(Client.retire_zone)
    retirement_report = _blocking(Client.retirement_report)
    revocations = _blocking(Client.revocations)
    revocations_of_all = _blocking(Client.revocations_of_all)
    poll_revocations = _blocking(Client.poll_revocations)
    lacking_revocations = _blocking(Client.lacking_revocations)
    revoke = _blocking(Client.revoke)
    rules = _blocking(Client.rules)
    seal_blocks = _blocking(Client.seal_blocks)
    server = _blocking(Client.server)
    servers = _blocking(Client.servers)
    session = _blocking(Client.session)
    session_operations = _blocking(Client.session_operations)
    sessions = _blocking(Client.sessions)
    set_doubts = _blocking(Client.set_doubts)
    set_metadef = _blocking(Client.set_metadef)
    set_places = _blocking(Client.set_places)
    set_prefetched = _blocking(Client.set_prefetched)
    set_quota = _blocking(Client.set_quota)
    set_rule = _blocking(Client.set_rule)
    standings = _blocking(Client.standings)
    status = _blocking(Client.status)
    transfer_leadership = _blocking(Client.transfer_leadership)
    update_image = _blocking(Client.update_image)
    voters = _blocking(Client.voters)
    zone = _blocking(Client.zone)
    zones = _blocking(Client.zones)

    bootstrap = _iterating(Client.bootstrap)
    changes = _iterating(Client.changes)
    kept_copies = _iterating(Client.kept_copies)
    missing_copies = _iterating(Client.missing_copies)
    unfinished_imports = _iterating(Client.unfinished_imports)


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
