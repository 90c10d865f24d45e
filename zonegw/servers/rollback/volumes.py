"""Overwrites, adds and removes the volumes of a rollback.

A volume gets a mark before it is overwritten, so an undo knows which are untouched. Afterwards the mark has the ID of
the saved state, so a repeated run knows which are done.
"""

from msgspec.structs import replace

from raftreg.model.server_description import DESCRIBED
from raftreg.model.server_disks import POINT
from zonegw.servers.adapters.cinder_records import CinderVolume
from zonegw.servers.adapters.gateway import Gateway
from zonegw.servers.errors import Refused, ServerError
from zonegw.servers.jobs import poll
from zonegw.servers.log import log
from zonegw.servers.model.backups import is_nova_id
from zonegw.servers.model.volumes import ROLLED_BACK, SOURCE, UNFINISHED, Volume
from zonegw.servers.restore.builder import Builder
from zonegw.servers.restore.downloads import describe_space
from zonegw.servers.restore.volume_plan import VolumePlan
from zonegw.servers.rollback.attachments import Attachments
from zonegw.servers.rollback.display import Display
from zonegw.servers.rollback.plan import Overwrite, RollbackPlan
from zonegw.servers.rollback.progress import Progress
from zonegw.servers.rollback.server import LockedServer
from zonegw.servers.rollback.states import States

_BEGUN = "begun"


def is_untouched(gateway: Gateway, volume: CinderVolume, progress: Progress) -> bool:
    """Return whether the unfinished rollback has certainly not begun to overwrite the volume."""
    if ROLLED_BACK in volume.metadata or volume.status in ("downloading", "error"):
        return False
    return not is_from_point(gateway, volume, progress.target)


def is_from_point(gateway: Gateway, volume: CinderVolume, root_backup_id: str) -> bool:
    """Return whether Cinder last filled the volume from the recovery point that has this backup of a root disk.

    This shows an overwrite whose mark a tenant has removed. An earlier rollback to the same point looks the same.
    """
    if volume.image_id == root_backup_id:
        return True
    source = gateway.find_image(volume.image_id) if is_nova_id(volume.image_id) else None
    if source is None or not (point := source.properties.get(POINT)):
        return False
    root = gateway.find_image(root_backup_id)
    return root is not None and point == root.properties.get(POINT)


class VolumeChanges:
    """Changes the volumes of one plan, once `progress` has their saved state. Methods raise ServerError."""

    def __init__(
        self,
        builder: Builder,
        plan: RollbackPlan,
        server: LockedServer,
        progress: Progress,
        states: States,
        display: Display,
    ) -> None:
        self._cinder = builder.cloud.cinder
        self._attachments = Attachments(builder.cloud, server, builder.timeout_s)
        self._states = states
        self._display = display
        self._timeout_s = builder.timeout_s
        self._creator = builder.volumes(plan.server.project)
        self._plan = plan
        self._server = server
        self._gateway = builder.cloud.gateway
        self._progress = progress
        self._saved = progress.saved
        self._is_undo = progress.is_undone_by(plan.target.backup.id)

    # Observing.

    def _has_data(self, volume: CinderVolume, source: VolumePlan) -> bool:
        if self._is_undo and ROLLED_BACK not in volume.metadata:
            return is_untouched(self._gateway, volume, self._progress)
        return volume.metadata.get(ROLLED_BACK) == self._saved and volume.image_id == source.backup.id

    def _is_done(self, overwrite: Overwrite) -> bool:
        volume = self._cinder.get_volume(overwrite.volume.id)
        is_in_place = volume.status == "in-use" or not self._plan.has_local_root
        is_in_place = is_in_place and volume.id in self._attachments.list_ids()
        return is_in_place and self._has_data(volume, overwrite.source) and DESCRIBED not in volume.image_properties

    def _find_added(self, source: VolumePlan) -> CinderVolume | None:
        attached = map(self._cinder.get_volume, self._attachments.list_ids())
        return next((volume for volume in attached if volume.metadata.get(SOURCE) == source.old.id), None)

    def _list_detached(self) -> list[Volume]:
        """Return the volumes that the server must have afterwards, but that a killed run has detached."""
        attached = self._attachments.list_ids()
        kept = (volume for volume in self._plan.volumes if volume not in self._plan.removals)
        return [volume for volume in kept if volume.id not in attached]

    def needs_stopped(self) -> bool:
        plan = self._plan
        if self._list_detached():
            return True
        if any(volume.id in self._attachments.list_ids() for volume in plan.removals):
            return True
        if any(not added or UNFINISHED in added.metadata for added in map(self._find_added, plan.additions)):
            return True
        return plan.has_local_root and not all(map(self._is_done, plan.overwrites))

    def needs_shelved(self) -> bool:
        return not self._plan.has_local_root and not all(map(self._is_done, self._plan.overwrites))

    # Acting.

    def change_attached(self) -> None:
        """Change the volumes of the stopped server. They are detached one at a time, so that they keep their order."""
        plan = self._plan
        self._attach_detached(except_overwrites=plan.has_local_root)
        for source in plan.additions:
            self._add(source)
        attached = self._attachments.list_ids()
        for overwrite in sorted(plan.overwrites, key=lambda overwrite: overwrite.volume.id in attached):
            if plan.has_local_root and not self._is_done(overwrite):
                self._overwrite_detached(overwrite)
        self._detach_removals()

    def change_reserved(self) -> None:
        """Overwrite the volumes of the shelved server, which stay reserved for it, and detach those to remove."""
        self._attach_detached(except_overwrites=False)
        for overwrite in self._plan.overwrites:
            self._overwrite(overwrite, "reserved")
        self._detach_removals()

    def _attach_detached(self, *, except_overwrites: bool) -> None:
        overwritten = [overwrite.volume for overwrite in self._plan.overwrites]
        for volume in self._list_detached():
            if not (except_overwrites and volume in overwritten):
                self._display.begin(f"attach {_label(volume)}")
                self._attachments.attach(volume)

    def _detach_removals(self) -> None:
        for volume in self._plan.removals:
            self._display.begin(f"detach {_label(volume)}")
            self._attachments.detach(volume)

    def remove_marks(self) -> None:
        for volume in map(self._cinder.get_volume, self._attachments.list_ids()):
            if ROLLED_BACK in volume.metadata:
                self._cinder.delete_metadata(volume.id, ROLLED_BACK, self._server.token)

    def _add(self, source: VolumePlan) -> None:
        added = self._find_added(source)
        if added and UNFINISHED not in added.metadata:
            return
        self._display.begin(f"add {_label(source.old)} ({source.size_gib} GiB)")
        volume_id = added.id if added else self._creator.restore([source], self._plan.outcome.notes)[0].uuid
        self._attachments.attach(replace(source.old, id=volume_id))
        self._cinder.set_metadata(volume_id, {ROLLED_BACK: self._saved}, self._server.token)
        self._creator.finish([source], [volume_id])

    def _overwrite_detached(self, overwrite: Overwrite) -> None:
        self._attachments.await_settled(overwrite.volume)
        if not self._is_done(overwrite):
            self._states.check_both()
            self._attachments.detach(overwrite.volume)
            self._overwrite(overwrite, "available")
            self._attachments.attach(overwrite.volume)

    def _overwrite(self, overwrite: Overwrite, idle_status: str) -> None:
        """Give an unused volume the backup's data, unless it has them, and then its own flags and image metadata."""
        volume = self._cinder.get_volume(overwrite.volume.id)
        backup_id = overwrite.source.backup.id
        if not self._has_data(volume, overwrite.source):
            self._display.begin(f"overwrite {_label(overwrite.volume)} ({overwrite.source.size_gib} GiB)")
            was_downloading = volume.status == "downloading"  # for a killed run
            if was_downloading:
                log.warning(
                    "waiting for Cinder; if it no longer works on volume %s, set its state to `error`", volume.id
                )
            volume = self._await_download(overwrite.volume)
            if not was_downloading or (volume.status, volume.image_id) != (idle_status, backup_id):
                volume = self._reimage(overwrite, volume, idle_status)
            self._cinder.set_metadata(volume.id, {ROLLED_BACK: self._saved}, self._server.token)
        if DESCRIBED in volume.image_properties:
            self._creator.restore_settings(overwrite.volume, volume, self._plan.outcome.notes)

    def _reimage(self, overwrite: Overwrite, volume: CinderVolume, idle_status: str) -> CinderVolume:
        token = self._server.token
        source = overwrite.source
        if volume.attachments or volume.status not in (idle_status, "error"):
            raise ServerError(f"its {overwrite.volume.title} is {volume.status}, so something else uses it: end that")
        if snapshots := self._cinder.list_snapshots_of(volume.id):
            raise ServerError(
                f"its {overwrite.volume.title} has the new snapshot {snapshots[0].id}, which an overwrite may destroy"
            )
        self._states.check_both()
        self._cinder.set_metadata(volume.id, {ROLLED_BACK: _BEGUN}, token)
        if volume.status == "error":  # after an overwrite, Cinder returns to the status from before it
            self._cinder.reset_status("volume", volume.id, idle_status)
        try:
            self._cinder.reimage(volume.id, source.backup.id, token)
        except Refused as error:
            self._revert_refused(volume, idle_status, error)
            raise
        volume = self._await_download(overwrite.volume)
        if (volume.status, volume.image_id) != (idle_status, source.backup.id):
            raise ServerError(
                f"Cinder could not overwrite its {overwrite.volume.title}: search the log of cinder-volume for that "
                f"ID. It needs {describe_space(source.size_gib)}"
            )
        return volume

    def _revert_refused(self, before: CinderVolume, idle_status: str, error: Refused) -> None:
        """Reset a volume's status after Cinder has refused to overwrite it, and remove its mark if it is intact."""
        status = self._cinder.get_volume(before.id).status
        is_intact = error.is_definite and ROLLED_BACK not in before.metadata and before.status == idle_status
        # If Cinder can't look up the image, it leaves the volume `downloading`. With 400, another request may run.
        if error.status in (403, 404, 500) and status == "downloading":
            status = idle_status if is_intact else "error"
            self._cinder.reset_status("volume", before.id, status)
        if is_intact and status == idle_status:
            self._cinder.delete_metadata(before.id, ROLLED_BACK, self._server.token)

    def _await_download(self, volume: Volume) -> CinderVolume:
        for _ in poll(self._timeout_s):
            record = self._cinder.get_volume(volume.id)
            if record.status != "downloading":
                return record
        raise ServerError(
            f"Cinder has not overwritten its {volume.title} within --timeout. If cinder-volume was restarted, "
            f"run `openstack volume set --state error {volume.id}`"
        )


def _label(volume: Volume) -> str:
    return f"volume {volume.name or volume.id:.40}"
