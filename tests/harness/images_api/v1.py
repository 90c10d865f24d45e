"""Requests to version 1 of the Images API."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from tests.harness.gateway import OCTETS, Zone, running, seed_block
from zonegw.config.limits import MIB

BLOB = os.urandom(2 * MIB + 17)
RAW = {"x-image-meta-disk_format": "raw", "x-image-meta-container_format": "bare"}


@pytest.fixture
async def zone(tmp_path: Path) -> AsyncIterator[Zone]:
    seed_block(tmp_path, 41, 1000)
    async with running(tmp_path) as started:
        yield started


def meta(**attributes: Any) -> dict[str, str]:
    """Return the `x-image-meta-*` headers for these attributes. An upper-case name is a property."""
    return {
        f"x-image-meta-{'property-' if name.isupper() else ''}{name.lower()}": str(value)
        for name, value in attributes.items()
    }


async def create(zone: Zone, data: bytes | None = None, *, user: str = "alice", **attributes: Any) -> dict[str, Any]:
    headers = meta(**attributes) | (OCTETS | RAW if data is not None else {})
    async with zone.ask("POST", "/v1/images", user=user, headers=headers, data=data) as response:
        assert response.status == 201, await response.text()
        image: dict[str, Any] = (await response.json())["image"]
        assert response.headers["Location"] == f"/v1/images/{image['id']}"
        assert response.headers.get("ETag") == image["checksum"]
        return image


async def head(zone: Zone, number: int, *, user: str = "alice") -> dict[str, str]:
    """Send HEAD for an image, and return its metadata headers without their prefix."""
    async with zone.ask("HEAD", f"/v1/images/{number}", user=user) as response:
        assert response.status == 200
        prefix = "x-image-meta-"
        headers = {name.lower(): value for name, value in response.headers.items()}
        return {name.removeprefix(prefix): value for name, value in headers.items() if name.startswith(prefix)}


async def put(zone: Zone, number: int, *, user: str = "alice", **options: Any) -> int:
    """Send PUT for an image, and return the status code."""
    return await zone.status("PUT", f"/v1/images/{number}", user=user, **options)


async def names(zone: Zone, query: str = "", *, user: str = "alice") -> list[str]:
    return [image["name"] for image in (await zone.get(f"/v1/images{query}", user=user))["images"]]
