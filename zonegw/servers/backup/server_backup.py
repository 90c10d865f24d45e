"""The backup of one server: observes the server, and takes the step that `next_step` chooses.

The command stores no state. It learns from the images and from Nova's task what an earlier run has begun.
"""

import random
import time
from collections.abc import Collection
from contextlib import suppress
from dataclasses import replace

from raftreg.model.server_disks import DISK_ID, was_quiesced
from raftreg.service.human_values import counted
from zonegw.servers.adapters.cloud import Cloud
from zonegw.servers.adapters.nova_records import Server
from zonegw.servers.backup import attached_volumes
from zonegw.servers.backup.attached_volumes import AttachedVolumes
from zonegw.servers.backup.backends import Backends
from zonegw.servers.backup.deleted_servers import GONE
from zonegw.servers.backup.findings import lacks_of
from zonegw.servers.backup.free_text import TextFilter
from zonegw.servers.backup.hosts import Hosts
from zonegw.servers.backup.new_point import NewPoint
from zonegw.servers.backup.next_step import (
    BACKUP_STATUSES,
    BACKUP_TASKS,
    PointState,
    Situation,
    Step,
    next_step,
    state_of,
)
from zonegw.servers.backup.options import BackupOptions
from zonegw.servers.backup.rotation import OwnBackups, notes_on_holds, predicted_point, read_own_backups, to_delete
from zonegw.servers.backup.server_settings import SettingsReader
from zonegw.servers.backup.temporaries import Temporaries
from zonegw.servers.backup.unfinished_rollbacks import UnfinishedRollbacks
from zonegw.servers.backup.volume_backup import VolumeBackups
from zonegw.servers.backup.volume_retention import VolumeRetention
from zonegw.servers.errors import LOCAL_ROOT, DisksFailed, Interference, Refused, ServerError
from zonegw.servers.jobs import SKIPPED, Outcome, poll
from zonegw.servers.log import log
from zonegw.servers.model.backups import BEFORE_ROLLBACK, Series
from zonegw.servers.model.retention import Point, Policy
from zonegw.servers.model.volumes import Volume, failed_among

DONE = "backed up"
RECENT = "up to date"
DUE = "would back up"
# The longest pause before each further attempt. It is random, so that two runs don't collide again.
_RETRY_PAUSES_S = (5, 10, 15, 30, 60, 120)
_SUSPENDED = "Nova exported its raw disk: if that is in Ceph or LVM, the guest was suspended for the whole export"


class ServerBackups:
    """Backs up the servers of one run, and holds what they share. `deadline_s` is a time of the monotonic clock.

    A process that has other temporary objects passes its `temporaries`, or it would wait for them as for another run's.
    """

    def __init__(
        self,
        cloud: Cloud,
        options: BackupOptions,
        deadline_s: float,
        all_series: Collection[Series] = (),
        temporaries: Temporaries | None = None,
    ) -> None:
        self.cloud = cloud
        self.options = options
        self.deadline_s = deadline_s
        self.current_since_s = cloud.now_s() - options.min_age_s
        self.hosts = Hosts(cloud.nova)
        self.rollbacks = UnfinishedRollbacks(cloud.gateway, all_series)
        self.settings = SettingsReader(cloud)
        self.text_filter = TextFilter(options.omits_free_text, options.selection)
        self.backends = Backends(cloud.cinder)
        self.attached = AttachedVolumes(cloud, self.backends, self._gets_backup)
        self.retention = VolumeRetention(cloud, options, all_series)
        self.temporaries = temporaries or Temporaries(cloud)
        self.volumes = VolumeBackups(cloud, self.attached, self.temporaries, options.timeout_s, deadline_s)
        # A clock that is slightly ahead dates a recent backup after the run's start.
        self._outdated = set() if options.min_age_s else {image.id for own in all_series for image in own.backups}

    def back_up(self, outcome: Outcome) -> None:
        """Back up the outcome's server. Try again after an interference, and without each disk that has failed.

        Raises ServerError, also if only some disks are saved.
        """
        outcome.notes.clear()
        failures: dict[str, str] = {}
        pauses_s = list(_RETRY_PAUSES_S)
        while time.monotonic() < self.deadline_s:
            try:
                return _Attempt(self, outcome, failures).run()
            except DisksFailed as error:
                log.warning("continuing with the other disks: %s", error)
                failures |= error.reasons
            except Interference as error:
                if pauses_s:
                    log.warning("trying again: %s", error)
                    time.sleep(random.uniform(0, pauses_s.pop(0)))
                elif error.volume_id:
                    failures[error.volume_id] = str(error)
                else:
                    raise
        raise ServerError(
            "; ".join([*failures.values(), "the run reached its --deadline before this server was saved"])
        )

    def find_current(self, backups: OwnBackups, new_root: str | None) -> Point | None:
        """Return the point whose root disk is the image `new_root`, or else one within --min-age, or None."""
        point = backups.current(new_root, self.current_since_s, self.cloud.now_s())
        return None if point and point.root.id in self._outdated else point

    def _gets_backup(self, server: Server) -> bool:
        """Return whether this run chooses the server, and can probably back it up."""
        selection = self.options.selection
        if server.status not in BACKUP_STATUSES or (server.image and self.hosts.is_down(server)):
            return False
        return selection.covers(server) and not (
            selection.why_excluded(server) or server.is_drill or self.rollbacks.is_unfinished(server)
        )


class _Attempt:
    """One attempt to give a server a current recovery point, without the disks in `failures`."""

    def __init__(self, shared: ServerBackups, outcome: Outcome, failures: dict[str, str]) -> None:
        self._shared = shared
        self._earlier_failures = failures
        self._cloud = shared.cloud
        self._options = shared.options
        self._outcome = outcome
        self._new_point: NewPoint | None = None
        self._was_refused = False
        self._was_exporting = False
        # The last observation.
        self._backups = OwnBackups([])
        self._unfinished_images: set[str] = set()
        self._volumes: list[Volume] = []
        self._failures = failures
        self._current: Point | None = None
        self._skip_reason: str | None = None

    def run(self) -> None:
        self._watch()
        if self._new_point:
            self._watch()

    def _watch(self) -> None:
        """Take steps until the outcome is ended, or a recovery point is begun. Raises ServerError after the timeout."""
        left_s = self._shared.deadline_s - time.monotonic()
        for waited_s in poll(min(self._options.timeout_s, left_s)):
            server = self._cloud.nova.find_server(self._outcome.server)
            if server is None or server.status == "SOFT_DELETED":
                self._outcome.end(GONE, "it was deleted during the run")
                return
            if self._options.selection.kind != BEFORE_ROLLBACK and self._shared.rollbacks.is_unfinished(server):
                self._outcome.end(
                    SKIPPED, "its rollback has not finished: if none runs, repeat `zonegw server rollback`"
                )
                return
            step = self._choose_step(server, waited_s)
            if step is Step.WAIT:
                self._was_exporting |= (server.task, server.status) == ("image_pending_upload", "ACTIVE")
            elif step is not Step.BEGIN:
                self._end(step, server, has_waited=waited_s > 0)
                return
            elif self._try_to_begin(server):
                return
        assert server is not None
        raise self._time_out(server, "--timeout" if self._options.timeout_s < left_s else "--deadline")

    # Observing.

    def _choose_step(self, server: Server, waited_s: float) -> Step:
        situation = Situation(
            state_of(server),
            self._shared.hosts.state_of(server),
            has_begun=self._new_point is not None,
            waited_s=waited_s,
            is_dry=self._options.is_dry,
        )
        if next_step(situation) is Step.READ_BACKUPS:
            situation = self._observe_backups(server, situation)
        step = next_step(situation)
        log.debug("next step %s in %s", step.name, situation)
        return step

    def _observe_backups(self, server: Server, situation: Situation) -> Situation:
        """Read the server's backups and volumes, and return the situation with their states."""
        self._backups = self._read_backups(server)
        if not self._options.is_dry and self._is_in_progress(server):
            return replace(situation, point=PointState.IN_PROGRESS)
        self._read_volumes(server)
        new_root = self._new_point.images[0] if self._new_point else None
        self._current = self._shared.find_current(self._backups, new_root)
        if self._current and self._backups.stands_for(self._current, self._volumes):
            return replace(situation, point=PointState.CURRENT)
        if not self._new_point:
            self._skip_reason = self._why_unsupported(server)
        return replace(
            situation,
            point=PointState.MAY_FINISH if self._backups.may_finish(self._cloud.now_s()) else PointState.MISSING,
            is_supported=self._skip_reason is None,
            has_local_root=self._root_key == LOCAL_ROOT,
            has_root_failed=self._root_key in self._failures,
        )

    @property
    def _root_key(self) -> str:
        return next((volume.id for volume in self._volumes if volume.is_root), LOCAL_ROOT)

    def _read_backups(self, server: Server) -> OwnBackups:
        return read_own_backups(self._cloud.gateway, server.project, server.id, self._options.selection.kind)

    def _is_in_progress(self, server: Server) -> bool:
        """Return whether another run, or Cinder after a killed run, may still work on the server's volumes."""
        unfinished = self._backups.unfinished_images()
        will_save_volumes = self._options.volumes and server.has_volumes and not self._new_point
        if not (unfinished or will_save_volumes):
            return False
        with suppress(Refused):  # a local root disk needs no Cinder
            if self._shared.temporaries.are_active_for(server.id):
                return True
        # Their run may have finished the images since they were listed, so they are read once more.
        have_changed = unfinished != self._unfinished_images
        self._unfinished_images = unfinished
        return have_changed

    def _read_volumes(self, server: Server) -> None:
        """Read the volumes that the recovery point must list, and note in the outcome what it will lack."""
        if self._new_point:
            self._volumes = self._new_point.volumes
        elif self._options.volumes and server.has_volumes:
            self._volumes, self._failures = self._shared.attached.read(server, self._earlier_failures)
            for volume in failed_among(self._volumes):  # Cinder may not have shown its metadata
                volume.ancestor = volume.ancestor or self._backups.ancestor_of(volume.id)
        else:
            self._volumes = []
        has_vtpm = any(volume.is_root and volume.image_metadata.get("hw_tpm_version") for volume in self._volumes)
        saves_all = self._options.volumes and not any(volume.is_unprotected for volume in self._volumes)
        self._outcome.lacks = lacks_of(server, vtpm=has_vtpm or "vtpm" in self._outcome.lacks, saves_volumes=saves_all)

    def _why_unsupported(self, server: Server) -> str | None:
        if not self._options.volumes and self._boots_from_volume(server):
            return "it boots from a volume, which --no-volumes leaves out"
        if self._shared.hosts.is_bare_metal(server):
            return "Nova can't back up a bare-metal server"
        if server.status in ("SHELVED", "SHELVED_OFFLOADED", "ERROR", "RESCUE", "VERIFY_RESIZE"):
            return f"Nova can't back up a server in the state {server.status}"
        return attached_volumes.why_no_point(server, self._volumes)

    def _boots_from_volume(self, server: Server) -> bool:
        if not server.image:
            return True
        # A server that was created with both an image and a boot volume shows the image.
        attachments = self._cloud.nova.list_attachments(server.id) if server.volumes and server.root_device else []
        return any(attachment.device == server.root_device for attachment in attachments)

    # Acting.

    def _try_to_begin(self, server: Server) -> bool:
        """Begin a recovery point. Return False after a first refusal whose meaning the next poll will show."""
        try:
            self._new_point = self._begin(server)
        except Refused as error:
            # The request may have had its effect, or another client was faster.
            if self._was_refused or not error.may_be_transient:
                raise
            self._was_refused = True
            return False
        self._was_exporting = False
        return True

    def _begin(self, server: Server, *, saves_root: bool = True) -> NewPoint:
        """Upload the server's volumes, and have Nova begin the backup of a local root disk."""
        self._cloud.keystone.check_usable(server.project)
        description, details = self._shared.settings.read(server, self._backups.images.values())
        if self._options.volumes:
            description.volumes = [volume.id for volume in self._volumes if volume.is_unprotected]
            details.volumes = self._volumes
        description.vtpm = "vtpm" in self._outcome.lacks
        description.keep = self._backups.policy_to_record(self._options)
        point = NewPoint(
            self._cloud,
            server,
            self._options.selection.kind,
            description,
            details,
            saves_root=saves_root,
            text_filter=self._shared.text_filter,
        )

        def is_needed() -> bool:
            return self._read_backups(server).images.keys() <= self._backups.images.keys()

        if point.saved:
            self._shared.volumes.save(point, is_needed, is_host_up=not self._shared.hosts.is_down(server))
        else:
            point.begin_local_root()
        self._outcome.notes += point.notes
        return point

    @property
    def _policy(self) -> Policy:
        return self._backups.policy_of_run(self._options, self._cloud.now_s())

    def _end(self, step: Step, server: Server, *, has_waited: bool) -> None:
        """End the server's backup: rotate, predict or skip it. For a step that is a failure, raise ServerError."""
        match step:
            case Step.ROTATE:
                self._rotate(server, DONE if has_waited or self._new_point else RECENT)
            case Step.PREDICT:
                self._predict(server)
            case Step.SKIP:
                self._outcome.end(SKIPPED, self._skip_reason or "")
            case _:
                self._fail_without_root(server, self._explain(step, server))

    def _fail_without_root(self, server: Server, reason: str) -> None:
        """Save the data volumes of a server that gets no recovery point, and raise ServerError with the reasons."""
        data_volumes = [volume for volume in self._volumes if not volume.is_root]
        reasons = [reason, *self._explain_failed(data_volumes)]
        if not self._options.is_dry and any(not volume.omitted for volume in data_volumes):
            for volume in self._volumes:
                if volume.is_root:
                    volume.omitted = "failed"
            try:
                point = self._new_point or self._begin(server, saves_root=False)
                self._report_data_volumes(server, point)
            except Refused as error:
                reasons.append(str(error))
        self._outcome.notes += self._shared.attached.nfs_warnings(failed_among(self._volumes))
        raise ServerError("; ".join(reasons))

    def _report_data_volumes(self, server: Server, point: NewPoint) -> None:
        """Report the volume images that were saved without a root disk, and delete the older ones they replace."""
        backups = self._read_backups(server)
        saved = [image for image in backups.images.values() if image.id in point.images and image.status == "active"]
        images = {image.properties.get(DISK_ID): image.id for image in saved}
        self._outcome.volumes = [volume.row(images.get(volume.disk_id)) for volume in self._volumes]
        for volume in point.saved:
            if image_id := images.get(volume.disk_id):
                self._outcome.notes.append(f"its {volume.title} is saved as image {image_id}, outside a recovery point")
        self._delete_images(server, backups.superseded_volumes())

    def _explain_failed(self, volumes: list[Volume]) -> list[str]:
        """Return the reason for each of the volumes that could not be saved."""
        return [self._failures[volume.id] for volume in failed_among(volumes) if volume.id in self._failures]

    def _explain(self, failure: Step, server: Server) -> str:
        match failure:
            case Step.FAIL_ROOT_DISK:
                return self._failures[self._root_key]
            case Step.FAIL_BUSY:
                return f"it is busy: {server.task or server.status}; repeat the command when that has ended"
            case Step.FAIL_HOST_DOWN:
                return f"its host {server.host} is down"
            case Step.FAIL_HOST_STUCK:
                return f"its host {server.host} is given up: another backup there has timed out"
        if self._new_point and not self._new_point.has_local_root:
            return "an image of its new recovery point was deleted or edited during the run"
        return f"Nova has not finished the image: {self._cloud.nova.explain_failure(server, 'createBackup')}"

    def _time_out(self, server: Server, option: str) -> ServerError:
        """Record a timeout for the server's host, and return the error. `option` has set the time limit."""
        if option == "--timeout" and server.task in BACKUP_TASKS:
            self._shared.hosts.record_timeout(server, self._options.timeout_s)
        service = "Cinder" if self._options.volumes and server.has_volumes and not server.task else "Nova"
        return ServerError(
            f"its backup has not ended within {option}; {service} continues it, and the next run waits for it"
        )

    def _predict(self, server: Server) -> None:
        """End the outcome of a dry run as if a backup with the ID `new` had been made."""
        self._cloud.keystone.check_usable(server.project)
        self._report_point(server, predicted_point(server.id, self._cloud.now_s()), self._volumes)
        self._outcome.notes += self._shared.attached.nfs_warnings(self._volumes)
        if reasons := self._explain_failed(self._volumes):
            raise ServerError("; ".join([*reasons, "its other disks would be saved"]))
        missing = "complete backup" if self._volumes else "backup"
        period = " within --min-age" if self._backups.points else ""
        reason = f"it has no {missing} of type {self._options.selection.kind}{period}"
        self._outcome.end(DUE, reason if self._options.min_age_s else "it is saved now, however new its last backup is")

    def _rotate(self, server: Server, result: str) -> None:
        """Report the current recovery point, delete those that the policy doesn't keep, and end the outcome."""
        outcome = self._outcome
        point = self._current
        assert point is not None
        root = self._backups.images[point.root.id]
        if result == DONE:
            self._shared.hosts.record_success(server)
        # Nova shows a suspended guest as ACTIVE. A snapshot inside Ceph has no export, and gets its checksum later.
        if self._was_exporting and root.disk_format == "raw" and root.checksum:
            outcome.notes.append(_SUSPENDED)
        outcome.backup = root.id
        outcome.age_s = max(0, int(self._cloud.now_s() - point.taken_s))
        outcome.quiesced = was_quiesced(root.properties, root.created_s)
        volumes = self._backups.volumes(point) if self._options.volumes else []
        if self._options.volumes and self._backups.covers(point, [volume.id for volume in self._volumes]):
            outcome.lacks = [lack for lack in outcome.lacks if lack != "volumes"]  # a volume has failed only since
        self._report_point(server, point, volumes)
        try:
            self._delete_images(server, to_delete(outcome.retention))
        except ServerError as error:
            raise ServerError(f"it is backed up, but an older backup can't be deleted: {error}") from error
        if any(backup.id in self._backups.parked for backup in point.backups):
            problem = "the registry has refused its backup, so it gets no copy: see `zonegw parked list`"
            if self._options.selection.kind != BEFORE_ROLLBACK:  # an undo needs only this zone's data
                raise ServerError(problem)
            outcome.notes.append(problem)
        if reasons := self._explain_failed(volumes):
            outcome.notes += self._shared.attached.nfs_warnings(failed_among(volumes))
            raise ServerError("; ".join([*reasons, "its other disks are saved"]))
        outcome.end(result)

    def _delete_images(self, server: Server, image_ids: list[str]) -> None:
        if not self._options.is_dry:
            for image_id in image_ids:
                self._cloud.gateway.delete_image(image_id, self._cloud.keystone.token(server.project))

    def _report_point(self, server: Server, point: Point, volumes: list[Volume]) -> None:
        """Give the outcome the retention decisions, and what the current recovery point holds and lacks."""
        outcome = self._outcome
        backups = self._backups
        names = {"vtpm": "vTPM state", "ephemeral": "ephemeral disk"}
        if not self._options.volumes and server.has_volumes:
            backups.hold_volumes()
            names["volumes"] = f"{counted(len(server.volumes), 'volume')}, because of --no-volumes"
            if point in backups.points and backups.covers(point, [volume.id for volume in server.volumes]):
                outcome.lacks = [lack for lack in outcome.lacks if lack != "volumes"]
        if server.image:
            backups.hold_base_image(server.image.id)
        decisions = backups.plan_rotation(self._policy, point, failed_among(volumes))
        saved = [volume for volume in volumes if not volume.omitted]
        outcome.retention = self._shared.retention.revise(
            server.project, backups, decisions, self._policy, point, saved
        )
        outcome.notes += [f"the backup lacks its {names[lack]}" for lack in outcome.lacks if lack in names]
        outcome.notes += attached_volumes.notes_on(volumes)
        outcome.notes += notes_on_holds(outcome.retention)
        images = backups.images_by_disk(point)
        outcome.volumes = [volume.row(images.get(volume.disk_id)) for volume in volumes]
