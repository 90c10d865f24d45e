"""Bytes of the replicated state for a live image, by table, and the CPU time of its writes at one peer.

Gateways create and upload the daily backups of their servers, as Nova makes them. The changefeed, whose length is a
setting, is compacted into histories. A table's bytes are those of the LMDB pages that deleting it frees.
"""

from __future__ import annotations

import argparse
import random
import tempfile
import time
import uuid
from collections import Counter
from dataclasses import dataclass
from typing import Any

import lmdb

from raftreg.state import machine
from raftreg.state.encoding import tables
from raftreg.state.encoding.tables import View, hash16, pack

TARGET_BYTES = 1.3 * 1024
DAYS = 7
ZONES = 5
SERVERS_PER_PROJECT = 20
UPLOADS = 50
_TABLES = {
    "images": (b"I", b"J"), "separate histories": (b"H", b"I"), "UUIDs": (b"U", b"V"),
    "indexes": (b"a", b"z"), "servers": (b"Y", b"Z"),
    "all others": (b"\x00", b"\xff"),
}  # fmt: skip
_INHERITED = {
    "os_type": "linux", "os_distro": "ubuntu", "hw_cdrom_bus": "sata", "hw_disk_bus": "virtio", "hw_input_bus": "usb",
    "hw_machine_type": "q35", "hw_pointer_model": "usbtablet", "hw_video_model": "virtio", "hw_vif_model": "virtio",
}  # fmt: skip
Command = dict[str, Any]


@dataclass(frozen=True)
class Figures:
    """The costs of one image: bytes by table, and CPU microseconds of `apply` by kind of write."""

    table_bytes: dict[str, float]
    apply_us: dict[str, float]

    @property
    def total_bytes(self) -> float:
        return sum(self.table_bytes.values())

    @property
    def image_bytes(self) -> float:
        """The bytes of an image without its share of the server's rows, which `ops.bench.servers` measures."""
        return self.total_bytes - self.table_bytes["servers"]


def _digits(name: str) -> str:
    return hash16(name.encode()).hex()


def _uuid(name: str) -> str:
    return str(uuid.UUID(_digits(name)))


def backup(server: int, day: int, zone: str, number: int) -> tuple[Command, Command]:
    """Return the create and the upload of a backup with 20 properties, as a gateway sends them."""
    tenant = server // SERVERS_PER_PROJECT
    name = f"server-{server:06}-daily-202701{day + 1:02}"
    project = _digits(f"project {tenant}")
    user = _digits(f"user {tenant}")
    image = _uuid(name)
    actor = {"user": user, "project": project, "zone": zone, "roles": ["member", "reader"], "admin": False}
    properties = {
        **_INHERITED, "image_type": "backup", "backup_type": "daily", "instance_uuid": _uuid(f"server {server}"),
        "base_image_ref": _uuid(f"base {server % 30}"), "boot_roles": "member,reader", "user_id": user,
        "owner_user_name": f"user-{tenant}", "owner_project_name": f"project-{tenant}", "owner_id": project,
        "image_location": "snapshot", "image_state": "available",
    }  # fmt: skip
    formats = {"disk_format": "qcow2", "container_format": "bare"}
    create = {
        "op": "create_image", "actor": actor | {"request_id": f"req-{_uuid('create' + name)}"}, "uuid": image,
        "attributes": {"name": name, "owner": project, "visibility": "private", "min_disk": 20, **formats},
        "properties": properties, "tags": [], "home_zone": zone, "number": number,
    }  # fmt: skip
    md5 = _digits("md5" + name)
    sha512 = "".join(_digits(part + name) for part in "abcd")
    size = (1 << 30) + int(md5[:8], 16)
    location = {"zone": zone, "store": "default", "key": _digits("key" + name), "size": size, "md5": md5}
    upload = {
        "op": "update_image", "actor": actor | {"request_id": f"req-{_uuid('upload' + name)}"},
        "image": {"number": number, "uuid": image}, "unset": [], "remove_locations": [],
        "set": {
            **formats, "status": "active", "size": size, "virtual_size": 20 << 30, "checksum": md5,
            "os_hash_algo": "sha512", "os_hash_value": sha512,
        },
        "add_locations": [location | {"sha512": sha512, "status": "active"}],
    }  # fmt: skip
    return create, upload


class Registry:
    """The state machine on an LMDB environment, without a peer. Each entry is one transaction."""

    def __init__(self, env: lmdb.Environment) -> None:
        self.env = env
        self.database = env.open_db()
        self._index = 0
        self.spent_ns: Counter[str] = Counter()

    def apply(self, kind: str, *commands: Command) -> Any:
        """Apply the commands as one entry, add its CPU time to `kind`, and return the value of the last result."""
        self._index += 1
        entry = pack([machine.ENTRY_VERSION, 1_800_000_000_000_000 + self._index * 1_000_000, commands])
        with self.env.begin(write=True) as txn:
            began = time.process_time_ns()
            results: list[Any] = machine.apply(View(txn, self.database, env=self.env), self._index, entry)
            self.spent_ns[kind] += time.process_time_ns() - began
        for result in results:
            if "error" in result or "error" in result["ok"].get("result", ()):
                raise RuntimeError(f"a command was refused: {result}")
        return results[-1]["ok"]

    def apply_until_done(self, kind: str, command: Command) -> None:
        """Apply a command until it reports that no work is left."""
        while self.apply(kind, command)["more"]:
            pass

    def bytes_by_table(self) -> dict[str, int]:
        found = {}
        with self.env.begin(write=True) as txn:
            for name, (start, end) in _TABLES.items():
                before = txn.stat(self.database)
                View(txn, self.database).delete_range(start, end)
                after = txn.stat(self.database)
                found[name] = before["psize"] * sum(
                    sign * (stat["branch_pages"] + stat["leaf_pages"] + stat["overflow_pages"])
                    for sign, stat in ((1, before), (-1, after))
                )
            txn.abort()
        return found


class _Gateway:
    def __init__(self, registry: Registry, zone: str) -> None:
        self.zone = zone
        self._own = {"gateway": f"{zone}-1", "session": _uuid(zone)}
        self._sequence = 0
        self._hash = bytes(16)
        account = {"highest_sequence": 0, "acked_sequence": 0, "acked_hash": self._hash}
        opened = registry.apply("", {"op": "open_session", "zone": zone, **self._own, **account})
        self.grant = {"op": "grant_block", **self._own, "token": opened["token"]}

    def wrap(self, inner: Command) -> Command:
        """Wrap a command as the next operation of the gateway's session."""
        previous = self._hash
        payload = pack(inner)
        self._sequence = self._sequence + 1
        self._hash = hash16(previous + payload)
        chain = {"sequence": self._sequence, "previous_hash": previous, "payload": payload}
        return {"op": "session_operation", **self._own, **chain}


def _load(registry: Registry, servers: int, uploads: int) -> None:
    registry.apply("", {"op": "allocate_ids", "count": 65_536})  # lower numbers would take fewer bytes
    gateways = [_Gateway(registry, f"zone{number}") for number in range(ZONES)]
    order = random.Random(1).sample(range(servers), servers)
    per_zone = servers // ZONES
    for day in range(DAYS):
        firsts = [registry.apply("", gateway.grant | {"size": per_zone})["first"] for gateway in gateways]
        for start in range(0, per_zone, uploads):
            for zone, gateway in enumerate(gateways):
                turn = range(start, min(start + uploads, per_zone))
                made = [
                    backup(order[zone * per_zone + index], day, gateway.zone, firsts[zone] + index) for index in turn
                ]
                registry.apply("create", *(gateway.wrap(create) for create, _ in made))
                registry.apply("upload", *(gateway.wrap(upload) for _, upload in made))
        registry.apply_until_done("compaction", {"op": "compact_changes", "floor": tables.NUMBER_MAX})


def measure(images: int = 21_000, *, uploads: int = UPLOADS) -> Figures:
    """Load about `images` images, `uploads` at a time in each zone, and return their costs."""
    servers = max(1, images // (DAYS * ZONES)) * ZONES
    with (
        tempfile.TemporaryDirectory(prefix="bench-") as directory,
        lmdb.open(directory, map_size=1 << 36, sync=False, meminit=False) as env,
    ):
        registry = Registry(env)
        _load(registry, servers, uploads)
        return Figures(
            {name: size / (servers * DAYS) for name, size in registry.bytes_by_table().items()},
            {kind: spent / (1000 * servers * DAYS) for kind, spent in registry.spent_ns.items() if kind},
        )


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m ops.bench.live_image", description=__doc__)
    parser.add_argument("--images", type=int, default=21_000, help="default: %(default)s")
    parser.add_argument("--uploads", type=int, default=UPLOADS, help="at a time in each zone; default: %(default)s")
    arguments = parser.parse_args()
    if min(arguments.images, arguments.uploads) < 1:
        parser.error("--images and --uploads must be at least 1")
    figures = measure(arguments.images, uploads=arguments.uploads)
    rows = {f"bytes of {name}": figures.table_bytes[name] for name in _TABLES}
    rows["bytes in all"] = figures.total_bytes
    rows |= {f"µs of {kind}": spent_us for kind, spent_us in figures.apply_us.items()}
    print("| a live image | cost |\n| --- | ---: |")
    for name, figure in rows.items():
        print(f"| {name} | {figure:.0f} |")
    is_met = figures.image_bytes <= TARGET_BYTES
    print(f"\nat most {TARGET_BYTES:.0f} bytes without those of servers: {'PASS' if is_met else 'FAIL'}")
    raise SystemExit(0 if is_met else 1)


if __name__ == "__main__":
    main()
