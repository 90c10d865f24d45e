"""Stopped peers whose state on the disk holds many images."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import msgpack

from raftreg import config
from raftreg.config import PeerConfig
from raftreg.offline import init as cluster_init
from raftreg.raft.engine import regular_entry
from raftreg.state import machine
from raftreg.storage.store import Store
from tests.harness.state_life import uuid_of

IMAGES = 2100
BATCH = 250


def image(number: int) -> dict[str, Any]:
    """Return the command that creates an example image."""
    attributes = {"name": f"backup of server {number}", "owner": uuid_of(f"owner {number % 50}"), "min_disk": 20}
    properties = {"base_image_ref": uuid_of(f"base {number}"), "instance_uuid": uuid_of(f"instance {number}")}
    return {"op": "create_image", "uuid": uuid_of(f"{number}"), "attributes": attributes, "properties": properties}


def entry_of(*commands: dict[str, Any]) -> bytes:
    """Return the payload of a log entry with these commands."""
    packed: bytes = msgpack.packb([1, 1_700_000_000_000_000, list(commands)])
    return packed


def fill(settings: PeerConfig, images: int = IMAGES) -> None:
    """Write a stopped peer's state as if it had applied this many images. Its log has one more, unapplied entry."""
    store = Store(settings.data_dir, map_size_bytes=1 << 30)
    store.put_log(1, 0, b"\1")
    index = 1
    for first in range(0, images, BATCH):
        index += 1
        entry = entry_of(*(image(number) for number in range(first, min(first + BATCH, images))))
        assert all("ok" in result for result in machine.apply(store.view(), index, entry))
        store.put_log(index, 3, regular_entry(entry))
    store.put_hard_state(3, settings.name)
    store.put_log(index + 1, 3, regular_entry(entry_of({"op": "register_zone", "zone": "ams"})))
    store.put_commit_index(index)
    store.commit()
    store.close()


def create_stopped_peer(directory: Path, images: int = IMAGES) -> PeerConfig:
    """Initialise a cluster of one peer that holds this many images, and return the peer's configuration."""
    peer = cluster_init.PlannedPeer("a", "127.0.0.1:9", "127.0.0.1:10")
    cluster_init.initialise(directory, cluster_init.Plan([peer]), offline=True)
    settings = config.load(directory / "a")
    fill(settings, images)
    return settings
