"""The ids workload: clients of every peer allocate image numbers, while the gateways are granted ID blocks.

Some requests are repeated with the same key. They must return the same numbers and allocate no others. Tasks and
threads also allocate without a key through clients that they share, and some of their calls are cancelled.
"""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any, ClassVar

from chaos import config
from chaos.workloads.recording import RegistryClient, Values
from chaos.workloads.workload import RunContext, Workload
from raftreg import errors
from raftreg.client import Client, SyncClient, new_key

NUMBERS_AT_ONCE_MAX = 50
# The share of repeated requests.
REPEATED = 0.3
TASKS = 4
THREADS = 3
# Calls without a pause. Each begins just after another has returned, when an ID from an earlier request would be lower.
BURST_CALLS = 3
# The share of calls that are cancelled, and the longest time before that: about two requests.
CANCELLED = 0.2
CANCEL_MAX_S = 0.02


class Ids(Workload):
    name: ClassVar[str] = "ids"

    def clients(self, site: RunContext) -> Sequence[Coroutine[Any, Any, None]]:
        with_keys = [self._client(site, number, peer) for number, peer in enumerate([*site.cluster.peers, None])]
        return [*with_keys, self._tasks(site), self._threads(site)]

    async def _tasks(self, site: RunContext) -> None:
        async with site.client() as first, site.client() as second:
            await asyncio.gather(*(self._task(site, f"ids-task-{number}", (first, second)) for number in range(TASKS)))

    async def _task(self, site: RunContext, process: str, clients: Sequence[Client]) -> None:
        chance = site.chance(process)
        while await site.pace():
            for client in chance.choices(clients, k=BURST_CALLS):
                call = allocate(client, None, chance.randint(1, NUMBERS_AT_ONCE_MAX))
                timeout_s = chance.uniform(0, CANCEL_MAX_S) if chance.random() < CANCELLED else None
                with suppress(TimeoutError):
                    async with asyncio.timeout(timeout_s):
                        await RegistryClient(client, site.history, process).record_call("allocate", {}, call)

    async def _threads(self, site: RunContext) -> None:
        async def work(process: str) -> None:
            while await site.pace():
                await asyncio.wrap_future(pool.submit(_blocking_burst, site, process, client))

        urls = site.cluster.registry_urls
        tls = site.cluster.client_context()
        with ThreadPoolExecutor(THREADS) as pool, SyncClient(urls, ssl=tls, deadline_s=config.REQUEST_MAX_S) as client:
            await asyncio.gather(*(work(f"ids-thread-{number}") for number in range(THREADS)))

    async def _client(self, site: RunContext, number: int, peer: str | None) -> None:
        process = f"ids-{number}"
        chance = site.chance(process)
        async with site.client(peer) as client:
            registry = RegistryClient(client, site.history, process, peer)
            while await site.pace():
                key = new_key()
                count = chance.randint(1, NUMBERS_AT_ONCE_MAX)
                for _ in range(2 if chance.random() < REPEATED else 1):
                    await registry.record_call("allocate", {"key": key}, allocate(client, key, count))


def _blocking_burst(site: RunContext, process: str, client: SyncClient) -> None:
    for _ in range(BURST_CALLS):
        operation = site.history.invoke(process, "allocate")
        try:
            first, last = client.allocate_ids()
        except errors.RegistryError as error:
            record = site.history.fail if error.definite else site.history.info
            record(operation, code=error.code)
            return
        site.history.ok(operation, first=first, last=last)


async def allocate(client: Client, key: str | None, count: int) -> Values:
    """Allocate IDs, and return their range as values for the history."""
    first, last = await client.allocate_ids(count, key=key)
    return {"first": first, "last": last}
