"""Stages and imports image data, and waits for the result."""

import asyncio
import os
from typing import Any

from tests.harness.gateway import FORMATS, OCTETS, WAIT_S, Zone, until
from zonegw.config.limits import MIB

BLOB = os.urandom(2 * MIB + 11)
DIRECT = {"method": {"name": "glance-direct"}}


def method(name: str, **more: Any) -> dict[str, Any]:
    """Return the body of an import request with this method."""
    return {"method": {"name": name, **more}}


async def stage(zone: Zone, image: dict[str, Any], data: Any, **options: Any) -> int:
    """Upload data to the image's staging area, and return the status code."""
    return await zone.status("PUT", f"{image['self']}/stage", data=data, headers=OCTETS, **options)


async def staged(zone: Zone, data: Any) -> dict[str, Any]:
    """Create an image, stage its data, and return the image."""
    image = await zone.create(name="n", **FORMATS)
    assert await stage(zone, image, data) == 204
    return image


async def start(zone: Zone, image: dict[str, Any], body: Any, **options: Any) -> int:
    """Request an import, and return the status code."""
    return await zone.status("POST", f"{image['self']}/import", json=body, **options)


def job_is_over(zone: Zone, image: dict[str, Any]) -> bool:
    job = zone.gateway.activity.jobs.latest_committed(image["id"])
    return job is not None and job.done


async def imported(zone: Zone, image: dict[str, Any], body: Any, **options: Any) -> dict[str, Any]:
    """Request an import, wait until it has succeeded or failed, and return the image."""
    assert await start(zone, image, body, **options) == 202
    await until(lambda: job_is_over(zone, image), "the import to end")
    shown: dict[str, Any] = await zone.get(image["self"], user=options.get("user", "alice"))
    return shown


async def last_message(zone: Zone, image: dict[str, Any]) -> str:
    """Assert that the image's first listed task has failed, and return its message."""
    task = (await zone.get(f"{image['self']}/tasks"))["tasks"][0]
    assert task["status"] == "failure"
    return str(task["message"])


async def status_becomes(zone: Zone, image: dict[str, Any], status: str) -> None:
    """Wait until the image has this status."""
    async with asyncio.timeout(60):
        while (await zone.get(image["self"]))["status"] != status:  # noqa: ASYNC110 - clients poll
            await asyncio.sleep(0.01)


async def wait_until_active(zone: Zone, image: dict[str, Any]) -> None:
    """Wait until the zone shows the image, and its status is `active`."""
    async with asyncio.timeout(60):
        while await zone.status("GET", image["self"]) != 200:  # noqa: ASYNC110 - clients poll
            await asyncio.sleep(0.01)
    await status_becomes(zone, image, "active")


def start_import(zone, image, name, user="alice", stores=None, **more):
    body = {"method": {"name": name, **more}} | ({"stores": stores} if stores else {})
    return zone.status("POST", f"{image['self']}/import", json=body, user=user)


async def finished_task(zone, image):
    async with asyncio.timeout(WAIT_S):
        while True:
            (task,) = (await zone.get(f"{image['self']}/tasks"))["tasks"]
            if task["status"] in ("success", "failure"):
                return task
            await asyncio.sleep(0.05)
