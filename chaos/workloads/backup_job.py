"""A backup job as clouds run it: several clients register and upload instance snapshots through one zone.

Every write is recorded in a history.
"""

from __future__ import annotations

import asyncio
import hashlib
import random
import time
import uuid
from collections.abc import Awaitable, Callable, Collection, Mapping
from functools import partial
from typing import Any

from chaos.checker.history import History
from chaos.workloads.images_api import (
    RETRIED,
    Image,
    ImagesApi,
    ImagesApiError,
    RefusedAfterUnknown,
    sized_octets,
)

CLIENTS = 8
# The sizes of compressed increments of small servers: large enough to matter, but the disk is not the bottleneck.
BACKUP_BYTES_MIN = 16 * 1024
BACKUP_BYTES_MAX = 192 * 1024
# The timeout of one request with all its retries: longer than any outage that the gateway has to bridge.
BACKUP_TIMEOUT_S = 60.0


class BackupRequests:
    """The Images API requests of a backup job. Each is retried until it succeeds, and a write is recorded once.

    A refusal raises ImagesApiError. After BACKUP_TIMEOUT_S, writes raise ImagesApiError, and listings TimeoutError.
    """

    def __init__(self, api: ImagesApi, gateway: str, history: History, retried: Collection[int] = RETRIED) -> None:
        self._gateway = gateway
        self._history = history
        self._persist = partial(api.request_with_retries, patience_s=BACKUP_TIMEOUT_S, retried=retried)
        self.longest_pause_s = 0.0

    async def create(self, client: str, image_id: str, fields: Mapping[str, str], **recorded: str) -> None:
        body = {"id": image_id, "disk_format": "raw", "container_format": "bare", **fields}
        create = self._persist("POST", "/v2/images", image_id, lambda image: image is not None, json=body)
        await self._record(client, "create", {"uuid": image_id, "gateway": self._gateway, **recorded}, create)

    async def upload(self, client: str, image_id: str, data: bytes) -> None:
        request_values = {"uuid": image_id, "sha512": hashlib.sha512(data).hexdigest(), "size": len(data)}
        headers = sized_octets(data)
        upload = self._persist("PUT", f"/v2/images/{image_id}/file", image_id, _is_active, data=data, headers=headers)
        await self._record(client, "upload", request_values, upload)

    async def delete(self, client: str, image_id: str, **options: Any) -> None:
        delete = self._persist("DELETE", f"/v2/images/{image_id}", image_id, lambda image: image is None, **options)
        await self._record(client, "delete", {"uuid": image_id, "gateway": self._gateway}, delete)

    async def newest_first(self, **filters: str) -> list[str]:
        """List the UUIDs of the matching images, newest first, as Nova does for a rotation. This is not recorded."""
        query = {**filters, "sort_key": "created_at", "sort_dir": "desc"}
        return [image["id"] for image in (await self._persist("GET", "/v2/images", "", None, params=query))["images"]]

    async def _record(self, client: str, kind: str, request_values: dict[str, Any], request: Awaitable[Image]) -> None:
        """Await a request, record it in the history, and update `longest_pause_s` with its duration."""
        operation = self._history.invoke(client, kind, **request_values)
        began = time.monotonic()
        try:
            image = await request
        except TimeoutError:
            self._history.info(operation)
            raise ImagesApiError(
                f"the {kind} of {request_values['uuid']} did not succeed in {BACKUP_TIMEOUT_S} s"
            ) from None
        except RefusedAfterUnknown:
            self._history.info(operation)
            raise
        except ImagesApiError:
            self._history.fail(operation)
            raise
        self.longest_pause_s = max(self.longest_pause_s, time.monotonic() - began)
        self._history.ok(operation, **({"number": image["os_glance_v1_id"]} if kind == "create" else {}))


class BackupJob(BackupRequests):
    """A job that makes `count` backups with concurrent clients. `allow` paces it, so that a test can time its faults.

    `on_done` is called with the number of finished backups after each one. `before_each` may delay a backup.
    """

    def __init__(
        self,
        api: ImagesApi,
        gateway: str,
        history: History,
        *,
        count: int,
        seed: int,
        clients: int = CLIENTS,
        retried: Collection[int] = RETRIED,
        on_done: Callable[[int], object] = lambda _: None,
        before_each: Callable[[], Awaitable[None]] | None = None,
    ) -> None:
        super().__init__(api, gateway, history, retried)
        self.count = count
        self._seed = seed
        self._clients = clients
        self._on_done = on_done
        self._before_each = before_each
        self.done = 0
        self.uuids: list[str] = []
        self._next = 0
        self._allowed = 0
        self._progressed = asyncio.Condition()

    async def run(self) -> None:
        """Make all backups. If a request is refused or times out, raises ImagesApiError in an ExceptionGroup."""
        async with asyncio.TaskGroup() as tasks:
            for number in range(self._clients):
                tasks.create_task(self._client(f"backup-{number}"))

    async def allow(self, number: int, *, last: bool = False) -> None:
        """Allow the job to begin backups up to a total of `number`. With `last`, the job ends after those."""
        async with self._progressed:
            if last:
                self.count = number
            self._allowed = min(number, self.count)
            self._progressed.notify_all()

    async def reached(self, number: int, timeout_s: float) -> None:
        """Wait until `number` backups are done. Raises TimeoutError if none ends for `timeout_s`."""
        async with self._progressed:
            while self.done < number:
                before = self.done
                try:
                    async with asyncio.timeout(timeout_s):
                        while self.done == before:
                            await self._progressed.wait()
                except TimeoutError:
                    raise TimeoutError(f"no backup has ended for {timeout_s:g} s, after {before} of {number}") from None

    async def _client(self, name: str) -> None:
        while (number := await self._take()) is not None:
            if self._before_each:
                await self._before_each()
            await self._back_up(name, number)
            async with self._progressed:
                self.done += 1
                self._progressed.notify_all()
            self._on_done(self.done)

    async def _take(self) -> int | None:
        """Wait until another backup is allowed and return its number; None when all have begun."""
        async with self._progressed:
            await self._progressed.wait_for(lambda: self._next < self._allowed or self._next >= self.count)
            if self._next >= self.count:
                return None
            self._next += 1
            self._progressed.notify_all()
            return self._next

    async def _back_up(self, client: str, number: int) -> None:
        chance = random.Random(f"{self._seed}.{number}")
        image_id = str(uuid.UUID(int=chance.getrandbits(128), version=4))
        await self.create(client, image_id, {"name": f"backup-{number:04}", "image_type": "snapshot"})
        await self.upload(client, image_id, backup_data(chance))
        self.uuids.append(image_id)


def backup_data(chance: random.Random) -> bytes:
    return chance.randbytes(chance.randint(BACKUP_BYTES_MIN, BACKUP_BYTES_MAX))


def _is_active(image: Image | None) -> bool:
    return image is not None and image["status"] == "active"
