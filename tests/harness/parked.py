"""The parked writes of a zone (its dead-letter queue), and what an operator does with them."""

import argparse
import asyncio
from pathlib import Path
from typing import Any
from unittest.mock import patch
from uuid import uuid4

from tests.harness.gateway import FORMATS, Zone, running, until
from tests.harness.registry import Registry
from zonegw.cli.connection import call_gateway
from zonegw.database import schema
from zonegw.errors import RegistryAway


async def operator(zone: Zone, method: str, path: str, **body: Any) -> Any:
    """Send a request to the gateway's operator socket, and return the result."""
    settings = zone.gateway.config.data_dir.parent / "zonegw.toml"
    return await asyncio.to_thread(call_gateway, argparse.Namespace(config=settings), method, path, **body)


async def retry(zone: Zone, position: int, **body: Any) -> Any:
    """Retry the parked write at this position, wait until no write is pending, and return the retry's result."""
    result = await operator(zone, "POST", f"/parked/{position}/retry", **body)
    await zone.drained_but_parked()
    return result


def parked_positions(zone: Zone) -> list[tuple[int, int | None]]:
    """Return the position of each parked write, with that of the parked write that it depends on, or None."""
    return [(row["write"]["position"], row["behind"]) for row in zone.parked()]


async def create_with_taken_uuid(cluster: Registry, directory: Path, **settings: Any) -> dict[str, Any]:
    """Create an image with data, a member and a tag offline, and give its UUID to another image in the registry.

    Return the offline image. The gateway is stopped, and has not sent these writes yet.
    """
    async with running(directory, registry=cluster, **settings) as zone:
        await zone.drained()
    async with running(directory, **settings) as zone:
        image = await zone.create(
            id=str(uuid4()), name="second", disk_format="raw", container_format="bare", visibility="shared"
        )
        await zone.upload(image, b"second's")
        assert await zone.status("POST", f"{image['self']}/members", json={"member": "other"}) == 200
        assert await zone.status("PUT", f"{image['self']}/tags/nightly") == 204
    async with cluster.client() as client:
        await client.create_image(uuid=image["id"], attributes={"name": "first", "visibility": "public"})
    return image


async def parking_done(zone: Zone) -> None:
    """Wait for the end of the job that parks a lost session's writes. It outlasts them, and retries wait for it."""
    await until(lambda: zone.gateway.store.read().get(schema.PARKING_JOBS) is None, "the end of the parking")


async def lost_chain(zone: Zone, renames: int, **attributes: Any) -> dict[str, Any]:
    """Create, rename and upload an image offline, then park these writes by losing the session. Return the image."""
    image = await zone.create(name="n", **FORMATS, **attributes)
    for n in range(renames):
        assert await zone.rename(image, f"n{n}") == 200
    await zone.upload(image, b"data")
    zone.gateway.sync.sessions.replace_lost("test")
    await until(lambda: len(zone.visibly_parked()) == renames + 2, "all to be parked")
    await parking_done(zone)
    return image


async def parked_create(zone: Zone, name: str) -> dict[str, Any]:
    """Create an image, and park that write unsent by losing the session. Return the image. The zone may be online."""
    await zone.drained_but_parked()
    before = len(zone.parked())
    with patch.object(zone.gateway.uplink, "session_operations", side_effect=RegistryAway("the test holds it back")):
        image = await zone.create(name=name)
        zone.gateway.sync.sessions.replace_lost("test")
        await until(lambda: len(zone.visibly_parked()) > before, "the create to be parked")
    await parking_done(zone)
    await zone.drained_but_parked()
    return image


async def retry_lost(zone: Zone) -> dict[str, str]:
    """Retry all writes of lost sessions.

    Return, by image UUID, the error code of the first write that is parked then.
    """
    await operator(zone, "POST", "/parked/retry")
    await until(lambda: zone.gateway.sync.retries.current_job() is None, "the retry to end")
    await zone.drained_but_parked()
    return {row["write"]["uuid"]: row["reason"]["code"] for row in reversed(zone.parked())}
