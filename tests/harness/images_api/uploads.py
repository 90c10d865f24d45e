"""Requests that upload image data: in chunks, with a stated size, or to a named store."""

from __future__ import annotations

import random
from typing import Any

from tests.harness.gateway import OCTETS, Zone

DATA = random.Random(1).randbytes(700 * 512)
SIZE = "X-OpenStack-Image-Size"
TO_AMS = OCTETS | {"X-Image-Meta-Store": "ams"}


async def stream(data):
    for start in range(0, len(data), 50_000):
        yield data[start : start + 50_000]


async def send(zone, image, data, *, chunked=True, verb="file", headers=None):
    """Status and text. Nova sends chunks; `requests` sends the length of what is left of a file."""
    options = {"data": stream(data) if chunked else data, "headers": OCTETS | (headers or {})}
    async with zone.ask("PUT", f"{image['self']}/{verb}", **options) as answer:
        return answer.status, await answer.text()


async def put(zone: Zone, image: dict[str, Any], data: Any, **headers: str) -> tuple[int, str, Any]:
    async with zone.ask("PUT", f"{image['self']}/file", data=data, headers=OCTETS | headers) as answer:
        return answer.status, await answer.text(), answer.headers


async def put_in_store(zone: Zone, image: dict[str, Any], data: bytes, store: str) -> int:
    headers = OCTETS | {"X-Image-Meta-Store": store}
    return await zone.status("PUT", f"{image['self']}/file", data=data, headers=headers)
