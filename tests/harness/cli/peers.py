"""The peers and images of a registry that runs as processes, before and after a change of its membership."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from raftreg import config
from tests.harness.cli.processes import peer_arguments, raftreg
from tests.harness.serving_peers import client

UUIDS = [f"{number}0000000-0000-4000-8000-000000000000" for number in range(1, 5)]


def arguments_of(directory: Path, names: str) -> list[str]:
    """--peer arguments with the addresses of existing peers, and unused ones for new peers."""
    found: list[str] = []
    for name in names:
        if (directory / name).exists():
            own = config.load(directory / name)
            found += ["--peer", f"{name}={own.raft_listen},{own.api_listen}"]
        else:
            found += peer_arguments(name)
    return found


def listed(*arguments: object, status: int = 0) -> dict[str, dict[str, Any]]:
    rows = json.loads(raftreg("peer", "list", *arguments, "--json", status=status))["peers"]
    return {row["name"]: row for row in rows}


async def create(directory: Path, uuid: str) -> int:
    async with client(directory) as registry:
        image = await registry.create_image(uuid=uuid, attributes={"name": uuid})
        return int(image["number"])


async def numbers(directory: Path) -> list[int]:
    async with client(directory) as registry:
        return sorted(image["number"] for image in (await registry.list_images(limit=100))["images"])
