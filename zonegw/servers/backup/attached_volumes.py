"""Reads the volumes of a server, and decides which of them its recovery point holds."""

from collections.abc import Callable, Iterator, Mapping, Sequence

from raftreg.model.server_disks import DISKS_MAX
from zonegw.servers.backup.options import NO_BACKUP
from zonegw.servers.cloud import CINDER, GATEWAY, NOVA, ROOT_DEVICE, Cloud, Document
from zonegw.servers.errors import ServerError
from zonegw.servers.model import volumes as records
from zonegw.servers.model.backups import is_nova_id
from zonegw.servers.model.description import VOLUMES, is_secret
from zonegw.servers.model.volumes import Volume

# With one more item, this still fits into a property that Nova takes. A server saves further shared volumes itself.
_SHARES_CHARS_MAX = 200
# Cinder shows the first two among the user's metadata.
_NOT_THE_USERS = ("readonly", "attached_mode", records.DISK_ID, records.SOURCE, records.UNFINISHED)


class Changed(ServerError):
    """Something has interfered with the backup of a server's volumes. A new attempt may succeed."""


class Attached:
    """`is_chosen(server)` says whether this run backs the server up. Methods raise ServerError."""

    def __init__(self, cloud: Cloud, is_chosen: Callable[[Document], bool]) -> None:
        self._cloud, self._is_chosen = cloud, is_chosen

    def of(self, server: Document) -> list[Volume]:
        """Return the server's volumes in the order of their devices, the root volume first."""
        volumes: list[Volume] = []
        for volume, shown in self._read(server):
            fits = len(records.shares_of(volumes)) <= _SHARES_CHARS_MAX
            if volume.multiattach and not (volume.omitted or volume.is_root) and fits:
                volume.saved_with = self._other_holder(server, shown)
                volume.omitted = "shared" if volume.saved_with else None
            if volume.disk_id in {other.disk_id for other in volumes}:  # a tenant has copied the metadata
                volume.ancestor = None
            volumes.append(volume)
        if any(volume.bus == "scsi" for volume in volumes) and (bus := self._bus(server, volumes)) in ("sata", "usb"):
            for volume in volumes:
                volume.bus = bus if volume.bus == "scsi" else volume.bus
        return volumes

    def check_unchanged(self, server_id: str, volumes: Sequence[Volume]) -> None:
        """Raises Changed unless the server still has these volumes, with these sizes."""
        server = self._cloud.server(server_id)
        now = {volume.id: (volume.size, shown["status"]) for volume, shown in (self._read(server) if server else ())}
        if now.keys() != {volume.id for volume in volumes}:
            raise Changed("a volume was attached or detached during its snapshots")
        for volume in volumes:
            if not volume.omitted and (now[volume.id][0] != volume.size or now[volume.id][1] == "extending"):
                raise Changed(f"its {volume.title} was resized during its snapshot")

    def _read(self, server: Document) -> list[tuple[Volume, Document]]:
        cloud, found = self._cloud, []
        listed = cloud.find(NOVA, f"servers/{server['id']}/os-volume_attachments", version=cloud.nova_version)
        for attachment in listed["volumeAttachments"] if listed else ():
            if (response := cloud.find(CINDER, f"volumes/{attachment['volumeId']}")) is None:
                raise Changed(f"Nova lists its volume {attachment['volumeId']}, which Cinder does not have")
            found.append((record_of(server, attachment, response["volume"]), response["volume"]))
        return sorted(found, key=lambda pair: (not pair[0].is_root, len(pair[0].device), pair[0].device))

    def _other_holder(self, server: Document, shown: Document) -> str | None:
        """A shared volume is saved with the first of its servers by ID that gets a backup."""
        for key in sorted(filter(is_nova_id, {row["server_id"] or "" for row in shown["attachments"]})):
            other = self._cloud.server(key) if key < server["id"] else None
            if other and other["tenant_id"] == server["tenant_id"] and self._is_chosen(other):
                volumes = [volume for volume, _ in self._read(other)]
                if shown["id"] in {volume.id for volume in volumes} and not why_not(other, volumes):
                    return key
        return None

    def _bus(self, server: Document, volumes: Sequence[Volume]) -> str | None:
        """Several buses have devices like /dev/sdb. Nova takes the one that the server's image names."""
        if volumes[0].is_root or not server["image"]:
            return volumes[0].image_metadata.get("hw_disk_bus")
        return (self._cloud.find(GATEWAY, f"v2/images/{server['image']['id']}") or {}).get("hw_disk_bus")


def record_of(server: Document, attachment: Document, shown: Document) -> Volume:
    """The first two arguments are as Nova shows them, `shown` as Cinder does."""
    device, metadata = (attachment.get("device") or "").removeprefix("/dev/"), shown["metadata"]
    is_excluded = metadata.get(NO_BACKUP, "false").strip().lower() not in ("false", "no", "off", "0")
    deleted_with_it = {row["id"] for row in server.get(VOLUMES, ()) if row["delete_on_termination"]}
    return Volume(
        id=shown["id"],
        size=shown["size"],
        name=shown["name"],
        description=shown["description"],
        type=shown["volume_type"] or "",
        device=device,
        bus={"vd": "virtio", "sd": "scsi", "hd": "ide"}.get(device[:2]),
        boot_index=0 if device and device == (server.get(ROOT_DEVICE) or "").removeprefix("/dev/") else -1,
        tag=attachment.get("tag"),
        delete_on_termination=shown["id"] in deleted_with_it,
        bootable=shown["bootable"] == "true",
        multiattach=shown["multiattach"],
        read_only=metadata.get("readonly") == "True",
        metadata=_without(metadata, _NOT_THE_USERS.__contains__),
        image_metadata=_without(records.image_properties(shown), records.is_of_backup),
        omitted="excluded" if is_excluded else "encrypted" if shown["encrypted"] else None,
        ancestor=metadata[records.DISK_ID] if is_nova_id(metadata.get(records.DISK_ID, "")) else None,
    )


def _without(metadata: Mapping[str, str], is_left_out: Callable[[str], bool]) -> dict[str, str]:
    return {key: value for key, value in metadata.items() if not (is_left_out(key) or is_secret(key, value))}


def why_not(server: Document, volumes: Sequence[Volume]) -> str | None:
    """Return why no recovery point of the server can be made."""
    root = next((volume for volume in volumes if volume.is_root), None)
    if root is None and not server["image"]:
        return "Nova does not show from which volume it boots"
    if root and root.omitted == "encrypted":
        return f"it boots from the encrypted {root.title}, which can't be backed up"
    if root and root.omitted:
        return f"it boots from the excluded {root.title}: to exclude the server, give it the tag {NO_BACKUP}"
    if sum(not volume.omitted for volume in volumes) + (root is None) > DISKS_MAX:
        return f"it has more than {DISKS_MAX} disks: exclude some volumes"
    return None


def notes_on(volumes: Sequence[Volume]) -> Iterator[str]:
    for volume in volumes:
        if volume.omitted == "encrypted":
            yield f"its {volume.title} is unprotected: encrypted volumes can't be backed up"
        elif volume.omitted == "excluded":
            yield f"its {volume.title} is excluded by its metadata {NO_BACKUP}"
        elif volume.omitted:
            yield f"its shared {volume.title} is saved with server {volume.saved_with}"
