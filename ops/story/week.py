"""A week of daily backups of one server."""

from __future__ import annotations

import hashlib
import io
import random
import uuid
from collections.abc import Iterator

from chaos.workloads.images_api import OCTETS, ImagesApi

STORE = "backups"
STORES = (
    {"name": "default", "type": "filesystem", "directory": "data/data"},
    {"name": STORE, "type": "filesystem", "directory": "data/backups", "deduplicate": True},
)
DAYS = 7
DISK_BYTES = 8 << 20
# What the server writes in a day.
WRITES = 4
WRITE_BYTES = 8 << 10


def disks(seed: int) -> Iterator[bytes]:
    """Yield the server's disk on each day. It can't be compressed, so all savings are due to deduplication."""
    chance = random.Random(seed)
    disk = bytearray(chance.randbytes(DISK_BYTES))
    for _ in range(DAYS):
        yield bytes(disk)
        for _ in range(WRITES):
            start = chance.randrange(DISK_BYTES - WRITE_BYTES)
            disk[start : start + WRITE_BYTES] = chance.randbytes(WRITE_BYTES)


async def back_up(api: ImagesApi, zone: str, seed: int) -> dict[str, str]:
    """Upload the week with Nova's properties. Return the sha512 of each backup by UUID, in the order of days."""
    fields = {"disk_format": "raw", "container_format": "bare", "image_type": "backup"}
    headers = {**OCTETS, "X-Image-Meta-Store": f"{zone}.{STORE}"}
    server = str(uuid.uuid4())
    made = {}
    for day, disk in enumerate(disks(seed), 1):
        named = fields | {"name": f"db-1 backup, day {day}", "instance_uuid": server}
        image = (await api.expect(201, "POST", "/v2/images", json=named)).document()
        await api.expect(204, "PUT", image["file"], data=io.BytesIO(disk), headers=headers)
        made[image["id"]] = hashlib.sha512(disk).hexdigest()
    return made
