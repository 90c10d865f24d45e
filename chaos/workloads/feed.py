"""The feed workload: consumers read the changefeed, disconnect regularly, and resume at their cursor.

Each voter and observer has a consumer that reads all image changes. One more consumer, which may switch between peers,
reads the changes that one tenant may see.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Coroutine, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, ClassVar

from chaos import config
from chaos.checker.changes import ImageChange, change_of, revision_of
from chaos.cluster.wiring import PROJECT
from chaos.workloads.workload import RunContext, Workload
from raftreg import errors
from raftreg.client.client import Client, FeedFilter

IMAGES = FeedFilter(kinds=frozenset({"image"}))
OF_TENANT = FeedFilter(kinds=frozenset({"image"}), tenants=frozenset({PROJECT}))


@dataclass
class Consumer:
    """A changefeed consumer: how it connects, its filter, and the cursor that it has reached."""

    name: str
    connect: Callable[[], Client]
    wanted: FeedFilter
    owner: str | None
    cursor: str


class Feed(Workload):
    name: ClassVar[str] = "feed"
    finish_only_reads = True

    def __init__(self) -> None:
        self._consumers: list[Consumer] = []

    async def prepare(self, site: RunContext) -> None:
        async with site.client() as client:
            start = f"{(await client.status())['epoch']}.0"
        self._consumers = [
            Consumer(f"feed-{name}", partial(site.client, name), IMAGES, None, start)
            for name in site.cluster.voters_and_observers
        ]
        self._consumers.append(Consumer("feed-tenant", site.client, OF_TENANT, PROJECT, start))

    def clients(self, site: RunContext) -> Sequence[Coroutine[Any, Any, None]]:
        return [self._client(site, consumer) for consumer in self._consumers]

    async def _client(self, site: RunContext, consumer: Consumer) -> None:
        async with consumer.connect() as client:
            while await site.pace():
                await read_stretch(site, consumer, client, None)

    async def finish(self, site: RunContext) -> None:
        """Let every consumer read up to the newest revision, so that a change that it lacks is certainly lost."""
        async with site.client() as client:
            head = (await client.status())["revision"]
        for consumer in self._consumers:
            async with asyncio.timeout(config.RECOVERY_MAX_S), consumer.connect() as client:
                while revision_of(consumer.cursor) < head:
                    await read_stretch(site, consumer, client, head)


async def read_stretch(site: RunContext, consumer: Consumer, client: Client, head: int | None) -> None:
    """Read the changefeed from the consumer's cursor, and record the changes as one operation of the history.

    Stops after FEED_STRETCH_S, after FEED_CHANGES_MAX changes, or at revision `head`.
    """
    request_values = {"consumer": consumer.name, "after": consumer.cursor, "wanted": consumer.owner}
    operation = site.history.invoke(consumer.name, "feed", **request_values)
    changes: list[ImageChange] = []
    messages = client.changes(consumer.cursor, wanted=consumer.wanted)
    try:
        async with contextlib.aclosing(messages), asyncio.timeout(config.FEED_STRETCH_S):
            async for message in messages:
                if message["type"] == "change":
                    changes.append(change_of(message))
                consumer.cursor = message["cursor"]
                if len(changes) >= config.FEED_CHANGES_MAX or (head and revision_of(consumer.cursor) >= head):
                    break
    except TimeoutError:
        pass
    except errors.RegistryError as error:
        site.history.info(operation, code=error.code)
        return
    site.history.ok(operation, until=consumer.cursor, changes=changes)
