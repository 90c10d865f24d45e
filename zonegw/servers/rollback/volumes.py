"""Overwrites, adds and removes the volumes of a rollback.

The journal names a volume before it is overwritten, so an undo knows which are untouched. It also records the end of
each overwrite, so a repeated run knows which are done.
"""

from msgspec.structs import replace

from zonegw.servers.adapters.cinder_records import CinderVolume
from zonegw.servers.errors import Refused, ServerError
from zonegw.servers.jobs import poll
from zonegw.servers.log import log
from zonegw.servers.model.rollbacks import Progress
from zonegw.servers.model.volumes import UNFINISHED, Volume
from zonegw.servers.restore.builder import Builder
from zonegw.servers.restore.downloads import describe_space
from zonegw.servers.restore.volume_plan import VolumePlan
from zonegw.servers.rollback.attachments import Attachments
from zonegw.servers.rollback.display import Display
from zonegw.servers.rollback.plan import Overwrite, RollbackPlan
from zonegw.servers.rollback.server import LockedServer
from zonegw.servers.rollback.states import States


def is_untouched(volume: CinderVolume, progress: Progress) -> bool:
    """Return whether the unfinished rollback has certainly not begun to overwrite the volume."""
    return volume.id not in progress.begun and volume.status not in ("downloading", "error")


class VolumeChanges:
    """Changes the volumes of one plan, once its journal has their saved state. Methods raise ServerError."""

    def __init__(
        self,
        builder: Builder,
        plan: RollbackPlan,
        server: LockedServer,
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
        self._journal = plan.journal

    # Observing.

    def _has_data(self, volume: CinderVolume, source: VolumePlan) -> bool:
        progress = self._journal.progress
        if progress.is_undone_by(self._plan.target.backup.id) and is_untouched(volume, progress):
            return True
        return progress.has_filled(volume.id, source.backup.id)

    def _is_done(self, overwrite: Overwrite) -> bool:
        volume = self._cinder.get_volume(overwrite.volume.id)
        is_in_place = volume.status == "in-use" or not self._plan.has_local_root
        is_in_place = is_in_place and volume.id in self._attachments.list_ids()
        return is_in_place and self._has_data(volume, overwrite.source)

    def _is_added(self, source: VolumePlan) -> bool:
        return self._journal.progress.added.get(source.old.id) in self._attachments.list_ids()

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
        if not all(map(self._is_added, plan.additions)):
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
        """Overwrite the volumes of the shelved server, which stay reserved for it, and add and detach others."""
        self._attach_detached(except_overwrites=False)
        for source in self._plan.additions:
            self._add(source)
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

    def _add(self, source: VolumePlan) -> None:
        if self._is_added(source):
            return
        self._display.begin(f"add {_label(source.old)} ({source.size_gib} GiB)")
        progress = self._journal.progress
        volume_id = progress.added.get(source.old.id)
        if not (volume_id and self._cinder.find_volume(volume_id)):
            saved = self._gateway.find_image(progress.undo)
            since_s = saved.created_s if saved else self._gateway.now_s()
            volume_id = self._creator.create_for_rollback(source, since_s, self._plan.outcome.notes)
            filled = _with_overwrite(progress, volume_id, source, is_done=True)
            self._journal.record(replace(filled, added=progress.added | {source.old.id: volume_id}))
        self._cinder.delete_metadata(volume_id, UNFINISHED, self._server.token)
        self._attachments.attach(replace(source.old, id=volume_id))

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
        source = overwrite.source
        if self._has_data(volume, source):
            return
        self._display.begin(f"overwrite {_label(overwrite.volume)} ({source.size_gib} GiB)")
        is_resumed = volume.status == "downloading" and self._journal.progress.begun.get(volume.id) == source.backup.id
        if volume.status == "downloading":  # for a killed run
            log.warning("waiting for Cinder; if it no longer works on volume %s, set its state to `error`", volume.id)
        volume = self._await_download(overwrite.volume)
        if not is_resumed or (volume.status, volume.image_id) != (idle_status, source.backup.id):
            volume = self._reimage(overwrite, volume, idle_status)
        self._creator.restore_settings(overwrite.volume, volume, self._plan.outcome.notes)
        self._journal.record(_with_overwrite(self._journal.progress, volume.id, source, is_done=True))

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
        earlier = self._journal.progress
        self._journal.record(_with_overwrite(earlier, volume.id, source, is_done=False))
        if volume.status == "error":  # after an overwrite, Cinder returns to the status from before it
            self._cinder.reset_status("volume", volume.id, idle_status)
        try:
            self._cinder.reimage(volume.id, source.backup.id, token)
        except Refused as error:
            self._revert_refused(volume, earlier, idle_status, error)
            raise
        volume = self._await_download(overwrite.volume)
        if (volume.status, volume.image_id) != (idle_status, source.backup.id):
            raise ServerError(
                f"Cinder could not overwrite its {overwrite.volume.title}: search the log of cinder-volume for that "
                f"ID. It needs {describe_space(source.size_gib)}"
            )
        return volume

    def _revert_refused(self, before: CinderVolume, earlier: Progress, idle_status: str, error: Refused) -> None:
        """Reset a volume's status after Cinder has refused to overwrite it, and return to the `earlier` progress if
        it is intact.
        """
        status = self._cinder.get_volume(before.id).status
        is_intact = error.is_definite and before.id not in earlier.begun and before.status == idle_status
        # If Cinder can't look up the image, it leaves the volume `downloading`. With 400, another request may run.
        if error.status in (403, 404, 500) and status == "downloading":
            status = idle_status if is_intact else "error"
            self._cinder.reset_status("volume", before.id, status)
        if is_intact and status == idle_status:
            self._journal.record(earlier)

    def _await_download(self, volume: Volume) -> CinderVolume:
        for _ in poll(self._timeout_s):
            record = self._cinder.get_volume(volume.id)
            if record.status != "downloading":
                return record
        raise ServerError(
            f"Cinder has not overwritten its {volume.title} within --timeout. If cinder-volume was restarted, "
            f"run `openstack volume set --state error {volume.id}`"
        )


def _with_overwrite(progress: Progress, volume_id: str, source: VolumePlan, *, is_done: bool) -> Progress:
    """Return the progress in which the volume gets the backup of `source`, or has got it."""
    done = [other for other in progress.done if other != volume_id]
    if is_done:
        done.append(volume_id)
    return replace(progress, begun=progress.begun | {volume_id: source.backup.id}, done=done)


def _label(volume: Volume) -> str:
    return f"volume {volume.name or volume.id:.40}"
