"""What a backup records of each volume of its server. Tenants can edit it, so no right depends on it."""

import re
from collections.abc import Iterable, Mapping
from typing import Literal

import msgspec

from raftreg.model.server_disks import shares_value

GIB = 1 << 30
DISK_ID, SOURCE, UNFINISHED = "zonegw_disk_id", "zonegw_restored_from", "zonegw_restoring"
"""Metadata of a restored volume: the IDs of its first ancestor and of the lost volume, and the restore's mark."""

# Cinder notes these of a volume's source image.
_OF_SOURCE = {
    "checksum", "container_format", "disk_format", "image_id", "image_name", "min_disk", "min_ram", "size",
}  # fmt: skip
_OF_BACKUP = re.compile(
    r"server_(\d+|more_\d+|name|described|image|deleted|disk|disk_id|disk_bytes|point|quiesced|shares)"
    r"|instance_uuid|image_type|backup_type|os_glance.*"
)


class Volume(msgspec.Struct, omit_defaults=True):
    """`size` is in GiB. `omitted` says why the recovery point has no image of it; if that is `shared`, the backup of
    the server `saved_with` has one. The other volumes have the point's last images, in their order."""

    id: str
    size: int
    name: str | None = None
    description: str | None = None
    type: str = ""
    device: str = ""
    bus: str | None = None
    device_type: str = "disk"
    boot_index: int = -1
    tag: str | None = None
    delete_on_termination: bool = False
    bootable: bool = False
    multiattach: bool = False
    read_only: bool = False
    metadata: dict[str, str] = {}
    image_metadata: dict[str, str] = {}
    omitted: Literal["encrypted", "excluded", "shared", "failed"] | None = None
    saved_with: str | None = None
    ancestor: str | None = None

    @property
    def is_root(self) -> bool:
        return self.boot_index == 0

    @property
    def is_unprotected(self) -> bool:
        """Whether the recovery point lacks the volume, although it is neither excluded nor saved with another
        server.
        """
        return self.omitted in ("encrypted", "failed")

    @property
    def disk_id(self) -> str:
        return self.ancestor or self.id

    @property
    def title(self) -> str:
        return f"volume {self.name!r:.80} ({self.id})" if self.name else f"volume {self.id}"

    def row(self, backup: str | None) -> dict[str, str | int | None]:
        """Return its entry in the output of --json."""
        return {"id": self.id, "name": self.name, "size": self.size, "backup": backup, "omitted": self.omitted}


def failed_among(volumes: Iterable[Volume]) -> list[Volume]:
    """Return the volumes that could not be saved. A recovery point that lists one is *partial*."""
    return [volume for volume in volumes if volume.omitted == "failed"]


def correct_buses(volumes: Iterable[Volume], image_properties: Mapping[str, str]) -> None:
    """Give the volumes that seem to be on SCSI the bus of their server's image. SATA and USB also use /dev/sdX."""
    bus = image_properties.get("hw_disk_bus")
    for volume in volumes:
        if volume.bus == "scsi" and bus in ("sata", "usb"):
            volume.bus = bus


def shares_of(volumes: Iterable[Volume]) -> str:
    return shares_value((volume.saved_with, volume.disk_id) for volume in volumes if volume.saved_with)


def image_properties(shown: Mapping[str, Mapping[str, str]]) -> dict[str, str]:
    """Return the image metadata that an upload of the volume, as Cinder shows it, would inherit."""
    return {key: value for key, value in shown.get("volume_image_metadata", {}).items() if key not in _OF_SOURCE}


def is_of_backup(key: str) -> bool:
    """Whether the property would make an upload of a restored volume look like a backup."""
    return _OF_BACKUP.fullmatch(key) is not None
