"""Clients of one zone that create images, and upload, update, share and delete some of them.

Every response is recorded in a history that `chaos.checker.acknowledged` can check. Each update increments the property
`step` of its image, so that the registry's changes show whether all updates arrived, once and in order.
"""

from __future__ import annotations

import asyncio
import hashlib
import random
import uuid
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from chaos.checker.history import History
from chaos.workloads.images_api import PATCH, Image, ImagesApi, sized_octets
from ops.measure.driver import drive

CLIENTS = 16
STEP = "step"
MEMBER = "partner"
# One in this many images gets data, is updated, is shared, or is deleted.
WITH_DATA = 50
UPDATED = 4
SHARED = 20
DELETED = 20
UPDATES_MAX = 3
DATA_BYTES_MIN = 4 << 10
DATA_BYTES_MAX = 32 << 10
# A gateway that was killed starts again in seconds; on a busy machine in tens of them.
PATIENCE_S = 120.0


@dataclass
class CreatedImage:
    """One image with the changes that were acknowledged."""

    number: int
    uuid: str
    chance: random.Random
    client: str
    steps: int = 0
    shared: bool = False
    deleted: bool = False


@dataclass
class ImageLoad:
    """A load in which concurrent clients create `count` images. `images` contains the acknowledged images."""

    api: ImagesApi
    gateway: str
    history: History
    count: int
    seed: int
    images: list[CreatedImage] = field(default_factory=list)
    requests: int = 0
    moved: asyncio.Event = field(default_factory=asyncio.Event)

    async def run(self) -> None:
        """Make all images. Raises ImagesApiError for a refusal, and TimeoutError for a request after PATIENCE_S."""
        await drive(
            [partial(self._run_image, f"client-{number}") for number in range(CLIENTS)], range(1, self.count + 1)
        )

    async def reached(self, images: int) -> None:
        """Wait until `images` images are acknowledged."""
        while len(self.images) < images:
            self.moved.clear()
            await self.moved.wait()

    async def _run_image(self, client: str, number: int) -> None:
        chance = random.Random(f"{self.seed}.{number}")
        image = CreatedImage(number, str(uuid.UUID(int=chance.getrandbits(128), version=4)), chance, client)
        await self._create(image)
        self.images.append(image)
        if not chance.randrange(WITH_DATA):
            await self._upload(image)
        if not chance.randrange(UPDATED):
            for _ in range(chance.randint(1, UPDATES_MAX)):
                await self._update(image, "name", f"renamed {chance.randrange(1000)}")
        if not chance.randrange(SHARED):
            await self._share(image)
        if not chance.randrange(DELETED):
            await self._delete(image)
        self.moved.set()

    async def _create(self, image: CreatedImage) -> None:
        body = {
            "id": image.uuid, "name": f"image {image.number}", "disk_format": "raw", "container_format": "bare",
            "visibility": "private", "image_type": "snapshot", "instance_uuid": str(uuid.UUID(int=image.number)),
        }  # fmt: skip
        operation = self._invoke(image, "create", gateway=self.gateway)
        created = await self._request_with_retries(
            image, "POST", "/v2/images", lambda found: found is not None, json=body
        )
        self.history.ok(operation, number=created.get("os_glance_v1_id"))

    async def _upload(self, image: CreatedImage) -> None:
        data = image.chance.randbytes(image.chance.randint(DATA_BYTES_MIN, DATA_BYTES_MAX))
        operation = self._invoke(image, "upload", sha512=hashlib.sha512(data).hexdigest(), size=len(data))
        path = f"/v2/images/{image.uuid}/file"
        is_active = partial(_has, "status", "active")
        await self._request_with_retries(image, "PUT", path, is_active, data=data, headers=sized_octets(data))
        self.history.ok(operation)

    async def _update(self, image: CreatedImage, attribute: str, value: str) -> None:
        image.steps += 1
        step = str(image.steps)
        operation = self._invoke(image, "update", set={attribute: value, f"properties.{STEP}": step})
        changes = [
            {"op": "replace", "path": f"/{attribute}", "value": value},
            {"op": "add", "path": f"/{STEP}", "value": step},
        ]
        path = f"/v2/images/{image.uuid}"
        is_updated = partial(_has, STEP, step)
        await self._request_with_retries(image, "PATCH", path, is_updated, json=changes, headers=PATCH)
        self.history.ok(operation)

    async def _share(self, image: CreatedImage) -> None:
        await self._update(image, "visibility", "shared")
        operation = self._invoke(image, "share", member=MEMBER)
        await self._request_with_retries(
            image, "POST", f"/v2/images/{image.uuid}/members", None, json={"member": MEMBER}
        )
        self.history.ok(operation)
        image.shared = True

    async def _delete(self, image: CreatedImage) -> None:
        operation = self._invoke(image, "delete")
        await self._request_with_retries(image, "DELETE", f"/v2/images/{image.uuid}", lambda found: found is None)
        self.history.ok(operation)
        image.deleted = True

    def _invoke(self, image: CreatedImage, kind: str, **values: Any) -> int:
        return self.history.invoke(image.client, kind, uuid=image.uuid, **values)

    async def _request_with_retries(
        self, image: CreatedImage, method: str, path: str, is_done: Any, **options: Any
    ) -> Image:
        self.requests += 1
        return await self.api.request_with_retries(method, path, image.uuid, is_done, patience_s=PATIENCE_S, **options)


def _has(attribute: str, value: str, image: Image | None) -> bool:
    return image is not None and image.get(attribute) == value
