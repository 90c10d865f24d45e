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

KEPT, SERVERS_OF_PROJECT = 7, 25
_DAY_US = 86_400_000_000
# A commit's changed pages must stay below the 131,072 that LMDB keeps in memory.
_ENTRY_IMAGES, _COMMIT_ENTRIES = 500, 20


def _digest(kind: str, number: int) -> str:
    return hashlib.sha512(f"{kind} {number}".encode()).hexdigest()


def _uuid(digits: str) -> str:
    return f"{digits[:8]}-{digits[8:12]}-4{digits[12:15]}-8{digits[15:18]}-{digits[18:30]}"


@dataclass(frozen=True)
class Cloud:
    """All of a backup follows from its place, which is below `images`. IDs and keys are as scattered as random ones."""

    images: int

    @property
    def servers(self) -> int:
        return max(1, self.images // KEPT)

    def uuid(self, place: int) -> str:
        return _uuid(_digest("image", place))

    def owner(self, place: int) -> str:
        project = place % self.servers % max(1, self.servers // SERVERS_OF_PROJECT)
        return _digest("project", project)[:32] if project else PROJECT

    def create(self, place: int, now_us: int) -> dict[str, Any]:
        """The command for an active image with its data in one zone."""
        day, server = divmod(place, self.servers)
        own, of_server, sha512 = _digest("image", place), _digest("server", server), _digest("data", place)
        owner, zone, md5, size = self.owner(place), ZONES[server % len(ZONES)], own[32:64], int(own[64:72], 16)
        return {
            "op": "create_image", "uuid": _uuid(own), "home_zone": zone,
            "actor": {"user": owner[::-1], "project": owner, "zone": zone, "request_id": f"req-{_uuid(own[72:])}"},
            "created_at": now_us - KEPT * _DAY_US * (self.images - place) // self.images,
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
                {"zone": zone, "store": "default", "key": own[96:], "size": size, "md5": md5, "sha512": sha512}
            ],
        }  # fmt: skip


def load(cloud: Cloud, peer: PeerConfig) -> Generator[tuple[int, int]]:
    """Add the images that the only voter lacks; it must know the zones. Yields images and used bytes at each commit."""
    with contextlib.closing(Store(peer.data_dir, map_size_bytes=peer.limits.map_size_bytes, sync=False)) as store:
        for command, index, _ in list(store.log_after(machine.applied_index(store.view()))):
            machine.apply(store.view(), index, command[1:] if command.startswith(regular_entry(b"")) else None)
        floor = max(1, cloud.images - peer.limits.changes_keep_rows)  # only the changes that stay reach the disk
        last: deque[tuple[int, bytes]] = deque(maxlen=2)  # Raft needs two entries, as after a snapshot
        while (head := tables.read_head(store.view())).images < cloud.images:
            for first in range(head.images, cloud.images, _ENTRY_IMAGES)[:_COMMIT_ENTRIES]:
                now_us, places = time.time_ns() // 1000, range(first, min(first + _ENTRY_IMAGES, cloud.images))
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
    index, payload = machine.applied_index(store.view()) + 1, tables.pack([machine.ENTRY_VERSION, now_us, commands])
    for result in machine.apply(store.view(), index, payload):
        if "error" in result:
            raise RuntimeError(f"a command was refused: {result}")
    return index, payload
