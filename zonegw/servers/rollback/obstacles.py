"""The reasons for which Nova or Cinder could not finish or undo a rollback. Finding them changes nothing."""

import math
from collections.abc import Iterator

from zonegw.openstack_client.service import Token
from zonegw.servers.adapters.cloud import Cloud
from zonegw.servers.adapters.keystone import Membership
from zonegw.servers.adapters.nova_records import Server
from zonegw.servers.backup.attached_volumes import why_no_point
from zonegw.servers.backup.backends import Backends
from zonegw.servers.backup.temporaries import is_temporary
from zonegw.servers.errors import Refused
from zonegw.servers.model.volumes import GIB
from zonegw.servers.restore.quota import reserve
from zonegw.servers.restore.volume_plan import VolumeOffer, VolumePlacement
from zonegw.servers.rollback.evidence import why_no_rebuild
from zonegw.servers.rollback.plan import RollbackPlan
from zonegw.servers.rollback.quotas import find_quota_shortages
from zonegw.servers.rollback.server import LOCK_REASON


def find_obstacles(cloud: Cloud, plan: RollbackPlan, *, is_dry: bool) -> list[str]:
    """Return the obstacles, and choose the types and zones of the volumes to add. Raises ServerError.

    A server in an unfinished rollback has passed the checks of its state, which the rollback has changed since.
    """
    cloud.keystone.check_usable(plan.server.project)
    obstacles = [*_of_server(cloud, plan), *_of_root_disk(cloud, plan), *_of_devices(plan)]
    obstacles += [*_of_overwrites(cloud, plan), *_of_additions(cloud, plan)]
    if not plan.journal.is_resumed:
        obstacles += [*_of_state(cloud, plan), *_of_saving(cloud, plan), *_of_raw_disk(cloud, plan)]
        token = _token_for_checks(cloud, plan, is_dry=is_dry)
        obstacles += [*_of_keys(cloud, plan, token), *find_quota_shortages(cloud, plan, token)]
    return obstacles


def _token_for_checks(cloud: Cloud, plan: RollbackPlan, *, is_dry: bool) -> Token | None:
    """Return the member's token with which the rollback acts. A dry run gets none if that would change Keystone."""
    if not is_dry:
        return cloud.keystone.member_token(plan.server.project)
    token, membership = cloud.keystone.inspect_membership(plan.server.project)
    if membership is Membership.ONLY_MEMBER:
        return token
    plan.outcome.notes.append(
        "not checked: the project's image quotas and the keys of encrypted volumes, which need a member's token"
    )
    return None


def has_own_lock(server: Server) -> bool:
    """Return whether the lock of a server in an unfinished rollback may be that of the rollback.

    Nova loses a lock's reason if it saves the server at the same time, as during a shelve.
    """
    return server.locked_reason in (LOCK_REASON, "")


def _of_server(cloud: Cloud, plan: RollbackPlan) -> Iterator[str]:
    server = plan.server
    if server.locked and not (plan.journal.is_resumed and has_own_lock(server)):
        yield "it is locked: unlock it if its owner agrees"
    if server.flavor.ephemeral:
        yield "Nova would erase its ephemeral disk, which no backup holds"
    boot_has_vtpm = any(volume.is_root and "hw_tpm_version" in volume.image_metadata for volume in plan.volumes)
    if server.has_vtpm or boot_has_vtpm or (plan.target.description and plan.target.description.vtpm):
        yield "Nova can neither rebuild nor shelve a server with a vTPM"
    if cloud.nova.has_shares(server.id):
        yield "Nova can neither rebuild nor shelve a server with a share of Manila"


def _of_state(cloud: Cloud, plan: RollbackPlan) -> Iterator[str]:
    server = plan.server
    if server.task or server.status not in ("ACTIVE", "SHUTOFF"):
        yield f"it is {server.task or server.status}, and must be running or stopped, so that it can be saved"
    for service in cloud.nova.list_compute_services():
        if service.host == server.host and (service.state, service.status) != ("up", "enabled"):
            yield f"its host {server.host} is {service.state} and {service.status}, so it might not start again"


def _of_root_disk(cloud: Cloud, plan: RollbackPlan) -> Iterator[str]:
    backup = plan.target.backup
    server = plan.server
    if backup.is_of_volume == plan.has_local_root:
        yield "only one of the server and its backup boots from a volume"
    elif not plan.has_local_root:
        if not any(overwrite.volume.is_root and overwrite.source.old.is_root for overwrite in plan.overwrites):
            yield "its boot volume is shared, can't be saved, or is another volume than in the backup"
    else:
        disk_gib = max(1, backup.min_disk, math.ceil(max(backup.size, backup.virtual_size) / GIB))
        if server.flavor.disk < disk_gib or server.flavor.ram < backup.min_ram:
            yield f"its backup needs a flavor with {disk_gib} GiB of disk and {backup.min_ram} MiB of memory: resize it"
        # No API shows `verify_glance_signatures`. With it, Nova destroys the disk, and then refuses every backup.
        if server.trusted_image_certificates or "img_signature" in read_image_properties(cloud, plan):
            yield "it was built from a signed image, so Nova may refuse its unsigned backups after erasing its disk"


def _of_raw_disk(cloud: Cloud, plan: RollbackPlan) -> Iterator[str]:
    """Yield the reasons why Nova would refuse the raw root disk that a rollback, or its undo, must download.

    The undo's disk is not saved yet, so the server's latest backup is inspected in its place.
    """
    if not plan.has_local_root or plan.target.backup.is_of_volume:
        return
    target = plan.target.backup
    roots = (backup for backup in plan.history.own_backups if backup.is_root and not backup.kept)
    latest = next((root for root in roots if root.status == "active" and root.size), target)
    try:
        if reason := why_no_rebuild(cloud.gateway, target.id, latest.id):
            yield f"Nova would erase its disk, and then refuse the chosen backup: {reason}"
        elif latest != target and (reason := why_no_rebuild(cloud.gateway, latest.id, latest.id)):
            yield f"Nova would refuse its latest backup, and probably the undo: {reason}"
    except Refused as error:
        yield f"its backup can't be read: {error}"


def _of_keys(cloud: Cloud, plan: RollbackPlan, token: Token | None) -> Iterator[str]:
    """Yield the encrypted volumes that Nova could not open again. It reads their keys with the rollback's token."""
    for volume in plan.volumes:
        if not (plan.in_cinder[volume.id].encrypted and token and cloud.barbican.exists):
            continue
        try:
            if key_id := cloud.cinder.find_key_id(volume.id):
                cloud.barbican.check_readable(key_id, token)
        except Refused as error:
            yield (
                f"Nova could not start it again, since a member can't read the key of its {volume.title}: detach that "
                f"volume during the rollback ({error})"
            )


def read_image_properties(cloud: Cloud, plan: RollbackPlan) -> dict[str, str]:
    """Return the properties of the server's boot volume or base image. Without the latter, its backup has most."""
    if root := next((volume for volume in plan.volumes if volume.is_root), None):
        return root.image_metadata
    image = plan.server.image
    if image and image.properties:
        return image.properties
    found = (image and cloud.gateway.find_image(image.id)) or cloud.gateway.find_image(plan.target.backup.id)
    return found.properties if found else {}


def _of_saving(cloud: Cloud, plan: RollbackPlan) -> Iterator[str]:
    if not plan.volumes:
        return
    if reason := why_no_point(plan.server, plan.volumes):
        yield f"its present state can't be saved: {reason}"
    backends = Backends(cloud.cinder)
    for volume in plan.volumes:
        record = plan.in_cinder[volume.id]
        if record.status != "in-use":
            yield f"its {volume.title} has the status {record.status}"
        elif reason := backends.why_unavailable(record):
            yield f"its {volume.title} is unavailable: {reason}"


def _of_overwrites(cloud: Cloud, plan: RollbackPlan) -> Iterator[str]:
    if plan.overwrites and not cloud.cinder.can_reimage():
        yield "Cinder before 2024.1 can't overwrite a volume reliably"
    backends = Backends(cloud.cinder)
    for overwrite in plan.overwrites:
        volume = overwrite.volume
        record = plan.in_cinder[volume.id]
        if record.project != plan.server.project:
            yield f"its {volume.title} belongs to another project"
        if volume.size < overwrite.source.size_gib:
            yield f"Cinder records its {volume.title} as smaller than its backup"
        if backends.is_on_nfs(record):
            yield f"its {volume.title} is on NFS, where a snapshot changes the format that an overwrite assumes"
        # In an unfinished rollback, only the overwrite itself checks this, since an undo may need none.
        if not plan.journal.is_resumed and not all(map(is_temporary, cloud.cinder.list_snapshots_of(volume.id))):
            yield f"its {volume.title} has snapshots, which some of Cinder's drivers destroy with an overwrite"


def _of_devices(plan: RollbackPlan) -> Iterator[str]:
    """Yield the volumes that would change their devices. Nova attaches at the first free name on the image's bus."""
    if not plan.has_local_root:
        return
    prefix = plan.server.root_device.removeprefix("/dev/")[:2]
    local_disks = 2 if plan.server.flavor.swap else 1
    for overwrite in plan.overwrites:
        volume = overwrite.volume
        position = local_disks + [other.id for other in plan.volumes if other.device[:2] == volume.device[:2]].index(
            volume.id
        )
        if not volume.device.startswith(prefix):
            yield f"its {volume.title} has another bus than its root disk, and Nova can't attach it like that again"
        elif volume.device[2:] > chr(ord("a") + position):
            plan.outcome.notes.append(f"Nova may give its {volume.title} an earlier device name than {volume.device}")


def _of_additions(cloud: Cloud, plan: RollbackPlan) -> Iterator[str]:
    additions = [source for source in plan.additions if not source.old.is_root]
    if not additions:
        return
    offer = VolumeOffer(cloud, plan.server.project)
    missing = offer.match(additions, {}) or VolumePlacement(cloud, plan.server.availability_zone).place(additions)
    if not plan.journal.is_resumed:  # a killed run's volume may have taken its quota already
        missing = missing or reserve(offer.free_quota, offer.count_quota(additions))
    yield from (f"a new volume lacks {phrase}" for phrase in missing)
