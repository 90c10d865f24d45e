"""Serves orders: requests of another zone that this zone fetch an image into one of its data stores.

Unlike an upload, a fetch transfers only the chunks that this zone lacks. In all other respects an order is a remote
upload: the other zone chooses the key, and registers or withdraws the data.

An order outlives its connection. Otherwise each outage would end the write to the store, and a large image would never
get beyond what can be written again from the journal between two outages.
"""

import asyncio
import logging
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

import msgspec

from zonegw.blobs.remote.orders import Failure, FailureKind, OrderStatus, Report
from zonegw.blobs.remote.responses import OUTAGES, UploadResult
from zonegw.copies.copier import Copier
from zonegw.copies.remote_uploads import RemoteUploads
from zonegw.errors import GatewayError, GatewaysAway, LeaseLost, NoQuorum, NotFound, OutcomeUnknown
from zonegw.records import StoredLocation

logger = logging.getLogger(__name__)

_KEEP_ALIVE_S = 1.0
# The most results that are kept for zones that may have missed them. Such a zone orders again if its result is gone.
RESULTS_MAX = 1024

Fetch = Callable[[Report], Awaitable[StoredLocation]]


class Subject(NamedTuple):
    """What an order or an upload asks for: `zone` wants the image `uuid` in `store`, or in the default store."""

    zone: str
    uuid: str
    store: str | None


class RunningOrder:
    """One order at this gateway, with its progress and its result. `key` is the data key that the other zone chose."""

    def __init__(self, key: str, fetch: Fetch, replaced: "RunningOrder | None") -> None:
        self.key = key
        self.expiry: asyncio.TimerHandle | None = None
        self._done_bytes = 0
        self.task = asyncio.create_task(self._run(fetch, replaced))
        self.task.add_done_callback(self._log_failure)

    async def _run(self, fetch: Fetch, replaced: "RunningOrder | None") -> StoredLocation:
        if replaced is not None:
            await asyncio.wait([replaced.task])  # it still writes to the journal
            del replaced  # otherwise each order would keep all its predecessors in memory
        return await fetch(self._record_progress)

    def _record_progress(self, done_bytes: int | None) -> None:
        self._done_bytes = done_bytes or 0

    def _log_failure(self, task: asyncio.Task[StoredLocation]) -> None:
        if not task.cancelled() and (error := task.exception()) is not None:
            trace = None if isinstance(error, GatewayError) else error
            logger.warning("another zone's order for data key %s has failed: %s", self.key, error, exc_info=trace)

    def status(self) -> OrderStatus:
        if not self.task.done():
            return OrderStatus(self._done_bytes)
        if self.task.cancelled():
            return OrderStatus(self._done_bytes, failure=Failure("interrupted", "the order was cancelled"))
        if (error := self.task.exception()) is not None:
            return OrderStatus(self._done_bytes, failure=Failure(_kind_of(error), str(error)))
        return OrderStatus(self._done_bytes, stored=msgspec.convert(self.task.result(), UploadResult))


class RunningOrders:
    """The orders that run or have just ended in this process. They outlive changes of leadership.

    An order is cancelled and forgotten when its zone has not followed it for `keep_s`.
    """

    def __init__(self, keep_s: float) -> None:
        self._keep_s = keep_s
        self.keepalive_s = min(_KEEP_ALIVE_S, keep_s / 4)  # each keepalive extends a followed order
        self._orders: dict[Subject, RunningOrder] = {}
        self._tasks: set[asyncio.Task[StoredLocation]] = set()
        self._is_stopping = False

    def start(self, subject: Subject, key: str, fetch: Fetch) -> RunningOrder:
        """Start an order. It replaces an earlier one for the same subject, which its zone has evidently given up."""
        replaced = self._orders.get(subject)
        if replaced is not None:
            self._forget(subject)
        if len(self._orders) > RESULTS_MAX:
            ended = [other for other, order in self._orders.items() if order.task.done()]
            for oldest in ended[:-RESULTS_MAX]:
                self._forget(oldest)
        order = self._orders[subject] = RunningOrder(key, fetch, replaced)
        self._tasks.add(order.task)
        order.task.add_done_callback(self._tasks.discard)
        self.extend(subject, order)
        if self._is_stopping:
            order.task.cancel()
        return order

    def find(self, subject: Subject, key: str) -> RunningOrder | None:
        order = self._orders.get(subject)
        return order if order is not None and order.key == key else None

    def extend(self, subject: Subject, order: RunningOrder) -> None:
        """Keep the order for another `keep_s`, unless it was replaced."""
        if self._orders.get(subject) is order:
            if order.expiry is not None:
                order.expiry.cancel()
            order.expiry = asyncio.get_running_loop().call_later(self._keep_s, self._forget, subject)

    def _forget(self, subject: Subject) -> None:
        order = self._orders.pop(subject)
        order.task.cancel()
        if order.expiry is not None:
            order.expiry.cancel()

    async def stop(self) -> None:
        self._is_stopping = True
        for subject in list(self._orders):
            self._forget(subject)
        await asyncio.gather(*self._tasks, return_exceptions=True)


@dataclass(frozen=True, slots=True)
class Orders:
    """Starts the orders of other zones, and produces the bodies of the responses (`zonegw.blobs.remote.orders`)."""

    copier: Copier
    uploads: RemoteUploads
    running: RunningOrders

    def start(self, subject: Subject, key: str, slot: AbstractAsyncContextManager[None]) -> None:
        """Carry out another zone's order in the background: once `slot` is free, copy its image here, under `key`."""
        zone, uuid, store = subject

        async def fetch(report: Report) -> StoredLocation:
            accept = partial(self.uploads.accept, zone, uuid, key, store=store)
            async with slot:
                return await self.copier.fetch_for(zone, uuid, store, accept, report)

        self.running.start(subject, key, fetch)

    def has(self, subject: Subject, key: str) -> bool:
        return self.running.find(subject, key) is not None

    async def status_lines(self, subject: Subject, key: str) -> AsyncGenerator[bytes]:
        """Yield the order's status each second, until it has ended. Closing the generator leaves the order running."""
        order = self._order(subject, key)
        while not order.task.done():
            self.running.extend(subject, order)
            yield msgspec.json.encode(order.status()) + b"\n"
            await asyncio.wait([order.task], timeout=self.running.keepalive_s)
        yield msgspec.json.encode(order.status()) + b"\n"

    def _order(self, subject: Subject, key: str) -> RunningOrder:
        order = self.running.find(subject, key)
        if order is None:
            raise NotFound("this gateway has no such order")
        return order


def _kind_of(error: BaseException) -> FailureKind:
    if isinstance(error, OUTAGES):
        return "unreachable"
    return "interrupted" if isinstance(error, GatewaysAway | LeaseLost | NoQuorum | OutcomeUnknown) else "other"
