"""Zones that cache and prefetch the data of other zones."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

from tests.harness.gateway import Zone, running, until
from tests.harness.registry import Registry

PUBLIC: dict[str, Any] = {"user": "root", "visibility": "public"}
POLICY = '[cache.prefetch]\nvisibility = ["public"]\nmax_image_bytes = 1000\n'
SOON: dict[str, Any] = {"prefetch_retry_min_s": 0.05, "prefetch_scan_s": 0.2, "retry_delay_min_s": 0.01}


async def cached(zone: Zone, image: dict[str, Any]) -> None:
    """Wait until the zone's data cache has the image's data."""

    def here() -> bool:
        known = zone.gateway.machine.blobs.cached.get(image["id"])
        return known is not None and known.key is not None

    await until(here, f"the bytes of {image['name']} to be kept")


def is_cached(zone: Zone, image: dict[str, Any]) -> bool:
    known = zone.gateway.machine.blobs.cached.get(image["id"])
    return known is not None and known.key is not None


@contextlib.asynccontextmanager
async def ams_of(tmp_path: Path, cluster: Registry, gateway: str = "ams-1", **options: Any) -> AsyncIterator[Zone]:
    """Run a gateway of the zone ams, and yield it once it is online."""
    async with running(tmp_path / gateway, registry=cluster, zone="ams", gateway=gateway, **options) as zone:
        await zone.drained()
        yield zone


@contextlib.asynccontextmanager
async def fra_of(tmp_path: Path, cluster: Registry, policy: str = POLICY, **limits: Any) -> AsyncIterator[Zone]:
    """Run the gateway of fra with this prefetch policy and short delays, and yield it once it is online."""
    async with running(tmp_path / "fra", registry=cluster, more=policy, **SOON, **limits) as zone:
        await zone.drained()
        yield zone
