"""Clients of the Images API that never retry, and take images from their creation to their deletion."""

from __future__ import annotations

import os
import struct
import time
from collections import deque
from typing import Any

from chaos.workloads.images_api import OCTETS, PATCH, ImagesApi, ImagesApiError
from ops.measure.driver import Responses, progress

_DATA_BYTES = 16 << 10
# Like Nova, the clients send a disk without its size. After a failover, its partition table shows that it is whole.
_MBR = bytes(446) + struct.pack("<B3xB3xII", 0, 0x83, 1, _DATA_BYTES // 512 - 1) + bytes(48) + b"\x55\xaa"
_NEW = {"name": "backup", "disk_format": "raw", "container_format": "bare"}
_RENAME = [{"op": "replace", "path": "/name", "value": "renamed"}]
# The requests of one image: method, path after the image's, and the expected status.
Life = tuple[tuple[str, str, int], ...]
_SHOW = ("GET", "", 200)
HALF_WRITES: Life = (
    ("POST", "", 201), _SHOW, ("PUT", "/file", 204), ("GET", "/file", 200), ("PATCH", "", 200), _SHOW,
    ("DELETE", "", 204), ("GET", "", 404),
)  # fmt: skip
# The same, from clients that also poll the image's status.
QUARTER_WRITES: Life = (*HALF_WRITES[:2], *[_SHOW] * 4, *HALF_WRITES[2:4], *[_SHOW] * 4, *HALF_WRITES[4:])


class ImageLives(Responses):
    """A load in which each request takes an image one step further, and must see the last step at any gateway."""

    def __init__(self, api: ImagesApi, per_s: int, life: Life = HALF_WRITES) -> None:
        super().__init__()
        self._api = api
        self._per_s = per_s
        self._life = life
        self._data = _MBR + os.urandom(_DATA_BYTES - len(_MBR))
        self._idle: deque[tuple[str, int]] = deque()
        self.writes: list[tuple[float, float]] = []  # when those that succeeded were sent and answered

    async def send(self, _number: int) -> None:
        """Send the next request of an idle image, or create an image if none is idle."""
        uuid, step = self._idle.popleft() if self._idle else ("", 0)
        await self.record(self._step(uuid, step), f"{self._life[step][0]} {uuid}{self._life[step][1]}")

    async def _step(self, uuid: str, step: int) -> None:
        method, rest, status = self._life[step]
        bodies: dict[str, dict[str, Any]] = {
            "POST": {"json": _NEW}, "PUT": {"data": self._data, "headers": OCTETS},
            "PATCH": {"json": _RENAME, "headers": PATCH},
        }  # fmt: skip
        path = f"/v2/images/{uuid}{rest}".rstrip("/")
        began = time.monotonic()
        response = await self._api.expect(status, method, path, **bodies.get(method, {}))
        if (method, rest) == ("GET", "/file") and response.body != self._data:
            raise ImagesApiError(f"{path} has other data")
        if method != "GET":
            self.writes.append((began, time.monotonic()))
        if step + 1 < len(self._life):
            self._idle.append((uuid or response.document()["id"], step + 1))

    async def progress(self) -> None:
        """Wait for a second's worth of further requests."""
        await progress(self.took, self._per_s)
