"""The worker process of a flood: clients with connections of their own, each of which sends one call after another.

Its argument is a `Job` as JSON. Each line of input is the number of clients that are to run from then on. The line of
output that follows has the calls that have ended since the previous line.

This file imports only the public client, so the Python of an earlier release can run it as a script.
"""

from __future__ import annotations

import asyncio
import gc
import json
import random
import resource
import sys
import time
from pathlib import Path
from typing import Any, NamedTuple

import uvloop

from raftreg.client import Client, client_ssl_context, new_key
from raftreg.errors import RegistryError

BATCH_IMAGES = 100
# New clients start at random within this time.
_RAMP_S = 1.0
# Like Nova and Cinder, a client calls again almost at once after an error.
_PAUSE_AFTER_ERROR_S = 0.1
# With Python's default, each client would pay for scanning the objects of a thousand others.
_GC_OBJECTS = 200_000
_ATTRIBUTES = {"name": "flood", "disk_format": "qcow2", "container_format": "bare", "owner": "flood"}


class Job(NamedTuple):
    """What the clients of a flood do.

    `work` is "id" or "batch". `tls` is a certificate directory. `pause_s` is a client's average pause between two
    calls.
    """

    work: str
    urls: list[str]
    tls: str
    pause_s: float = 0.0


class Call(NamedTuple):
    """A finished call, with monotonic times. `error` is the code of its error; `number` is the first ID that it got.

    `client` identifies its client within the flood.
    """

    began: float
    ended: float
    error: str | None
    number: int
    client: int


class _Clients:
    def __init__(self, job: Job) -> None:
        self._job = job
        self._tls = client_ssl_context(*(Path(job.tls, name) for name in ("ca.pem", "cert.pem", "key.pem")))
        self._tasks: list[asyncio.Task[None]] = []
        self._calls: list[Call] = []

    def resize(self, count: int) -> list[Call]:
        """Start or cancel clients until `count` run, and return the calls that have ended since the last resize."""
        for task in self._tasks:
            if task.done():
                task.result()
        while len(self._tasks) < count:
            self._tasks.append(asyncio.create_task(self._run()))
        while len(self._tasks) > count:
            self._tasks.pop().cancel()
        calls = self._calls
        self._calls = []
        return calls

    async def _run(self) -> None:
        name = random.getrandbits(62)
        await asyncio.sleep(random.uniform(0, _RAMP_S))
        async with Client(self._job.urls, ssl=self._tls) as client:
            while True:
                began = time.monotonic()
                try:
                    number = await self._call(client)
                except RegistryError as error:
                    self._calls.append(Call(began, time.monotonic(), error.code, 0, name))
                    await asyncio.sleep(_PAUSE_AFTER_ERROR_S)
                    continue
                self._calls.append(Call(began, time.monotonic(), None, number, name))
                if self._job.pause_s:
                    await asyncio.sleep(self._job.pause_s * random.uniform(0.5, 1.5))

    async def _call(self, client: Client) -> int:
        if self._job.work == "id":
            return (await client.allocate_ids())[0]
        key = new_key()
        operations: Any = [
            {"op": "create_image", "key": f"{key}-{position}", "attributes": _ATTRIBUTES}
            for position in range(BATCH_IMAGES)
        ]
        results: Any = await client.batch(operations)
        for result in results:
            if "error" in result:
                raise RegistryError(result["error"]["message"], code=result["error"]["code"])
        return int(results[0]["ok"]["number"])


async def _serve(job: Job) -> None:
    clients = _Clients(job)
    while line := await asyncio.to_thread(sys.stdin.readline):
        print(json.dumps(clients.resize(int(line))), flush=True)


if __name__ == "__main__":
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    gc.set_threshold(_GC_OBJECTS)
    uvloop.run(_serve(Job(*json.loads(sys.argv[1]))))
