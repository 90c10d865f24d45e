"""Reads the volumes of a server, and decides which of them its recovery point holds."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress

from raftreg.model.server_disks import DISKS_MAX
from zonegw.servers.adapters.cinder_records import CinderVolume
from zonegw.servers.adapters.cloud import Cloud
from zonegw.servers.adapters.nova_records import Server, VolumeAttachment
from zonegw.servers.backup.backends import Backends
from zonegw.servers.backup.options import NO_BACKUP
from zonegw.servers.errors import Interference, Refused
from zonegw.servers.model.backups import is_nova_id
from zonegw.servers.model.volumes import (
    DISK_ID,
    ROLLED_BACK,
    SOURCE,
    UNFINISHED,
    Volume,
    correct_buses,
    is_of_backup,
    shares_of,
)

# With one more item, the list still fits into a property that Nova accepts. A server saves further volumes itself.
_SHARES_CHARS_MAX = 200
# Cinder shows the first two among the user's metadata.
_SYSTEM_METADATA = ("readonly", "attached_mode", DISK_ID, SOURCE, UNFINISHED, ROLLED_BACK)
_BUS_BY_PREFIX = {"vd": "virtio", "sd": "scsi", "hd": "ide"}


class AttachedVolumes:
    """Reads the volumes of servers. `gets_backup(server)` is whether this run backs the server up."""

    def __init__(self, cloud: Cloud, backends: Backends, gets_backup: Callable[[Server], bool]) -> None:
        self._cloud = cloud
        self._backends = backends
        self._gets_backup = gets_backup
        self.unavailable: dict[str, set[str]] = {}
        """The IDs of the volumes that could get no snapshot when they were last read, by server."""

    def read(self, server: Server, failures: Mapping[str, str]) -> tuple[list[Volume], dict[str, str]]:
        """Return the server's volumes in the order of their devices, the root first, and why some can't be saved.

        Those are marked as `failed`. They include the `failures` of earlier attempts. Raises ServerError.
        """
        volumes: list[Volume] = []
        reasons = dict(failures)
        unreadable: dict[str, str] = {}
        self.unavailable[server.id] = set()
        for volume, in_cinder in self._read_attached(server, unreadable):
            can_share = len(shares_of(volumes)) <= _SHARES_CHARS_MAX
            if volume.multiattach and not (volume.omitted or volume.is_root) and can_share:
                volume.saved_with = self._find_other_holder(server, in_cinder)
                volume.omitted = "shared" if volume.saved_with else None
            if not volume.omitted:
                if obstacle := unreadable.get(volume.id) or self._backends.why_unavailable(in_cinder):
                    reasons.setdefault(volume.id, f"its {volume.title} can't be saved: {obstacle}")
                    self.unavailable[server.id].add(volume.id)
                if volume.id in reasons:
                    volume.omitted = "failed"
            volumes.append(volume)
        separate_disk_ids(volumes)
        if any(volume.bus == "scsi" for volume in volumes):
            correct_buses(volumes, self._image_properties(server, volumes[0]))
        return volumes, reasons

    def nfs_warnings(self, volumes: Sequence[Volume]) -> Iterator[str]:
        """Yield a note on each volume on NFS that should be saved. No API shows whether its snapshots work."""
        needs = "`nfs_snapshot_support = true` in cinder.conf"
        if any(volume.is_root and "os_require_quiesce" in volume.image_metadata for volume in volumes):
            needs += ", and a guest without os_require_quiesce"
        for volume in volumes:
            if volume.omitted in (None, "failed"):
                with suppress(Refused):
                    if self._backends.is_on_nfs(self._cloud.cinder.get_volume(volume.id)):
                        yield f"its {volume.title} is on NFS: snapshots by Cinder's generic NFS driver need {needs}"

    def check_unchanged(self, server_id: str, volumes: Sequence[Volume]) -> None:
        """Raise Interference unless the server still has these volumes, and the saved ones have their sizes."""
        server = self._cloud.nova.find_server(server_id)
        unreadable: dict[str, str] = {}
        attached = self._read_attached(server, unreadable) if server else []
        present = {volume.id: in_cinder for volume, in_cinder in attached}
        if present.keys() != {volume.id for volume in volumes}:
            raise Interference("a volume was attached or detached during its snapshots")
        for volume in volumes:
            if volume.omitted:
                continue
            if volume.id in unreadable:
                raise Interference(f"its {volume.title} can't be read: {unreadable[volume.id]}", volume.id)
            if present[volume.id].size != volume.size or present[volume.id].status == "extending":
                raise Interference(f"its {volume.title} was resized during its snapshot", volume.id)

    def _read_attached(self, server: Server, unreadable: dict[str, str]) -> list[tuple[Volume, CinderVolume]]:
        """Return each volume's record with Cinder's. If Cinder doesn't show it, the reason goes into `unreadable`."""
        attached = []
        for attachment in self._cloud.nova.list_attachments(server.id):
            try:
                in_cinder = self._cloud.cinder.get_volume(attachment.volume_id)
            except Refused as error:
                unreadable[attachment.volume_id] = str(error)
                in_cinder = CinderVolume(attachment.volume_id, "unknown")
            attached.append((record_of(server, attachment, in_cinder), in_cinder))
        return sorted(attached, key=lambda pair: (not pair[0].is_root, len(pair[0].device), pair[0].device))

    def _find_other_holder(self, server: Server, shared: CinderVolume) -> str | None:
        """Return the other server that saves a shared volume, or None. The lowest ID that gets a backup saves it."""
        server_ids = {attachment.server_id for attachment in shared.attachments if attachment.server_id < server.id}
        for server_id in sorted(filter(is_nova_id, server_ids)):
            other = self._cloud.nova.find_server(server_id)
            if other and other.project == server.project and self._gets_backup(other):
                volumes = [volume for volume, _ in self._read_attached(other, {})]
                if shared.id in {volume.id for volume in volumes} and not why_no_point(other, volumes):
                    return server_id
        return None

    def _image_properties(self, server: Server, first_volume: Volume) -> Mapping[str, str]:
        """Return the properties of the server's boot volume or base image; none if that image is deleted."""
        if first_volume.is_root or not server.image:
            return first_volume.image_metadata
        image = self._cloud.gateway.find_image(server.image.id)
        return image.properties if image else {}


def separate_disk_ids(volumes: Sequence[Volume]) -> None:
    """Make each of a server's volumes a disk of its own, if it has the identity of another.

    That happens if a restored volume and its original are both attached, or a tenant has copied the metadata.
    """
    taken = {volume.id for volume in volumes}
    for volume in volumes:
        if volume.ancestor in taken:
            volume.ancestor = None
        taken.add(volume.disk_id)


def record_of(server: Server, attachment: VolumeAttachment, volume: CinderVolume) -> Volume:
    """Collect the settings that a restore needs to create a server's volume again and attach it.

    They may contain secrets, which `NewPoint` omits from the backup.
    """
    device = attachment.device.removeprefix("/dev/")
    is_root = device and device == server.root_device.removeprefix("/dev/")
    ancestor = volume.metadata.get(DISK_ID, "")
    parent = volume.metadata.get(SOURCE, "")
    record = Volume(
        id=volume.id,
        size=volume.size,
        name=volume.name,
        description=volume.description,
        type=volume.volume_type,
        device=device,
        bus=_BUS_BY_PREFIX.get(device[:2]),
        boot_index=0 if is_root else -1,
        tag=attachment.tag,
        delete_on_termination=any(other.id == volume.id and other.delete_on_termination for other in server.volumes),
        bootable=volume.bootable,
        multiattach=volume.multiattach,
        read_only=volume.is_read_only,
        metadata=_recordable(volume.metadata, lambda key: key in _SYSTEM_METADATA),
        image_metadata=_recordable(volume.image_properties, is_of_backup),
        ancestor=ancestor if is_nova_id(ancestor) else None,
        parent=parent if is_nova_id(parent) else None,
    )
    if is_excluded(volume):
        record.omitted = "excluded"
    elif volume.encrypted:
        record.omitted = "encrypted"
    return record


def is_excluded(volume: CinderVolume) -> bool:
    return volume.metadata.get(NO_BACKUP, "false").strip().lower() not in ("false", "no", "off", "0")


def _recordable(metadata: Mapping[str, str], is_left_out: Callable[[str], bool]) -> dict[str, str]:
    return {key: value for key, value in metadata.items() if not is_left_out(key)}


def why_no_point(server: Server, volumes: Sequence[Volume]) -> str | None:
    """Return why a server with these volumes can have no recovery point, or None if it can."""
    root = next((volume for volume in volumes if volume.is_root), None)
    if root is None and not server.image:
        return "Nova does not show from which volume it boots"
    if root and root.omitted == "encrypted":
        return f"it boots from the encrypted {root.title}, which can't be backed up"
    if root and root.omitted == "excluded":
        return f"it boots from the excluded {root.title}: to exclude the server, give it the tag {NO_BACKUP}"
    data_volumes = [volume for volume in volumes if not (volume.omitted or volume.is_root)]
    if 1 + len(data_volumes) > DISKS_MAX:
        return f"it has more than {DISKS_MAX} disks: exclude some volumes"
    return None


def notes_on(volumes: Sequence[Volume]) -> Iterator[str]:
    """Yield a note on each volume that a recovery point omits on purpose."""
    for volume in volumes:
        if volume.omitted == "encrypted":
            yield f"its {volume.title} is unprotected: encrypted volumes can't be backed up"
        elif volume.omitted == "excluded":
            yield f"its {volume.title} is excluded by its metadata {NO_BACKUP}"
        elif volume.omitted == "shared":
            yield f"its shared {volume.title} is saved with server {volume.saved_with}"
