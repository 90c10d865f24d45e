"""The publisher: the zone's leader sends the outbox to the broker, in order and at least once."""

import asyncio
import logging
from contextlib import suppress
from itertools import count, islice
from typing import Annotated, TypedDict

from raftreg.model.api_schema import Count, NonNegative
from raftreg.service.backoff import Backoff
from raftreg.service.figures import Figure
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


class Publisher:
    def __init__(self, store: Store, outbox: Outbox, rules: NotificationRules) -> None:
        self._store = store
        self._outbox = outbox
        self._rules = rules
        self._backoff = Backoff(store.limits.retry_delay_min_s, store.limits.retry_delay_max_s)
        self._failure: str | None = None

    async def run(self) -> None:
        """Publish the outbox, and switch to the next broker after each failure. Runs until cancelled."""
        task = asyncio.current_task()
        for attempt in count():
            place = "the broker"
            try:
                urls = broker.addresses(self._rules)
                url = urls[attempt % len(urls)]
                place += f" {url.host}:{url.port}"
                async with broker.connected(url, self._rules) as link:
                    while True:
                        await self._send_batch(link)
            except (Exception, asyncio.CancelledError) as error:  # aiormq cancels calls on a connection that ends
                if (task and task.cancelling()) or (isinstance(error, Exception) and is_fatal(error)):
                    raise
                self._note(f"{place} accepts no notifications, so they stay queued: {_reason(error)}")
            await asyncio.sleep(self._backoff.next_s())

    async def _send_batch(self, link: broker.Broker) -> None:
        self._outbox.filled.clear()
        batch = dict(islice(self._outbox.due(self._store.committed()), BATCH_MAX))
        events = [event for event in batch.values() if event]
        await link.send(events)
        self._note(None)
        self._backoff.reset()
        if batch:
            with self._store.transaction() as txn:
                self._outbox.remove(txn, list(batch))
                if len(events) < len(batch):
                    self._outbox.count_dropped(txn, len(batch) - len(events), "their rows in the outbox are corrupt")
            await self._store.durable()
        if len(batch) < BATCH_MAX:
            await asyncio.sleep(_PAUSE_S)
        if not totals(self._store.committed()).waiting:
            with suppress(TimeoutError):
                async with asyncio.timeout(_IDLE_S):
                    await self._outbox.filled.wait()

    def _note(self, failure: str | None) -> None:
        if (failure is None) != (self._failure is None):
            logger.warning("%s", failure or "the broker accepts notifications again")
        self._failure = failure

    @property
    def problem(self) -> str | None:
        sums = totals(self._store.committed())
        loss = f"{sums.dropped} notifications were dropped in all: compare what is billed with the list of images"
        return "; ".join(filter(None, [self._failure, loss if self._outbox.has_dropped_lately(sums) else ""])) or None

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
