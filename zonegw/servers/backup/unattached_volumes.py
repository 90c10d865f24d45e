"""Backs up a volume that no server has, like a server with one disk and the volume's ID.

So the registry retains its last copies and reports it, without knowing about volumes.
"""

import re
from dataclasses import replace

from zonegw.servers.adapters.cinder_records import CinderVolume
from zonegw.servers.adapters.nova_records import Server, VolumeAttachment
from zonegw.servers.backup.attached_volumes import is_excluded, record_of
from zonegw.servers.backup.deleted_servers import GONE
from zonegw.servers.backup.new_point import NewPoint
from zonegw.servers.backup.rotation import OwnBackups, predicted_point, read_own_backups, to_delete
from zonegw.servers.backup.server_backup import DONE, DUE, RECENT, ServerBackups
from zonegw.servers.backup.temporaries import is_temporary
from zonegw.servers.errors import Interference, ServerError
from zonegw.servers.jobs import SKIPPED, Outcome, poll
from zonegw.servers.log import log
from zonegw.servers.model.description import Description, Flavor
from zonegw.servers.model.details import Details
from zonegw.servers.model.retention import Point, Policy
from zonegw.servers.model.volumes import UNFINISHED, Volume

_IMAGE_CACHE = re.compile("image-[0-9a-f-]{36}")
_ATTEMPTS_MAX = 3


def is_candidate(volume: CinderVolume) -> bool:
    """Return whether a volume that no server has holds a tenant's data, and is not excluded."""
    is_internal = is_temporary(volume) or UNFINISHED in volume.metadata or _IMAGE_CACHE.fullmatch(volume.name or "")
    return not (is_internal or is_excluded(volume) or volume.status in ("creating", "downloading", "deleting"))


def record_alone(volume: CinderVolume) -> Volume:
    """Return the record of an unattached volume, which is the first disk of its recovery points."""
    record = record_of(Server(volume.id, "", volume.project), VolumeAttachment(volume.id), volume)
    record.boot_index = 0
    return record


class UnattachedBackup:
    """Gives one unattached volume a current backup, and rotates its older ones.

    Without `applies_policy`, the run's keep options may be meant for other servers, and the volume keeps its last ones.
    """

    def __init__(self, shared: ServerBackups, project: str, outcome: Outcome, *, applies_policy: bool) -> None:
        self._shared = shared
        self._cloud = shared.cloud
        self._options = shared.options if applies_policy else replace(shared.options, policy=None)
        self._project = project
        self._outcome = outcome

    def run(self) -> None:
        """Back up the volume and rotate its backups, with retries after an interference. Raises ServerError."""
        for _ in range(_ATTEMPTS_MAX - 1):
            try:
                return self._attempt()
            except Interference as error:
                log.warning("trying again: %s", error)
        return self._attempt()

    def _attempt(self) -> None:
        if not self._options.is_dry:
            self._wait_for_other_runs()
        volume = self._cloud.cinder.find_volume(self._outcome.server)
        if volume is None:
            self._outcome.end(GONE, "it was deleted during the run")
            return
        record = record_alone(volume)
        if volume.encrypted:
            self._outcome.volumes = [record.row(None)]
            self._outcome.end(SKIPPED, "encrypted volumes can't be backed up")
            return
        backups = self._read_backups()
        if point := self._shared.find_current(backups, None):
            self._rotate(record, backups, point, RECENT)
        elif obstacle := self._shared.backends.why_unavailable(volume):
            raise ServerError(f"it can't be saved: {obstacle}")
        elif volume.status != "available":
            self._outcome.end(SKIPPED, f"it has the status {volume.status}, although no server had it")
        elif self._options.is_dry:
            self._rotate(record, backups, predicted_point(volume.id, self._cloud.now_s()), DUE)
        else:
            self._save(record, backups)

    def _wait_for_other_runs(self) -> None:
        for _ in poll(self._options.timeout_s):
            if not self._shared.temporaries.are_active_for(self._outcome.server):
                return
        raise ServerError("another run has not finished its backup within --timeout")

    def _read_backups(self) -> OwnBackups:
        return read_own_backups(self._cloud.gateway, self._project, self._outcome.server, self._options.selection.kind)

    def _policy(self, backups: OwnBackups) -> Policy:
        return backups.policy_of_run(self._options, self._cloud.now_s())

    def _save(self, record: Volume, earlier: OwnBackups) -> None:
        self._cloud.keystone.check_usable(self._project)
        description = Description(
            Flavor("", 0, 0, 0), self._outcome.project, keep=earlier.policy_to_record(self._options), unattached=True
        )
        stand_in = Server(record.id, "SHUTOFF", self._project, record.label)
        details = Details(volumes=[record], only_volumes=True)
        new = NewPoint(
            self._cloud,
            stand_in,
            self._options.selection.kind,
            description,
            details,
            text_filter=self._shared.text_filter,
        )

        def is_needed() -> bool:
            return self._read_backups().images.keys() <= earlier.images.keys()

        self._shared.volumes.save(new, is_needed, is_host_up=False)
        self._outcome.notes += new.notes
        backups = self._read_backups()
        point = self._shared.find_current(backups, new.images[0])
        if point is None:
            raise ServerError("its new backup was deleted or edited during the run")
        self._rotate(record, backups, point, DONE)

    def _rotate(self, record: Volume, backups: OwnBackups, point: Point, result: str) -> None:
        outcome = self._outcome
        policy = self._policy(backups)
        decisions = backups.plan_rotation(policy, point)
        outcome.retention = self._shared.retention.revise(self._project, backups, decisions, policy, point, [record])
        outcome.backup = None if result == DUE else point.root.id
        outcome.volumes = [record.row(outcome.backup)]
        if not self._options.is_dry:
            for image_id in to_delete(outcome.retention):
                self._cloud.gateway.delete_image(image_id)
        if point.root.id in backups.parked:
            raise ServerError("the registry has refused its backup, so it gets no copy: see `zonegw parked list`")
        outcome.end(result)
