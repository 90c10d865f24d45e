"""The clients of the busy night. Each has its own connection, sends a request once, and keeps no image in memory."""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import AsyncIterator, Iterator
from typing import Any

from chaos.workloads.image_set import create
from chaos.workloads.images_api import OCTETS, Answer
from chaos.workloads.recording import ZoneClient
from chaos.workloads.workload import Site, new_uuid

# Load may wait: a client is as patient as HAProxy.
REQUEST_MAX_S = 330.0
# A slow upload sends for a minute unless it is told to end, which is longer than all faults take.
_PIECES = 240
_SLOW_PAUSE_S = 0.25
# Clients that wait for the same fault go on within this time, so that some meet each of its stages.
_SPREAD_S = 2.0
_SLOW_READER_PAUSE_S = 3.0


class Upload:
    """One image with its data, which are `noise` with the image's UUID and a number in each piece."""

    def __init__(self, site: Site, gateway: str, process: str, noise: bytes) -> None:
        self._site = site
        self._gateway = gateway
        self._process = process
        self._noise = noise
        chance = site.chance(process)
        self.uuid = new_uuid(chance)
        self._delay_s = chance.uniform(0, _SPREAD_S)
        self.is_created = self.is_stored = False
        digest = hashlib.sha512()
        for piece in self._pieces():
            digest.update(piece)
        self._asked = {"uuid": self.uuid, "sha512": digest.hexdigest(), "size": len(noise)}

    def _pieces(self) -> Iterator[bytes]:
        size = -(-len(self._noise) // _PIECES)
        for start in range(0, len(self._noise), size):
            piece = self._noise[start : start + size]
            yield (f"{self.uuid} {start} ".encode() + piece)[: len(piece)]

    def _client(self) -> ZoneClient:
        return ZoneClient(self._site.cluster, self._gateway, self._site.history, self._process, timeout_s=REQUEST_MAX_S)

    async def create(self) -> None:
        made: list[str] = []
        async with self._client() as zone:
            await create(zone, self.uuid, made)
        self.is_created = bool(made)

    async def send(self, *, after: asyncio.Event | None = None, slow_until: asyncio.Event | None = None) -> None:
        """Upload the data in chunks and without a length, as Nova does."""
        if after is not None:
            await after.wait()
            await asyncio.sleep(self._delay_s)
        if self.is_created:
            async with self._client() as zone:
                path = f"/v2/images/{self.uuid}/file"
                body = self._body(slow_until)
                self.is_stored = bool(await zone.noted("upload", self._asked, "PUT", path, data=body, headers=OCTETS))

    async def _body(self, slow_until: asyncio.Event | None) -> AsyncIterator[bytes]:
        left_s = self._delay_s
        for piece in self._pieces():
            yield piece
            if slow_until is not None and left_s > 0:
                await asyncio.sleep(_SLOW_PAUSE_S)
                left_s -= _SLOW_PAUSE_S if slow_until.is_set() else 0


class _HashingClient(ZoneClient):
    async def ask(self, method: str, path: str, pause_s: float = 0.0, **options: Any) -> Answer:
        """The answer has the SHA-512 of its body in place of it. The body is read `pause_s` after the headers."""
        assert self._http is not None
        async with self._http.request(method, self.url + path, **options) as answer:
            await asyncio.sleep(pause_s)
            digest = hashlib.sha512()
            async for chunk in answer.content.iter_any():
                digest.update(chunk)
            return Answer(answer.status, answer.headers, digest.digest())


async def download(site: Site, gateway: str, process: str, images: list[str]) -> None:
    """Read one of the images. Half of the clients pause before they read."""
    chance = site.chance(process)
    one = chance.choice(images)
    pause_s = chance.choice((0.0, _SLOW_READER_PAUSE_S))
    async with _HashingClient(site.cluster, gateway, site.history, process, timeout_s=REQUEST_MAX_S) as zone:
        await zone.noted(
            "download",
            {"uuid": one},
            "GET",
            f"/v2/images/{one}/file",
            lambda answer: {"sha512": answer.body.hex()},
            good=(200,),
            pause_s=pause_s,
        )
