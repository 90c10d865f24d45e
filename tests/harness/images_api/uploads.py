"""Requests that upload image data: in chunks, with a stated size, or to a named store."""

from __future__ import annotations

import random
from typing import Any

from tests.harness.gateway import OCTETS, Zone

DATA = random.Random(1).randbytes(700 * 512)
# A raw disk with a partition table, by which a gateway recognizes the beginning of the file.
DISK = DATA[:446] + bytes.fromhex("8000020083feffff0100000000020000").ljust(64, b"\0") + b"\x55\xaa" + DATA[512:]
SIZE = "X-OpenStack-Image-Size"
TO_AMS = OCTETS | {"X-Image-Meta-Store": "ams"}


async def stream(data):
    for start in range(0, len(data), 50_000):
        yield data[start : start + 50_000]


async def send(zone, image, data, *, chunked=True, verb="file", headers=None):
    """Upload data, and return the status code and the response's text.

    With `chunked`, the request has no length, like Nova's. Otherwise it has a Content-Length, as `requests` sends for a
    file.
    """
    options = {"data": stream(data) if chunked else data, "headers": OCTETS | (headers or {})}
    async with zone.ask("PUT", f"{image['self']}/{verb}", **options) as response:
        return response.status, await response.text()


async def put(zone: Zone, image: dict[str, Any], data: Any, **headers: str) -> tuple[int, str, Any]:
    """Upload data with these headers, and return the status code, text and headers of the response."""
    async with zone.ask("PUT", f"{image['self']}/file", data=data, headers=OCTETS | headers) as response:
        return response.status, await response.text(), response.headers


async def put_in_store(zone: Zone, image: dict[str, Any], data: bytes, store: str) -> int:
    """Upload data to the named Glance store, and return the status code."""
    headers = OCTETS | {"X-Image-Meta-Store": store}
    return await zone.status("PUT", f"{image['self']}/file", data=data, headers=headers)
