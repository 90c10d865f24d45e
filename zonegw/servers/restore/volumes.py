"""Creates the volumes of one server from their backups, with no more rights than a member of its project has.

A new volume has a mark in its metadata until its server is finished, so a repeated run finds it. It also has the
backup's properties until just before Nova gets it. No guest has written to a volume that has both, so a restore may
delete it.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from enum import Enum, auto

from msgspec.structs import replace

from raftreg.model.server_description import DESCRIBED
from zonegw.servers.adapters.cinder_records import CinderVolume, NewVolume
from zonegw.servers.adapters.client import Token
from zonegw.servers.adapters.cloud import Cloud
from zonegw.servers.adapters.nova_records import BlockDevice
from zonegw.servers.errors import Refused, ServerError
from zonegw.servers.jobs import poll
from zonegw.servers.model.backups import is_nova_id
from zonegw.servers.model.description import DRILL
from zonegw.servers.model.volumes import DISK_ID, SOURCE, UNFINISHED, Volume
from zonegw.servers.restore.volume_plan import VolumePlan

# Nova reserves the volumes of a new server before it shows the server.
_RESERVED_MAX_S = 30


class UnreadableBackup(ServerError):
    """Cinder has accepted a backup, but could not create a volume from it."""


class VolumeState(Enum):
    """The condition of a volume that a restore or drill has created."""

    DOWNLOADING = auto()
    AVAILABLE = auto()
    FAILED = auto()
    RELEASING = auto()  # it is being detached or deleted
    HELD = auto()  # any other status, such as attached or reserved


def volume_state(volume: CinderVolume) -> VolumeState:
    match volume.status:
        case "creating" | "downloading":
            return VolumeState.DOWNLOADING
        case "available":
            return VolumeState.AVAILABLE
        case "error":
            return VolumeState.FAILED
        case "detaching" | "deleting":
            return VolumeState.RELEASING
    return VolumeState.HELD


def _is_unused(volume: CinderVolume) -> bool:
    """Return whether the volume is unfinished, and no guest can have written to it."""
    if UNFINISHED not in volume.metadata:
        return False
    match volume_state(volume):
        case VolumeState.DOWNLOADING:
            return True
        case VolumeState.AVAILABLE:
            return DESCRIBED in volume.image_properties
        case VolumeState.FAILED:
            return not volume.image_id
    return False


def surviving_originals(plans: Sequence[VolumePlan], existing: Sequence[CinderVolume]) -> Iterator[str]:
    """Yield a note on each earlier version of a planned volume that still exists here, since both get the same name."""
    for plan in plans:
        for volume in existing:
            is_related = plan.old.disk_id in (volume.id, volume.metadata.get(DISK_ID))
            if is_related and volume.metadata.get(SOURCE) != plan.old.id and volume.status != "deleting":
                yield f"its former volume {volume.id} still exists here: the server gets a new one from the backup"


def list_drill_volumes(cloud: Cloud) -> list[CinderVolume]:
    """Return the volumes of this user's drills, in all projects."""

    def is_of_drill(volume: CinderVolume) -> bool:
        has_mark = volume.metadata.get(UNFINISHED) == DRILL and SOURCE not in volume.metadata
        return has_mark and volume.user_id == cloud.user and (volume.name or "").startswith(f"{DRILL}-")

    if not cloud.cinder.exists:
        return []
    return list(filter(is_of_drill, cloud.cinder.list_volumes(metadata=str({UNFINISHED: DRILL}))))


class VolumeCreator:
    """Creates and deletes the volumes of a restore or drill in one project. Methods raise ServerError."""

    def __init__(self, cloud: Cloud, project: str, timeout_s: int, availability_zone: str | None) -> None:
        self._cloud = cloud
        self._cinder = cloud.cinder
        self._project = project
        self._timeout_s = timeout_s
        self._zone = availability_zone

    @property
    def _token(self) -> Token:
        return self._cloud.keystone.member_token(self._project)

    def restore(self, plans: Sequence[VolumePlan], notes: list[str]) -> list[BlockDevice]:
        """Create the planned volumes that don't exist yet, and return the block devices of all of them for Nova."""
        if not plans:
            return []
        earlier = self._list_restored(plans)
        reused_ids = [self._choose_reusable(plan, earlier, notes) for plan in plans]
        for volume in earlier:
            if volume.status == "reserved" and UNFINISHED in volume.metadata:
                self._release_reservations(volume.id)
            if volume.id in reused_ids:
                continue
            if _is_unused(volume):
                self.delete(volume.id)
            elif not volume.attachments:
                notes.append(f"volume {volume.id} is left from an earlier restore: delete it if it is not needed")
        notes += surviving_originals(plans, self._cinder.list_volumes(project_id=self._project))
        ids = []
        for plan, reused_id in zip(plans, reused_ids, strict=True):
            marks = {DISK_ID: plan.old.disk_id, SOURCE: plan.old.id, UNFINISHED: plan.backup.id}
            ids.append(reused_id or self._create(plan, plan.old.name, plan.old.metadata | marks))
        return self._make_attachable(plans, ids)

    def create_for_drill(
        self, plans: Sequence[VolumePlan], name: str, on_created: Callable[[str], object]
    ) -> list[BlockDevice]:
        """Create new volumes with a drill's mark, and return their block devices. `on_created` gets each new ID."""
        ids = []
        for plan in plans:
            ids.append(self._create(plan, name, {UNFINISHED: DRILL}))
            on_created(ids[-1])
        return [replace(device, delete_on_termination=False) for device in self._make_attachable(plans, ids)]

    def finish(self, plans: Sequence[VolumePlan], attached_ids: Sequence[str]) -> None:
        """Unmark the server's volumes, and delete unused duplicates that a killed run's late request has created."""
        if not plans:
            return
        for volume in self._list_restored(plans):
            if volume.id in attached_ids and UNFINISHED in volume.metadata:
                self._cinder.delete_metadata(volume.id, UNFINISHED, self._token)
            elif _is_unused(volume):
                self.delete(volume.id)

    def delete(self, volume_id: str) -> None:
        """Delete a volume that a restore or drill has created, and wait until it is gone."""
        for _ in poll(self._timeout_s):
            volume = self._cinder.find_volume(volume_id)
            if volume is None:
                return
            match volume_state(volume):
                case VolumeState.AVAILABLE | VolumeState.FAILED:
                    try:
                        self._cinder.delete("volume", volume_id, self._token)
                    except Refused:
                        if self._cinder.find_volume(volume_id) == volume:  # else another request was faster
                            raise
                case VolumeState.HELD:
                    raise ServerError(f"volume {volume_id} can't be deleted: it is {volume.status}")
        raise ServerError(f"Cinder has not deleted volume {volume_id} within --timeout")

    def _list_restored(self, plans: Sequence[VolumePlan]) -> list[CinderVolume]:
        """Return this user's restored copies of the planned volumes, from any backup. Waits for running deletes."""
        old_ids = {plan.old.id for plan in plans}
        restored = []
        for volume in self._cinder.list_volumes(project_id=self._project):
            if volume.user_id != self._cloud.user or volume.metadata.get(SOURCE) not in old_ids:
                continue
            if volume.status == "deleting":  # it still takes quota
                self.delete(volume.id)
            else:
                restored.append(volume)
        return restored

    def _choose_reusable(self, plan: VolumePlan, earlier: Sequence[CinderVolume], notes: list[str]) -> str | None:
        """Return the ID of an earlier volume that fulfils the plan, preferably a volume that a guest may have used."""
        user = self._cloud.user
        usable = [volume for volume in earlier if plan.is_restored_as(volume, user) and volume.status != "error"]
        if not usable:
            return None
        chosen = min(usable, key=lambda volume: (_is_unused(volume), volume.created_at))
        backups_in_use = [volume.image_id for volume in usable if volume.attachments]
        if backups_in_use and plan.backup.id not in backups_in_use:
            notes.append(f"it gets the shared volume {chosen.id} as another server uses it, not as in this backup")
        return chosen.id

    def _release_reservations(self, volume_id: str) -> None:
        """Delete the volume's reservations for servers that don't exist. Nova leaves them when it refuses a server."""
        for reservation in self._cinder.list_reservations(volume_id, self._token):
            if not is_nova_id(reservation.server_id):
                continue
            if not any(self._cloud.nova.find_server(reservation.server_id) for _ in poll(_RESERVED_MAX_S)):
                self._cinder.delete_attachment(reservation.id, self._token)

    def _create(self, plan: VolumePlan, name: str | None, metadata: dict[str, str]) -> str:
        """Begin to create the volume from its backup, and return its ID."""
        self._cloud.gateway.grant_access(plan.backup)
        volume = NewVolume(
            image_id=plan.backup.id,
            size=plan.size_gib,
            metadata=metadata,
            name=name,
            description=plan.old.description,
            volume_type=plan.type_id,
            availability_zone=self._availability_zone(),
        )
        return self._cinder.create_volume(volume, self._token)

    def _availability_zone(self) -> str | None:
        """Return the server's availability zone if Cinder has it too. Nova may refuse volumes of another zone."""
        zone = (self._zone or "").partition(":")[0]
        return zone if zone and zone in self._cinder.list_availability_zones() else None

    def _make_attachable(self, plans: Sequence[VolumePlan], ids: Sequence[str]) -> list[BlockDevice]:
        """Wait for the volumes' data, restore their settings, and return their block devices."""
        volumes = list(map(self._await_download, plans, ids))
        devices = []
        for plan, volume in zip(plans, volumes, strict=True):
            if _is_unused(volume):
                self._restore_settings(plan.old, volume)
            devices.append(_block_device(plan.old, volume.id))
        return devices

    def _await_download(self, plan: VolumePlan, volume_id: str) -> CinderVolume:
        for _ in poll(self._timeout_s):
            volume = self._cinder.get_volume(volume_id)
            state = volume_state(volume)
            if state is VolumeState.FAILED:
                reason = self._cinder.explain_failure(volume_id, self._token)
                with suppress(ServerError):
                    self.delete(volume_id)
                raise UnreadableBackup(f"Cinder could not create its {plan.old.title}: {reason}")
            if state is not VolumeState.DOWNLOADING:
                return volume
        raise ServerError(f"Cinder has not created its {plan.old.title} within --timeout; it goes on")

    def _restore_settings(self, old: Volume, volume: CinderVolume) -> None:
        """Give a new volume its old flags, and replace the backup's properties with its old image metadata."""
        token = self._token
        if old.image_metadata:
            self._cinder.set_image_metadata(volume.id, old.image_metadata, token)
        if not (old.bootable or old.is_root):
            self._cinder.clear_bootable(volume.id, token)
        if old.read_only:
            self._cinder.set_read_only(volume.id, token)
        inherited = volume.image_properties.keys() - old.image_metadata.keys()
        # DESCRIBED goes last, because it makes a repeated run do all of this again.
        for key in sorted(inherited, key=lambda key: (key == DESCRIBED, key)):
            self._cinder.unset_image_metadata(volume.id, key, token)


def _block_device(old: Volume, volume_id: str) -> BlockDevice:
    return BlockDevice(
        uuid=volume_id,
        source_type="volume",
        destination_type="volume",
        boot_index=old.boot_index,
        delete_on_termination=old.delete_on_termination,
        disk_bus=old.bus,
        device_type=old.device_type,
        tag=old.tag,
    )
