"""The clients of the night workload. Each has its own connection, never retries, and keeps no image in memory."""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import AsyncIterator, Iterator
from typing import Any

from chaos.workloads.image_set import create
from chaos.workloads.images_api import OCTETS, ApiResponse
from chaos.workloads.recording import ZoneClient
from chaos.workloads.workload import RunContext, new_uuid

# Requests may queue under load, so a client waits for minutes.
REQUEST_MAX_S = 330.0
# A slow upload sends for a minute unless it is signalled to finish. That is longer than all faults together.
_PIECES = 240
_SLOW_PAUSE_S = 0.25
# Clients that wait for the same fault continue at random within this time, so that some hit each of its stages.
_SPREAD_S = 2.0
_SLOW_READER_PAUSE_S = 3.0
# The first sector of a disk with one partition. After a fault, it shows that an upload is no truncated retry.
_BOOT_SECTOR = bytes(446) + bytes.fromhex("8000020083feffff0100000000080000").ljust(64, b"\0") + b"\x55\xaa"


class Upload:
    """A client that creates one image and uploads its data.

    The data are the shared bytes `noise`, made unique by the image's UUID and the offset at the start of each piece.
    """

    def __init__(self, site: RunContext, gateway: str, process: str, noise: bytes) -> None:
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
        self._request_values = {"uuid": self.uuid, "sha512": digest.hexdigest(), "size": len(noise)}

    def _pieces(self) -> Iterator[bytes]:
        size = -(-len(self._noise) // _PIECES)
        for start in range(0, len(self._noise), size):
            piece = self._noise[start : start + size]
            boot_sector = b"" if start else _BOOT_SECTOR
            yield (boot_sector + f"{self.uuid} {start} ".encode() + piece)[: len(piece)]

    def _client(self) -> ZoneClient:
        return ZoneClient(self._site.cluster, self._gateway, self._site.history, self._process, timeout_s=REQUEST_MAX_S)

    async def create(self) -> None:
        created: list[str] = []
        async with self._client() as zone:
            await create(zone, self.uuid, created)
        self.is_created = bool(created)

    async def send(self, *, after: asyncio.Event | None = None, slow_until: asyncio.Event | None = None) -> None:
        """Upload the data in chunks and without a length, as Nova does.

        The upload starts shortly after the event `after`, and is slow until shortly after the event `slow_until`.
        """
        if after is not None:
            await after.wait()
            await asyncio.sleep(self._delay_s)
        if self.is_created:
            async with self._client() as zone:
                path = f"/v2/images/{self.uuid}/file"
                body = self._body(slow_until)
                self.is_stored = bool(
                    await zone.record_request("upload", self._request_values, "PUT", path, data=body, headers=OCTETS)
                )

    async def _body(self, slow_until: asyncio.Event | None) -> AsyncIterator[bytes]:
        left_s = self._delay_s
        for piece in self._pieces():
            yield piece
            if slow_until is not None and left_s > 0:
                await asyncio.sleep(_SLOW_PAUSE_S)
                if slow_until.is_set():
                    left_s -= _SLOW_PAUSE_S


class _HashingClient(ZoneClient):
    async def request(self, method: str, path: str, pause_s: float = 0.0, **options: Any) -> ApiResponse:
        """Send a request, and return the response with the SHA-512 of its body in place of the body.

        The body is read `pause_s` after the headers.
        """
        assert self._http is not None
        async with self._http.request(method, self.url + path, **options) as response:
            await asyncio.sleep(pause_s)
            digest = hashlib.sha512()
            async for chunk in response.content.iter_any():
                digest.update(chunk)
            return ApiResponse(response.status, response.headers, digest.digest())


async def download(site: RunContext, gateway: str, process: str, images: list[str]) -> None:
    """Download a random image of `images`, and record its hash. Half of the clients pause before they read the body."""
    chance = site.chance(process)
    uuid = chance.choice(images)
    pause_s = chance.choice((0.0, _SLOW_READER_PAUSE_S))
    async with _HashingClient(site.cluster, gateway, site.history, process, timeout_s=REQUEST_MAX_S) as zone:
        await zone.record_request(
            "download",
            {"uuid": uuid},
            "GET",
            f"/v2/images/{uuid}/file",
            lambda response: {"sha512": response.body.hex()},
            good=(200,),
            pause_s=pause_s,
        )
