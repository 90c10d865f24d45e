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
    """Return `--peer` arguments with the addresses of existing peers, and unused addresses for new peers."""
    arguments: list[str] = []
    for name in names:
        if (directory / name).exists():
            settings = config.load(directory / name)
            arguments += ["--peer", f"{name}={settings.raft_listen},{settings.api_listen}"]
        else:
            arguments += peer_arguments(name)
    return arguments


def listed(*arguments: object, status: int = 0) -> dict[str, dict[str, Any]]:
    """Run `raftreg peer list`, and return its rows by peer name."""
    rows = json.loads(raftreg("peer", "list", *arguments, "--json", status=status))["peers"]
    return {row["name"]: row for row in rows}


async def create(directory: Path, uuid: str) -> int:
    """Create an image with this UUID, and return its number."""
    async with client(directory) as registry:
        image = await registry.create_image(uuid=uuid, attributes={"name": uuid})
        return int(image["number"])


async def numbers(directory: Path) -> list[int]:
    """Return the numbers of up to 100 images in the registry, sorted."""
    async with client(directory) as registry:
        return sorted(image["number"] for image in (await registry.list_images(limit=100))["images"])
