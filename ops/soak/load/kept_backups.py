"""The seven kept backups of each server of a cloud, and the cheapest way to get millions of them into a registry.

The state machine applies them to the store of a stopped peer, with all its checks and with the leader's compaction.
Only HTTP, the Raft loop and the sync of each entry are left out.
"""

from __future__ import annotations

import contextlib
import hashlib
import time
from collections import deque
from collections.abc import Generator
from dataclasses import dataclass
from typing import Any

from chaos.cluster.wiring import PROJECT
from ops.soak.images import ZONES
from raftreg.config import PeerConfig
from raftreg.raft.engine import regular_entry
from raftreg.state import machine
from raftreg.state.encoding import tables
from raftreg.storage.store import Store

KEPT = 7
SERVERS_OF_PROJECT = 25
_DAY_US = 86_400_000_000
# A commit's changed pages must stay below the 131,072 that LMDB keeps in memory.
_ENTRY_IMAGES = 500
_COMMIT_ENTRIES = 20


def _digest(kind: str, number: int) -> str:
    return hashlib.sha512(f"{kind} {number}".encode()).hexdigest()


def _uuid(digits: str) -> str:
    return f"{digits[:8]}-{digits[8:12]}-4{digits[12:15]}-8{digits[15:18]}-{digits[18:30]}"


@dataclass(frozen=True)
class Cloud:
    """Generates the backups of a cloud, each from its `index` below `images`. IDs and keys look random."""

    images: int

    @property
    def servers(self) -> int:
        return max(1, self.images // KEPT)

    def uuid(self, index: int) -> str:
        return _uuid(_digest("image", index))

    def owner(self, index: int) -> str:
        project = index % self.servers % max(1, self.servers // SERVERS_OF_PROJECT)
        return _digest("project", project)[:32] if project else PROJECT

    def create(self, index: int, now_us: int) -> dict[str, Any]:
        """Return the command for an active image with its data in one zone."""
        day, server = divmod(index, self.servers)
        of_image = _digest("image", index)
        of_server = _digest("server", server)
        sha512 = _digest("data", index)
        owner = self.owner(index)
        zone = ZONES[server % len(ZONES)]
        md5 = of_image[32:64]
        size = int(of_image[64:72], 16)
        return {
            "op": "create_image", "uuid": _uuid(of_image), "home_zone": zone,
            "actor": {"user": owner[::-1], "project": owner, "zone": zone, "request_id": f"req-{_uuid(of_image[72:])}"},
            "created_at": now_us - KEPT * _DAY_US * (self.images - index) // self.images,
            "attributes": {
                "name": f"server-{server}-daily-{day}", "status": "active", "visibility": "private", "owner": owner,
                "disk_format": "qcow2", "container_format": "bare", "min_disk": 20, "size": size, "checksum": md5,
                "os_hash_algo": "sha512", "os_hash_value": sha512,
            },
            "properties": {
                "image_type": "backup", "backup_type": "daily", "os_type": "linux", "user_id": owner[::-1],
                "instance_uuid": _uuid(of_server), "base_image_ref": _uuid(of_server[32:]),
            },
            "locations": [
                {"zone": zone, "store": "default", "key": of_image[96:], "size": size, "md5": md5, "sha512": sha512}
            ],
        }  # fmt: skip


def load(cloud: Cloud, peer: PeerConfig) -> Generator[tuple[int, int]]:
    """Add the missing images to the store of the only voter, which must know the zones.

    Yields the number of images and the used bytes at each commit.
    """
    with contextlib.closing(Store(peer.data_dir, map_size_bytes=peer.limits.map_size_bytes, sync=False)) as store:
        for command, index, _ in list(store.log_after(machine.applied_index(store.view()))):
            machine.apply(store.view(), index, command[1:] if command.startswith(regular_entry(b"")) else None)
        floor = max(1, cloud.images - peer.limits.changes_keep_rows)  # only the changes that stay reach the disk
        last: deque[tuple[int, bytes]] = deque(maxlen=2)  # Raft needs two entries, as after a snapshot
        while (head := tables.read_head(store.view())).images < cloud.images:
            for first in range(head.images, cloud.images, _ENTRY_IMAGES)[:_COMMIT_ENTRIES]:
                now_us = time.time_ns() // 1000
                places = range(first, min(first + _ENTRY_IMAGES, cloud.images))
                last.append(_apply(store, now_us, [cloud.create(place, now_us) for place in places]))
                last.append(_apply(store, now_us, [{"op": "compact_changes", "actor": {}, "floor": floor}]))
            log = store.load_log()
            store.delete_log(log[0].log_index, log[-1].log_index)
            for index, payload in last:
                store.put_log(index, log[-1].term, regular_entry(payload))
            store.put_commit_index(last[-1][0])
            store.commit()
            yield tables.read_head(store.view()).images, store.used_bytes()
        store.env.sync(True)


def _apply(store: Store, now_us: int, commands: list[dict[str, Any]]) -> tuple[int, bytes]:
    index = machine.applied_index(store.view()) + 1
    payload = tables.pack([machine.ENTRY_VERSION, now_us, commands])
    for result in machine.apply(store.view(), index, payload):
        if "error" in result:
            raise RuntimeError(f"a command was refused: {result}")
    return index, payload
