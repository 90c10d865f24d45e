"""The publisher: the zone's leader sends the outbox to the broker, in order and at least once."""

import asyncio
import logging
from contextlib import AsyncExitStack
from itertools import islice
from typing import Annotated, TypedDict

from raftreg.model.api_schema import Count, NonNegative
from raftreg.service.figures import Figure
from raftreg.service.problems import Problem
from raftreg.service.workers import AT_ONCE, Delays, Due, Worker
from zonegw.config.notifications import NotificationRules
from zonegw.database.quarantine import is_fatal
from zonegw.database.store import Store
from zonegw.notifications import broker
from zonegw.notifications.outbox import Outbox, totals

logger = logging.getLogger(__name__)

# The maximum number of events that are sent but not yet confirmed. At most this many are sent twice after a failure.
BATCH_MAX = 100
# A batch costs a commit, so one that is not full is followed by a pause.
_PAUSE_S = 0.05
_IDLE_S = 1.0


class NotificationsStatus(TypedDict):
    """The figures of the notifications."""

    notifications_waiting: Annotated[
        Count,
        Figure(
            "The number of notifications that the message broker has yet to confirm.", metric="notifications_waiting"
        ),
    ]
    notifications_dropped: Annotated[
        Count,
        Figure(
            "The number of notifications that this zone has dropped, for example for lack of space.",
            metric="notifications_dropped_total",
        ),
    ]
    notifications_oldest_s: Annotated[
        NonNegative,
        Figure(
            "The age of the oldest notification that the message broker has yet to confirm, in seconds.",
            metric="notifications_oldest_seconds",
        ),
    ]


SWITCHED_OFF: NotificationsStatus = {
    "notifications_waiting": 0,
    "notifications_dropped": 0,
    "notifications_oldest_s": 0,
}


class BrokerAway(Exception):
    """The message broker is unreachable, or refuses notifications. The message gives operators the reason."""


class Publisher:
    """Sends the events in the outbox to the broker over one connection, and removes those that it has confirmed."""

    def __init__(self, store: Store, outbox: Outbox, rules: NotificationRules) -> None:
        self._store = store
        self._outbox = outbox
        self._rules = rules
        self._connection = AsyncExitStack()
        self._link: broker.Broker | None = None
        self._place = "the broker"
        self._failures = 0
        self._failure: str | None = None
        self.problem = Problem("notifications", logger, self._describe_problem, of_leader=True)

    def worker(self) -> Worker:
        """Return the worker that publishes the outbox, and switches to the next broker after each failure."""
        limits = self._store.limits
        return Worker(
            self._publish,
            _IDLE_S,
            self._outbox.filled,
            retry_on=(BrokerAway,),
            retry=Delays(limits.retry_delay_min_s, limits.retry_delay_max_s),
            scope=lambda: self._connection,
        )

    async def _publish(self) -> Due | None:
        """Send one batch, and connect first if necessary. Raises BrokerAway."""
        try:
            try:
                return await self._send_batch(self._link or await self._connect())
            except BaseException:
                await self._connection.aclose()
                raise
        except (Exception, asyncio.CancelledError) as error:  # aiormq cancels calls on a connection that ends
            task = asyncio.current_task()
            if (task and task.cancelling()) or (isinstance(error, Exception) and is_fatal(error)):
                raise
            self._failures += 1
            self._failure = f"{self._place} accepts no notifications, so they stay queued: {_reason(error)}"
            raise BrokerAway(self._failure) from None

    async def _connect(self) -> broker.Broker:
        """Connect to the broker whose turn it is. The link lasts until `_connection` is closed."""
        self._place = "the broker"
        urls = broker.addresses(self._rules)
        url = urls[self._failures % len(urls)]
        self._place += f" {url.host}:{url.port}"
        link = self._link = await self._connection.enter_async_context(broker.connected(url, self._rules))
        self._connection.callback(self._forget_link)
        return link

    def _forget_link(self) -> None:
        self._link = None

    async def _send_batch(self, link: broker.Broker) -> Due | None:
        batch = dict(islice(self._outbox.due(self._store.committed()), BATCH_MAX))
        events = [event for event in batch.values() if event]
        await link.send(events)
        self._failure = None
        if batch:
            with self._store.transaction() as txn:
                self._outbox.remove(txn, list(batch))
                if len(events) < len(batch):
                    self._outbox.count_dropped(txn, len(batch) - len(events), "their rows in the outbox are corrupt")
            await self._store.durable()
        if len(batch) < BATCH_MAX:
            await asyncio.sleep(_PAUSE_S)
        return AT_ONCE if totals(self._store.committed()).waiting else None

    def _describe_problem(self) -> list[str | None]:
        sums = totals(self._store.committed())
        loss = f"{sums.dropped} notifications were dropped in all: compare what is billed with the list of images"
        return [self._failure, loss if self._outbox.has_dropped_lately(sums) else None]

    def document(self) -> NotificationsStatus:
        """Return the status fields: the numbers of waiting and dropped notifications, and the oldest one's age."""
        read = self._store.committed()
        sums = totals(read)
        return {
            "notifications_waiting": sums.waiting,
            "notifications_dropped": sums.dropped,
            "notifications_oldest_s": self._outbox.oldest_s(read),
        }


def _reason(error: BaseException) -> str:
    if isinstance(error, TimeoutError):
        return "it did not respond in time"
    if hasattr(error, "frame"):  # the text would have the whole message
        return "its queue is full, or was deleted"
    return str(error)[:200] or "the connection was closed"
