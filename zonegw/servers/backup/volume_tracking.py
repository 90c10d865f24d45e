"""Accounts, after the backups, for the volumes that earlier nights have seen, but that no server has any more.

It notes deleted volumes in their backups, so that a restore leaves them out, and reports the detached ones
that the run was asked not to save.
"""

from collections.abc import Collection, Iterator, Sequence

from raftreg.model import server_description
from zonegw.servers.adapters.cinder_records import CinderVolume
from zonegw.servers.adapters.client import ignoring
from zonegw.servers.backup.attached_volumes import is_excluded
from zonegw.servers.backup.deleted_servers import GONE, write_deletion_note
from zonegw.servers.backup.detached_volumes import DetachedVolumes
from zonegw.servers.backup.findings import OF_VOLUME, Findings
from zonegw.servers.backup.rotation import read_own_backups, to_delete
from zonegw.servers.backup.server_backup import ServerBackups
from zonegw.servers.jobs import VolumeOutcome
from zonegw.servers.model.backups import Series, format_time, is_nova_id
from zonegw.servers.model.volume_history import VolumeHistory, deletion_property, volume_histories

DETACHED = "detached"
_ATTACHED = "attached"


class VolumeTracker:
    """Tracks the volumes of one run. `attached` are the IDs of those that servers have, and `handled` of those for
    which the run has had a job. Methods raise ServerError.
    """

    def __init__(
        self,
        shared: ServerBackups,
        findings: Findings,
        detached: DetachedVolumes,
        attached: Collection[str],
        handled: Collection[str],
    ) -> None:
        self._shared = shared
        self._cloud = shared.cloud
        self._findings = findings
        self._detached = detached
        self._attached = attached
        self._handled = handled

    def track(self, project: str, all_series: Sequence[Series]) -> Iterator[VolumeOutcome]:
        """Update the notes and findings of one project's volumes, and yield the lines for the output."""
        histories = [history for history in volume_histories(all_series) if is_nova_id(history.volume.id)]
        own_series = {series.server: series for series in all_series if series.is_volume}
        findings = (finding for finding in self._findings.previous.values() if finding.selection == OF_VOLUME)
        reported = {
            finding.server: finding for finding in findings if finding.project == project and finding.result != GONE
        }
        needs_cinder = reported or own_series or any(history.volume.id not in self._attached for history in histories)
        in_cinder = self._cloud.cinder.list_volumes(project_id=project) if needs_cinder else []
        detached = {volume.id for volume in in_cinder if volume.id not in self._attached and not is_excluded(volume)}
        existing = {volume.id for volume in in_cinder}
        for history in histories:
            volume_id = history.volume.id
            self._update_note(history, exists=volume_id in self._attached or volume_id in existing)
            if volume_id not in detached or volume_id in self._handled or self._shared.options.expires_only:
                continue
            if exclusion := self._detached.why_excluded(project, volume_id):
                outcome = self._describe_detached(project, history, exclusion)
                self._findings.add_volume(project, volume_id, outcome.name, "excluded", outcome.reason)
                yield outcome
        for series in own_series.values():
            if series.server not in detached and is_nova_id(series.server):
                yield from self._end_own_series(series, in_cinder)
        for volume_id in reported.keys() - detached - own_series.keys():
            self._findings.add_volume(project, volume_id, reported[volume_id].name, GONE)  # this removes its line

    def _update_note(self, history: VolumeHistory, *, exists: bool) -> None:
        """Note in all of a volume's backups that it is deleted, or undo that if it exists again."""
        if self._shared.options.is_dry:
            return
        deleted_s = history.deleted_s() or self._cloud.now_s()
        note = "" if exists else server_description.described(history.volume.id, deleted_s)
        name = deletion_property(history.volume.id)
        for backup in history.note_holders:
            if not backup.kept and backup.properties.get(name, "") != note:
                with ignoring(404):
                    self._cloud.gateway.set_properties(backup.id, {name: note})

    def _describe_detached(self, project: str, history: VolumeHistory, exclusion: str) -> VolumeOutcome:
        volume = history.volume
        last = next((backup for backup in history.backups if not backup.kept), None)
        backups = f"its last backup is {last.id} of {format_time(last.taken_s)}" if last else "it has no backup"
        reason = f"no server has this volume, and {exclusion}; {backups}"
        return VolumeOutcome(volume.id, volume.label, self._cloud.keystone.project_name(project), DETACHED, reason)

    def _end_own_series(self, series: Series, in_cinder: Sequence[CinderVolume]) -> Iterator[VolumeOutcome]:
        """Report and rotate the backups from a volume's unattached time, now that it is attached, excluded or
        deleted.
        """
        options = self._shared.options
        label = series.name() or ""
        exists = series.server in self._attached or any(volume.id == series.server for volume in in_cinder)
        reason = "the volume is attached to a server, or excluded" if exists else "the volume is deleted"
        if exists and options.expires_only:
            return
        # The gateway soon removes the finding of a deleted volume, which must not return in each later run.
        previous = self._findings.previous.get(series.server)
        is_settled = previous.result == GONE if previous else bool(series.deleted_s())
        if exists or not is_settled:
            self._findings.add_volume(series.project, series.server, label, "excluded" if exists else GONE, reason)
        if not options.is_dry:
            write_deletion_note(self._cloud, series, None if exists else series.deleted_s() or self._cloud.now_s())
        if not self._detached.applies_policy(series.project, series.server):
            return
        backups = read_own_backups(self._cloud.gateway, series.project, series.server, options.selection.kind)
        decisions = self._shared.retention.revise(
            series.project, backups, backups.plan_expiry(), backups.policy_of_run(options, self._cloud.now_s())
        )
        if not options.is_dry:
            for image_id in to_delete(decisions):
                self._cloud.gateway.delete_image(image_id)
        if to_delete(decisions):
            project = self._cloud.keystone.project_name(series.project)
            yield VolumeOutcome(
                series.server, label, project, _ATTACHED if exists else GONE, reason, retention=decisions
            )
