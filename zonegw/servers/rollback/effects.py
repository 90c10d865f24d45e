"""Describes what a rollback changes: the server's disks and image, and the side effects that need a warning."""

from collections.abc import Collection, Iterator
from dataclasses import replace
from itertools import product
from string import ascii_lowercase

from zonegw.servers.adapters.cloud import Cloud
from zonegw.servers.model.volumes import Volume
from zonegw.servers.rollback.evidence import Evidence
from zonegw.servers.rollback.plan import Disk, RollbackPlan

REBUILD = "rebuild"
OVERWRITE = "overwrite"
ADD = "add"
DETACH = "detach"
KEEP = "keep"


def list_disks(plan: RollbackPlan, untouched: Collection[str | None]) -> list[Disk]:
    """Return a row for each disk that the server has or gets, with the predicted device of each new volume.

    `untouched` are the IDs of the volumes that already have the chosen state. None stands for a local root disk.
    """
    server = plan.server
    disks = []
    if plan.has_local_root:
        root = Disk(server.root_device.removeprefix("/dev/"), None, "root disk", server.flavor.disk, KEEP, None)
        disks.append(root if None in untouched else replace(root, action=REBUILD, backup=plan.target.backup.id))
    overwrites = (overwrite for overwrite in plan.overwrites if overwrite.volume.id not in untouched)
    backups = {overwrite.volume.id: overwrite.source.backup.id for overwrite in overwrites}
    for volume in plan.volumes:
        action = DETACH if volume in plan.removals else KEEP
        if volume.id in backups:
            action = OVERWRITE
        disks.append(Disk(volume.device, volume.id, volume.name, volume.size, action, backups.get(volume.id)))
    for source, device in zip(plan.additions, _free_devices(plan), strict=False):
        disks.append(Disk(device, None, source.old.name, source.size_gib, ADD, source.backup.id))
    return disks


def _free_devices(plan: RollbackPlan) -> Iterator[str]:
    """Yield the device names that Nova gives new volumes: the free names on the bus of the root disk."""
    root_device = plan.server.root_device.removeprefix("/dev/")
    suffixes = [*ascii_lowercase, *map("".join, product(ascii_lowercase, repeat=2))]
    taken = {root_device, *(volume.device for volume in plan.volumes)}
    names = (root_device[:2] + suffix for suffix in suffixes)
    free = [name for name in names if name not in taken]
    yield from free[1:] if plan.server.flavor.swap else free


def complete_disks(cloud: Cloud, plan: RollbackPlan, root: Evidence | None) -> None:
    """Enter the real devices, the IDs of new volumes and the evidence into the rows of a finished rollback."""
    attached = cloud.nova.list_attachments(plan.server.id)
    devices = {attachment.volume_id: attachment.device.removeprefix("/dev/") for attachment in attached}
    by_backup = {cloud.cinder.get_volume(volume_id).image_id: volume_id for volume_id in devices}
    for disk in plan.outcome.disks:
        if disk.action == ADD:
            disk.volume = by_backup.get(disk.backup or "")
        disk.device = devices.get(disk.volume or "", disk.device)
        if disk.action == REBUILD and root:
            disk.evidence = root.value
        elif disk.action in (OVERWRITE, ADD):
            disk.evidence = Evidence.CINDER.value


def warn_of_devices(plan: RollbackPlan) -> Iterator[str]:
    """Yield a warning for each restored volume whose device in the outcome's rows is not that of the backup."""
    sources = [*(overwrite.source for overwrite in plan.overwrites), *plan.additions]
    former: dict[str | None, Volume] = {source.backup.id: source.old for source in sources}
    for disk in plan.outcome.disks:
        old = former.get(disk.backup)
        if old and disk.action != REBUILD and disk.device != old.device:
            yield (
                f"its {old.title} was {old.device} in the backup, and becomes {disk.device}: a guest that mounts "
                f"/dev/{old.device} by that name gets other data, or none"
            )


def _is_rebuilt(plan: RollbackPlan) -> bool:
    return any(disk.action == REBUILD for disk in plan.outcome.disks)


def warn_of_new_image(plan: RollbackPlan) -> Iterator[str]:
    if _is_rebuilt(plan):
        yield (
            f"its image becomes the backup {plan.target.backup.id}. If Terraform or OpenTofu manages it, their next "
            "apply would rebuild it and erase its root disk: first add `lifecycle { ignore_changes = [image_id, "
            "image_name] }` to its resource"
        )


def list_losses(plan: RollbackPlan, image_properties: dict[str, str]) -> Iterator[str]:
    """Yield what the rollback destroys, and its saved state lacks. `image_properties` are of the server's image."""
    yield from plan.losses
    if image_properties.get("hw_firmware_type") == "uefi" and (_is_rebuilt(plan) or not plan.has_local_root):
        yield (
            "Nova resets its UEFI variables, and no undo returns them: a guest that needs its own boot entries or "
            "enrolled keys must set them again"
        )
