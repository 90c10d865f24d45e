"""Stages and imports image data, and waits for the result."""

import asyncio
import os
from typing import Any

from tests.harness.gateway import FORMATS, OCTETS, Zone, until
from zonegw.config.limits import MIB

BLOB = os.urandom(2 * MIB + 11)
DIRECT = {"method": {"name": "glance-direct"}}


def method(name: str, **more: Any) -> dict[str, Any]:
    return {"method": {"name": name, **more}}


async def stage(zone: Zone, image: dict[str, Any], data: Any, **options: Any) -> int:
    return await zone.status("PUT", f"{image['self']}/stage", data=data, headers=OCTETS, **options)


async def staged(zone: Zone, data: Any) -> dict[str, Any]:
    """A new image with staged data."""
    image = await zone.create(name="n", **FORMATS)
    assert await stage(zone, image, data) == 204
    return image


async def start(zone: Zone, image: dict[str, Any], body: Any, **options: Any) -> int:
    return await zone.status("POST", f"{image['self']}/import", json=body, **options)


def job_is_over(zone: Zone, image: dict[str, Any]) -> bool:
    job = zone.gateway.activity.jobs.latest_committed(image["id"])
    return job is not None and job.done


async def imported(zone: Zone, image: dict[str, Any], body: Any, **options: Any) -> dict[str, Any]:
    """Import and wait for the end. Returns the image."""
    assert await start(zone, image, body, **options) == 202
    await until(lambda: job_is_over(zone, image), "the import to end")
    shown: dict[str, Any] = await zone.get(image["self"], user=options.get("user", "alice"))
    return shown


async def last_message(zone: Zone, image: dict[str, Any]) -> str:
    task = (await zone.get(f"{image['self']}/tasks"))["tasks"][0]
    assert task["status"] == "failure"
    return str(task["message"])


async def status_becomes(zone: Zone, image: dict[str, Any], status: str) -> None:
    async with asyncio.timeout(60):
        while (await zone.get(image["self"]))["status"] != status:  # noqa: ASYNC110 - clients poll
            await asyncio.sleep(0.01)


async def wait_until_active(zone: Zone, image: dict[str, Any]) -> None:
    async with asyncio.timeout(60):
        while await zone.status("GET", image["self"]) != 200:  # noqa: ASYNC110 - clients poll
            await asyncio.sleep(0.01)
    await status_becomes(zone, image, "active")
