"""What a backup records of each volume of its server. Tenants can edit it, so no right depends on it."""

import re
from collections.abc import Iterable, Mapping
from typing import Literal

import msgspec

from raftreg.model.server_description import NAME_CHARS_MAX
from raftreg.model.server_disks import shares_value
from raftreg.service.human_values import listed

GIB = 1 << 30
DISK_ID = "zonegw_disk_id"
"""The metadata key of a restored volume that has the ID of its first ancestor."""
SOURCE = "zonegw_restored_from"
"""The metadata key of a restored volume that has the ID of the lost volume."""
UNFINISHED = "zonegw_restoring"
"""The metadata key that marks the volumes of an unfinished restore, or of a drill."""
ROLLED_BACK = "zonegw_rolled_back"
"""The metadata key with which release 0.6.0 marked the volumes of an unfinished rollback."""

_OF_BACKUP = re.compile(
    r"server_(\d+|more_\d+|name|described|image|deleted|disk|disk_id|disk_bytes|disk_device|disk_checked"
    r"|point|partial|quiesced|shares)"
    r"|server_volume_(\d+|deleted_\w+)|instance_uuid|image_type|backup_type|os_glance.*"
)


class Volume(msgspec.Struct, omit_defaults=True):
    """One of a server's volumes, as a recovery point records it. `size` is in GiB.

    `omitted` is the reason if the point has no image of it. If that is `shared`, the server `saved_with` saves it.
    The volumes that are not omitted correspond to the point's last images, in their order.
    """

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
    parent: str | None = None
    """The volume from which this one was restored directly. It is optional, even if there is an `ancestor`."""
    left_out: list[str] = []
    """The settings that were not recorded, because they may be secrets."""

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
        """The identity of the volume across restores."""
        return self.ancestor or self.id

    @property
    def label(self) -> str:
        """The name of the volume's own line in a report."""
        return f"volume {self.name or self.id}"[:NAME_CHARS_MAX]

    @property
    def title(self) -> str:
        return f"volume {self.name!r:.80} ({self.id})" if self.name else f"volume {self.id}"

    def omission_notes(self) -> list[str]:
        """Return a note on the settings that were not recorded, if there are any."""
        return [f"the backup of {self.title} omits {listed(self.left_out)}"] if self.left_out else []

    def row(self, backup: str | None) -> dict[str, str | int | None]:
        """Return the volume's entry in the output of --json, with the ID of its `backup`."""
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
    """Return the value of the property `server_shares`, which names the servers that save shared volumes."""
    return shares_value((volume.saved_with, volume.disk_id) for volume in volumes if volume.saved_with)


def is_of_backup(key: str) -> bool:
    """Return whether an image property would make an upload of a restored volume look like a backup."""
    return _OF_BACKUP.fullmatch(key) is not None
