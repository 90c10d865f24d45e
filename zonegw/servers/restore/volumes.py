"""Creates the volumes of one server from their backups, with no more rights than a member of its project has.

A new volume has a mark in its metadata until its server is finished, so a repeated run finds it. It also has the
backup's properties until just before Nova gets it. No guest has written to a volume that has both, so a restore may
delete it.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from enum import Enum, auto

from msgspec.structs import replace

from raftreg.model.server_description import DESCRIBED
from raftreg.service.human_values import listed
from zonegw.openstack_client.service import Token
from zonegw.servers.adapters.cinder_records import CinderVolume, NewVolume
from zonegw.servers.adapters.client import ignoring, seconds_of
from zonegw.servers.adapters.cloud import Cloud
from zonegw.servers.adapters.nova_records import BlockDevice
from zonegw.servers.errors import Refused, ServerError
from zonegw.servers.jobs import poll
from zonegw.servers.model.backups import is_nova_id
from zonegw.servers.model.description import DRILL
from zonegw.servers.model.volumes import DISK_ID, SOURCE, UNFINISHED, Volume
from zonegw.servers.restore.downloads import DownloadLimit, describe_space
from zonegw.servers.restore.volume_plan import VolumePlan

# Nova reserves the volumes of a new server before it shows the server.
_RESERVED_MAX_S = 30
# The statuses with which Cinder refuses a key or value of image metadata.
_INVALID_METADATA = 400, 413


class UnreadableBackup(ServerError):
    """Cinder can't create a volume from a backup, although it can create the same volume without data."""


class _DownloadOrBackendFailed(ServerError):
    """Cinder could not create the volume of `plan`, and the cause may be the backup or a lack of capacity."""

    def __init__(self, message: str, plan: VolumePlan) -> None:
        super().__init__(message)
        self.plan = plan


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

    def __init__(self, cloud: Cloud, project: str, timeout_s: int, downloads: DownloadLimit) -> None:
        self._cloud = cloud
        self._cinder = cloud.cinder
        self._project = project
        self._timeout_s = timeout_s
        self._downloads = downloads

    @property
    def _token(self) -> Token:
        return self._cloud.keystone.member_token(self._project)

    def restore(self, plans: Sequence[VolumePlan], notes: list[str]) -> list[BlockDevice]:
        """Create the planned volumes that don't exist yet, and return the block devices of all of them for Nova."""
        if not plans:
            return []
        earlier = self._list_restored(plans)
        reused_ids = [self._find_shared(plan) or self._choose_reusable(plan, earlier, notes) for plan in plans]
        for volume in earlier:
            if volume.status == "reserved" and UNFINISHED in volume.metadata:
                self._release_reservations(volume.id)
            if volume.id in reused_ids:
                continue
            if _is_unused(volume):
                self.delete(volume.id)
            elif not volume.attachments:
                notes.append(
                    f"volume {volume.id} is left from an earlier restore, and may have data that no backup holds"
                )
        ids = []
        for plan, reused_id in zip(plans, reused_ids, strict=True):
            ids.append(reused_id or self._create_marked(plan))
        return self._make_attachable(plans, ids, notes)

    def create_for_rollback(self, plan: VolumePlan, since_s: float, notes: list[str]) -> str:
        """Create the planned volume, and return its ID once it can be attached. It deletes no earlier volume.

        A killed run's volume is used if it was created after `since_s`, which no tenant can make an older one claim.
        """
        user = self._cloud.user
        earlier = (
            volume.id
            for volume in self._cinder.list_volumes(project_id=self._project)
            if volume.id != plan.old.id
            and plan.is_restored_as(volume, user)
            and volume_state(volume) in (VolumeState.DOWNLOADING, VolumeState.AVAILABLE)
            and seconds_of(volume.created_at) >= since_s
        )
        volume_id = next(earlier, None) or self._create_marked(plan)
        self.restore_settings(plan.old, self._await_download(plan, volume_id, notes), notes)
        return volume_id

    def create_for_drill(
        self, plans: Sequence[VolumePlan], name: str, notes: list[str], on_created: Callable[[str], object]
    ) -> list[BlockDevice]:
        """Create new volumes with a drill's mark, and return their block devices. `on_created` gets each new ID.

        Raises UnreadableBackup if a backup is the cause of a failure.
        """
        ids = []
        for plan in plans:
            ids.append(self._create(plan, name, {UNFINISHED: DRILL}))
            on_created(ids[-1])
        try:
            devices = self._make_attachable(plans, ids, notes)
        except _DownloadOrBackendFailed as error:
            # Cinder reports a failed download as a lack of backends too. An empty volume tells the two apart.
            empty_id = self._request(error.plan, NewVolume(error.plan.size_gib, {UNFINISHED: DRILL}, name=name))
            on_created(empty_id)
            if volume_state(self._await_creation(error.plan, empty_id)) is VolumeState.FAILED:
                raise ServerError(f"{error}. An empty volume fails too, so the backends are the cause") from error
            raise UnreadableBackup(
                f"its backup {error.plan.backup.id} can't be read, while an empty volume works: {error}"
            ) from error
        return [replace(device, delete_on_termination=False) for device in devices]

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
                    raise ServerError(
                        f"volume {volume_id} can't be deleted: it is {volume.status}; see `openstack volume show`"
                    )
        raise ServerError(f"Cinder has not deleted volume {volume_id} within --timeout: see the log of cinder-volume")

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

    def _find_shared(self, plan: VolumePlan) -> str | None:
        """Return the ID of the original volume, if it is shared and the project's other servers still use it."""
        volume = self._cinder.find_volume(plan.old.id) if plan.old.multiattach and is_nova_id(plan.old.id) else None
        is_usable = volume and volume.project == self._project and plan.is_restored_as(volume, self._cloud.user)
        return plan.old.id if is_usable else None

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

    def _create_marked(self, plan: VolumePlan) -> str:
        marks = {DISK_ID: plan.old.disk_id, SOURCE: plan.old.id, UNFINISHED: plan.backup.id}
        return self._create(plan, plan.old.name, plan.old.metadata | marks)

    def _create(self, plan: VolumePlan, name: str | None, metadata: dict[str, str]) -> str:
        """Begin to create the volume from its backup, once the download limit allows it, and return its ID."""
        volume = NewVolume(plan.size_gib, metadata, plan.backup.id, name, plan.old.description)
        with self._downloads.admitting(plan.size_gib):
            self._cloud.gateway.grant_access(plan.backup)
            return self._request(plan, volume)

    def _request(self, plan: VolumePlan, volume: NewVolume) -> str:
        """Request `volume` with the plan's type and availability zone, and return its ID."""
        type_id = plan.type.id if plan.type else None
        volume = replace(volume, volume_type=type_id, availability_zone=plan.availability_zone)
        return self._cinder.create_volume(volume, self._token)

    def _make_attachable(self, plans: Sequence[VolumePlan], ids: Sequence[str], notes: list[str]) -> list[BlockDevice]:
        """Wait for the volumes' data, restore their settings, and return their block devices."""
        volumes = [self._await_download(plan, volume_id, notes) for plan, volume_id in zip(plans, ids, strict=True)]
        devices = []
        for plan, volume in zip(plans, volumes, strict=True):
            if _is_unused(volume):
                self.restore_settings(plan.old, volume, notes)
            devices.append(_block_device(plan.old, volume.id))
        return devices

    def _await_download(self, plan: VolumePlan, volume_id: str, notes: list[str]) -> CinderVolume:
        """Return the volume once it has its data, and note any copy in Cinder's cache. A failed volume is deleted."""
        volume = self._await_creation(plan, volume_id)
        if volume_id == plan.old.id:  # the shared original must never be deleted
            return volume
        if volume_state(volume) is VolumeState.FAILED:
            error = self._diagnose(plan, volume_id)
            with suppress(ServerError):
                self.delete(volume_id)
            raise error
        if copy_ids := [copy.id for copy in self._cinder.list_cached_copies(volume)]:
            notes.append(
                f"Cinder's image-volume cache keeps a copy of its {plan.old.title}: remove it with "
                f"`openstack volume delete {' '.join(copy_ids)}`"
            )
        return volume

    def _await_creation(self, plan: VolumePlan, volume_id: str) -> CinderVolume:
        """Return the volume once its creation has succeeded or failed."""
        for _ in poll(self._timeout_s):
            volume = self._cinder.get_volume(volume_id)
            if volume_state(volume) is not VolumeState.DOWNLOADING:
                return volume
        raise ServerError(
            f"Cinder has not created its {plan.old.title} within --timeout: repeat the command with a longer one, or "
            f"{self._cinder.explain_failure(volume_id, self._token)}"
        )

    def _diagnose(self, plan: VolumePlan, volume_id: str) -> ServerError:
        """Build the error for a volume that Cinder could not create, with the remedy that Cinder's messages suggest."""
        problem = (
            f"Cinder could not create its {plan.old.title}: {self._cinder.explain_failure(volume_id, self._token)}"
        )
        space = describe_space(plan.size_gib)
        messages = self._cinder.list_messages(volume_id, self._token)
        if any(message.is_lack_of_conversion_space for message in messages):
            return ServerError(
                f"{problem}. It needs {space}: enlarge that directory, or lower --parallel-gib if other volumes have "
                "filled it, and repeat the command"
            )
        if not messages:  # Cinder leaves none if it fails after the download, as when its second copy finds no space
            return ServerError(f"{problem}. Check that its backend works, and that it has {space}")
        return _DownloadOrBackendFailed(
            f"{problem}. Check cinder-scheduler's log for a lack of capacity, and the gateway's for a failed download. "
            "A download that outlasts a token needs [service_user] in cinder.conf",
            plan,
        )

    def restore_settings(self, old: Volume, volume: CinderVolume, notes: list[str]) -> None:
        """Give a volume that has just got a backup's data its old flags, and replace the backup's properties with its
        old image metadata.
        """
        token = self._token
        kept_keys = self._set_image_metadata(volume, old.image_metadata)
        if lost_keys := old.image_metadata.keys() - kept_keys:
            notes.append(f"its {old.title} lacks the image metadata {listed(sorted(lost_keys))}, which Cinder refuses")
        if not (old.bootable or old.is_root):
            self._cinder.clear_bootable(volume.id, token)
        if (
            old.read_only and not volume.is_read_only
        ):  # an overwrite keeps the flag, and a shelved server's can't be set
            self._cinder.set_read_only(volume.id, token)
        inherited = volume.image_properties.keys() - kept_keys
        # DESCRIBED goes last, because it makes a repeated run do all of this again.
        for key in sorted(inherited, key=lambda key: (key == DESCRIBED, key)):
            self._cinder.unset_image_metadata(volume.id, key, token)

    def _set_image_metadata(self, volume: CinderVolume, metadata: dict[str, str]) -> set[str]:
        """Set as much of the image metadata as Cinder accepts, and return the keys that now have their values.

        A volume inherits any property from an image, but Cinder's API refuses some, such as a key with `@`.
        """
        if not metadata:
            return set()
        with ignoring(*_INVALID_METADATA):
            self._cinder.set_image_metadata(volume.id, metadata, self._token)
            return set(metadata)
        kept_keys = {key for key, _ in metadata.items() & volume.image_properties.items()}
        for key in sorted(metadata.keys() - kept_keys):
            with ignoring(*_INVALID_METADATA):
                self._cinder.set_image_metadata(volume.id, {key: metadata[key]}, self._token)
                kept_keys.add(key)
        return kept_keys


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
