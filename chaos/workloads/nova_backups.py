"""Backups of many different servers, made with the three writes that Nova 34 sends to the Images API.

Nova's API creates the image with the properties that the server has inherited (`compute.utils.create_image`). The
libvirt driver then adds its own properties (`_create_snapshot_metadata`), and uploads the data.
"""

from __future__ import annotations

import asyncio
import hashlib
import random
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from chaos.workloads.images_api import OCTETS, PATCH, ImagesApi
from chaos.workloads.workload import new_uuid

_PROJECTS = 50
_BASE_IMAGES = 30
# The data stay in their zone, so their size has no effect on the link.
_DATA_MIN_BYTES = 1024
_DATA_MAX_BYTES = 4096
_SERVER_ROLES = ("web", "db", "cache", "build", "mail", "worker", "proxy", "monitoring")
_INHERITED_CHOICES = {
    "os_distro": ("debian", "ubuntu", "rocky", "fedora", "opensuse"),
    "os_version": ("9.4", "12", "15.6", "22.04", "24.04", "41"),
    "architecture": ("x86_64", "aarch64"),
    "hw_cdrom_bus": ("ide", "sata"),
    "hw_disk_bus": ("virtio", "scsi"),
    "hw_firmware_type": ("bios", "uefi"),
    "hw_input_bus": ("usb", "virtio"),
    "hw_machine_type": ("pc", "q35"),
    "hw_pointer_model": ("usbtablet",),
    "hw_qemu_guest_agent": ("yes", "no"),
    "hw_video_model": ("virtio", "qxl", "vga"),
    "hw_vif_model": ("virtio", "e1000"),
}
_INHERITED_MIN = 7


@dataclass(frozen=True)
class Owner:
    """The project of a server, and the user who backs it up."""

    project: str
    user: str
    name: str


@dataclass(frozen=True)
class NovaBackup:
    """The metadata and data of one Nova backup.

    Nova's create request has `attributes` and `first_properties`, and its update adds `later_properties`.
    """

    uuid: str
    owner: Owner
    attributes: Mapping[str, Any]
    first_properties: Mapping[str, str]
    later_properties: Mapping[str, str]
    data: bytes

    @property
    def properties(self) -> dict[str, str]:
        return {**self.first_properties, **self.later_properties}

    @property
    def sha512(self) -> str:
        return hashlib.sha512(self.data).hexdigest()


def generate(count: int, chance: random.Random) -> list[NovaBackup]:
    """Generate one backup for each of `count` servers, which have various projects and base images."""
    owners = [
        Owner(chance.randbytes(16).hex(), chance.randbytes(16).hex(), chance.randbytes(4).hex())
        for _ in range(_PROJECTS)
    ]
    base_images = [_inherited_properties(chance) for _ in range(_BASE_IMAGES)]
    return [_backup(chance.choice(owners), chance.choice(base_images), chance) for _ in range(count)]


def _inherited_properties(chance: random.Random) -> dict[str, str]:
    names = chance.sample(list(_INHERITED_CHOICES), chance.randint(_INHERITED_MIN, len(_INHERITED_CHOICES)))
    properties = {name: chance.choice(_INHERITED_CHOICES[name]) for name in names}
    return properties | {"base_image_ref": new_uuid(chance)}


def _backup(owner: Owner, inherited: Mapping[str, str], chance: random.Random) -> NovaBackup:
    backup_type = chance.choice(("daily", "weekly"))
    return NovaBackup(
        uuid=new_uuid(chance),
        owner=owner,
        attributes={
            "name": f"{chance.choice(_SERVER_ROLES)}-{chance.randbytes(3).hex()}-{backup_type}",
            "visibility": "private",
            "disk_format": "raw",
            "container_format": "bare",
            "min_disk": chance.choice((10, 20, 40, 80, 160)),
            "min_ram": chance.choice((0, 512, 2048)),
        },
        first_properties={
            **inherited,
            "boot_roles": "member,reader",
            "owner_user_name": f"user-{owner.name}",
            "owner_project_name": f"project-{owner.name}",
            "instance_uuid": new_uuid(chance),
            "user_id": owner.user,
            "image_type": "backup",
            "backup_type": backup_type,
        },
        later_properties={"image_location": "snapshot", "image_state": "available", "owner_id": owner.project},
        data=chance.randbytes(chance.randint(_DATA_MIN_BYTES, _DATA_MAX_BYTES)),
    )


async def back_up(
    api: ImagesApi,
    backups: Sequence[NovaBackup],
    *,
    at_once: int,
    keeps_uuids: bool = True,
    tokens: Mapping[Owner, str] | None = None,
    pause_s: float = 0,
) -> None:
    """Send the backups in batches of `at_once`: create a batch's images, then update and upload each of them.

    Without `tokens`, all backups belong to the tenant of `api`. `pause_s` follows each write. Raises ImagesApiError.
    Without `keeps_uuids` the gateway chooses the UUIDs, as it does for Nova, and so needn't check them at the registry.
    """

    def credentials(backup: NovaBackup) -> dict[str, str]:
        return {"X-Auth-Token": tokens[backup.owner]} if tokens else {}

    for first in range(0, len(backups), at_once):
        running = backups[first : first + at_once]
        paths = []
        for backup in running:
            body = {**backup.attributes, **backup.first_properties}
            if keeps_uuids:
                body["id"] = backup.uuid
            created = await api.expect(201, "POST", "/v2/images", json=body, headers=credentials(backup))
            paths.append(created.document()["self"])
            await asyncio.sleep(pause_s)
        for backup, path in zip(running, paths, strict=True):
            patch = [{"op": "add", "path": f"/{key}", "value": value} for key, value in backup.later_properties.items()]
            await api.expect(200, "PATCH", path, json=patch, headers=PATCH | credentials(backup))
            await asyncio.sleep(pause_s)
            await api.expect(204, "PUT", f"{path}/file", data=backup.data, headers=OCTETS | credentials(backup))
            await asyncio.sleep(pause_s)


def incomplete(backups: Iterable[NovaBackup], registry: Iterable[Mapping[str, Any]]) -> list[str]:
    """Return the UUIDs of the backups that the registry lacks, or has with a wrong status, properties or hash."""
    active = {
        image["uuid"]: (image["properties"], image["os_hash_value"])
        for image in registry
        if image["status"] == "active"
    }
    return [backup.uuid for backup in backups if active.get(backup.uuid) != (backup.properties, backup.sha512)]
