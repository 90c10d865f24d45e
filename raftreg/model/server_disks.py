"""The image properties that record which disk of its server a backup holds. All functions are pure.

Nova and Cinder hand an image's properties on to later images. So a writer sets all of `DEFAULTS` in each backup, and
an empty value means none.

The zone's gateways enforce `DISK_BYTES`, and the registry keeps the disks of a recovery point together.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from hashlib import sha256

from raftreg.model import server_description

DISK = "server_disk"
"""The image property with a backup's disk number and the server's number of disks, such as `2/3`.

The root disk is the first. A backup without this property is the only disk.
"""
DISKS_MAX = 99
POINT = "server_point"
"""The image property with the time of a recovery point's snapshots, in the form of `server_description.described`.

It is the same in all disks of the recovery point.
"""
DISK_ID = "server_disk_id"
"""The image property that identifies a volume across backup runs and restores. A local root disk has none."""
DISK_BYTES = "server_disk_bytes"
"""The image property with the size that a volume's backup must have (see `stated_size`).

It can't be changed until the image has its data.
"""
DISK_DEVICE = "server_disk_device"
"""The image property that identifies the device whose measured size is in DISK_BYTES, so that the next backup of that
device needs no measurement. Only backups of measured volumes have it.
"""
DISK_CHECKED = "server_disk_checked"
"""The image property that is `true` if the image's creator checks whether the upload has activated it.

An upload of the wrong size then gets status 202 instead of 400, and its data are discarded all the same. After an error
status, Cinder's Ceph driver keeps the volume open, so that it can't be deleted.
"""
QUIESCED = "server_quiesced"
"""The root disk's property that is `true` if the guest's file systems were frozen for the snapshots, else `false`."""
SHARES = "server_shares"
"""The root disk's property that lists the project's servers whose backups hold this server's shared volumes.

`shares_value` returns its value.
"""
SHARES_MAX = 16
"""The most other servers that a backup may name as holding its shared volumes (property SHARES). With more, its server
is not reported as safe.
"""
NOVA_REFUSAL = "os_glance_nova_refusal"
"""The property of a local root disk's raw backup that says why Nova would refuse to download it, as a phrase such as
"it has a hybrid MBR".

The gateway sets it when the image gets its data. Clients can't set or remove it, so no later image inherits it.
"""
DEFAULTS = {DISK: "1/1", POINT: "", DISK_ID: "", DISK_BYTES: "", QUIESCED: "", SHARES: ""}
TEMPORARY = {"image_type": "temporary"}
"""The metadata for Nova's `createImage` that mark the resulting empty image as temporary.

The registry then doesn't take it for a backup, even if a killed backup run leaves it behind.
"""

# Nova takes 255 characters in a property, and the disks of one server differ in fewer than these.
_DISK_ID_CHARS = 8
_STATED = re.compile("([0-9]{1,19}) [0-9a-f]{16}")


def stated_size(size_bytes: int, image_name: str) -> str:
    """Return the value of the property DISK_BYTES for a volume's backup: its expected size, and a hash of the image's
    name.

    The hash reveals when another image has only inherited the property.
    """
    return f"{size_bytes} {sha256(image_name.strip().encode(errors='replace')).hexdigest()[:16]}"


def size_in(properties: Mapping[str, str]) -> int | None:
    """Return the expected size of a volume's backup from its property DISK_BYTES, or None if it has no valid one."""
    stated = _STATED.fullmatch(properties.get(DISK_BYTES, ""))
    return int(stated[1]) if stated else None


def without_inherited(properties: dict[str, str], image_name: str | None) -> dict[str, str]:
    """Return the properties of a new image, without those that it has inherited from the backup of a volume."""
    size = size_in(properties)
    if size is None or properties[DISK_BYTES] == stated_size(size, image_name or ""):
        return properties
    inherited = {*DEFAULTS, DISK_DEVICE, DISK_CHECKED}
    if server_description.time_in(properties.get(POINT), properties.get("instance_uuid")):  # else Nova has set these
        inherited |= {"instance_uuid", "image_type", "backup_type"}
    return {name: value for name, value in properties.items() if name not in inherited}


def lineage(properties: Mapping[str, str]) -> str | None:
    """Return a key that all backups of the same disk share within a project, or None if the image names no server."""
    server = properties.get("instance_uuid")
    return f"disk {properties[DISK_ID]}" if server and properties.get(DISK_ID) else server


def shares_value(held: Iterable[tuple[str, str]]) -> str:
    """Format the property SHARES, which names the servers whose backups hold this server's shared volumes.

    `held` are pairs of a server ID and a DISK_ID. The result has the form `SERVER/DISK/DISK SERVER/DISK`.
    """
    items: dict[str, str] = {}
    for server, disk_id in sorted(held):
        items[server] = f"{items.get(server, server)}/{disk_id[:_DISK_ID_CHARS]}"
    return " ".join(items.values())


def shares_in(properties: Mapping[str, str]) -> dict[str, str]:
    """Return the servers whose backups hold this server's shared volumes (property SHARES), as {server: disk IDs joined
    by "/"}.

    Beyond SHARES_MAX servers, the last item has the rest of the value.
    """
    return dict(item.partition("/")[::2] for item in properties.get(SHARES, "").split(maxsplit=SHARES_MAX))


def holds(point: Iterable[Mapping[str, str]], disks: str) -> bool:
    """Return whether a recovery point, given as its images' properties, has all `disks` (disk IDs joined by "/")."""
    return {*disks.split("/")} <= {properties.get(DISK_ID, "")[:_DISK_ID_CHARS] for properties in point} - {""}


def was_quiesced(properties: Mapping[str, str], created_s: float) -> bool | None:
    """Return whether the guest's file systems were frozen for this backup, or None if its description doesn't record
    it.
    """
    is_current = server_description.is_current(properties, created_s)
    return {"true": True, "false": False}.get(properties.get(QUIESCED, "")) if is_current else None
