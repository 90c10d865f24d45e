"""The light load of the alerts workload: a tenant in each zone, and a client of the registry."""

from __future__ import annotations

import asyncio
import contextlib
import time
import uuid
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import replace

import aiohttp

from chaos import config
from chaos.alerts.cluster import OTHER_ZONE, ZONE, MonitoredCluster
from chaos.checker.notifications import Attempt
from chaos.workloads.images_api import OCTETS, ImagesApi
from raftreg.errors import RegistryError

NEW_IMAGE = {"name": "backup", "disk_format": "raw", "container_format": "bare"}
CLIENTS = (f"tenant in {ZONE}", f"tenant in {OTHER_ZONE}", "client of the registry")
_DATA = b"image data" * 2000
_PACE_S = 1.0


class Clients:
    """Clients that each begin an attempt every second, and record whether it was served."""

    def __init__(self, cluster: MonitoredCluster) -> None:
        self._cluster = cluster
        self._attempts: list[Attempt] = []

    def attempts_since(self, began: float) -> list[Attempt]:
        """Return the finished attempts since the Unix time `began`, from which their times count."""
        return [replace(attempt, at_s=attempt.at_s - began) for attempt in self._attempts if attempt.at_s >= began]

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        zones = self._cluster.zones
        async with (
            ImagesApi(zones[ZONE], config.REQUEST_MAX_S) as affected,
            ImagesApi(zones[OTHER_ZONE], config.REQUEST_MAX_S) as other,
            self._cluster.client(config.REQUEST_MAX_S) as registry,
        ):

            async def allocate_id() -> None:
                await registry.allocate_ids(key=uuid.uuid4().hex)

            # The tenant in ZONE has a new token each time, which the gateway must validate with Keystone.
            actions = (lambda: _upload(affected, uuid.uuid4().hex), lambda: _upload(other, zones[OTHER_ZONE].token))
            load = asyncio.create_task(self._generate(dict(zip(CLIENTS, (*actions, allocate_id), strict=True))))
            try:
                yield
            finally:
                load.cancel()
                with contextlib.suppress(asyncio.CancelledError):
                    await load

    async def _generate(self, actions: dict[str, Callable[[], Awaitable[str | None]]]) -> None:
        """Begin the attempts at a constant rate, however long they take. Runs until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            while True:
                for client, action in actions.items():
                    tasks.create_task(self._attempt(client, action))
                await asyncio.sleep(_PACE_S)

    async def _attempt(self, client: str, action: Callable[[], Awaitable[str | None]]) -> None:
        began = time.time()
        try:
            failure = await action()
        except (aiohttp.ClientError, OSError, RegistryError) as error:
            failure = type(error).__name__
        self._attempts.append(Attempt(client, began, failure))


async def _upload(api: ImagesApi, token: str) -> str | None:
    """Create an image and upload its data. Return a description of the refusal, or None if both succeed."""
    headers = {"X-Auth-Token": token}
    created = await api.request("POST", "/v2/images", json=NEW_IMAGE, headers=headers)
    if created.status != 201:
        return f"create: {created.status}"
    uploaded = await api.request("PUT", created.document()["file"], data=_DATA, headers=headers | OCTETS)
    return None if uploaded.status == 204 else f"upload: {uploaded.status}"
