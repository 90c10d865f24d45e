"""One run of `zonegw server backup`: chooses and orders the servers, reports them, and then handles deleted servers."""

import re
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, suppress
from functools import cache, cached_property, partial

from raftreg.model.findings import Result
from raftreg.model.recovery_points import recovery_points
from raftreg.service.human_values import first_names
from zonegw.servers.adapters.cinder_records import CinderVolume
from zonegw.servers.adapters.client import seconds_of
from zonegw.servers.adapters.cloud import Cloud
from zonegw.servers.adapters.nova_records import Server
from zonegw.servers.backup.backends import BUSY
from zonegw.servers.backup.deleted_servers import GONE, SETTLED, UNKNOWN, DeletedServers
from zonegw.servers.backup.detached_volumes import DetachedVolumes
from zonegw.servers.backup.findings import OF_VOLUME, Findings, initial_finding, lacks_of
from zonegw.servers.backup.next_step import BACKUP_TASKS
from zonegw.servers.backup.omissions import unsaved_shared_volumes
from zonegw.servers.backup.options import NO_BACKUP, BackupOptions
from zonegw.servers.backup.rotation import is_in_future, to_delete
from zonegw.servers.backup.server_backup import DONE, RECENT, ServerBackups
from zonegw.servers.backup.unattached_volumes import UnattachedBackup, is_candidate, record_alone
from zonegw.servers.backup.volume_backup import REMOVAL_MAX_S
from zonegw.servers.backup.volume_tracking import VolumeTracker
from zonegw.servers.errors import Refused, ServerError
from zonegw.servers.jobs import FAILED, SKIPPED, Job, Outcome, VolumeOutcome, poll, run_jobs
from zonegw.servers.log import log
from zonegw.servers.model.backups import Backup, Series, by_server

EXCLUDED = "excluded"
_RESULTS: dict[str, Result] = {DONE: "backed_up", RECENT: "backed_up", SKIPPED: "skipped", FAILED: "failed"}
# The time for the deleted servers after the deadline. Each request can take a minute while a cell is down.
_OVERTIME_MAX_S = 3600
# The age of a server by which every timer of the zone has seen it.
_SEEN_AFTER_S = 36 * 3600
# The wait at the end of a run for volumes that were busy, as with a tenant's own Cinder backup.
_BUSY_VOLUMES_MAX_S = 1800
_SERVICE_PROJECT = re.compile("services?|(octavia|trove|manila).*", re.IGNORECASE)
_UNLISTED = "its project is not on the list of this restricted zone: add it with `raftreg zone restrict`"
_TEMPORARY_SPACE = (
    "during its backup, a volume can't be deleted or migrated, or on thick LVM resized. Backends without thin clones "
    "need up to twice its size free, and with Ceph, Cinder before 2024.2 needs its size in `image_conversion_dir`"
)


class BackupRun:
    """One run over a zone's servers. The constructor reads the zone, changes nothing, and raises ServerError.

    `jobs` are the backups in their order, and `outcomes` the lines of the output. `problems` concern no single server.
    """

    def __init__(self, cloud: Cloud, options: BackupOptions) -> None:
        self._cloud = cloud
        self._options = options
        self._selection = options.selection
        self._deadline_s = time.monotonic() + options.deadline_s
        self._image_has_vtpm = cache(self._read_vtpm)
        self.outcomes: list[Outcome] = []
        self.jobs: list[Job] = []
        self.problems: set[str] = set()
        # Nova's list is read last, so that a new server is never taken for a deleted one.
        self.findings = Findings(cloud.gateway, self._selection, is_dry=options.is_dry)
        self._restricted_to = self._read_restriction() if options.is_dry else None
        self._series = self._read_series()
        self._backups = ServerBackups(cloud, options, self._deadline_s, self._series.values())
        self._unattached: dict[str, str] = {}
        """The projects of the volumes that the run saves without a server, by volume ID."""
        self._servers = {server.id: server for server in cloud.nova.list_servers()}
        self._matches_nothing = bool(self._servers) and not any(map(self._selection.covers, self._servers.values()))
        selections = {finding.selection for finding in self.findings.previous.values()}
        self._is_only_selection = selections <= {"", OF_VOLUME, self._selection.digest()}
        for server in sorted(self._servers.values(), key=self._priority):
            if self._selection.concerns(server) and not (server.is_drill or options.expires_only):
                self._add_server(server)
        self._remarks = [] if options.expires_only else list(self._check_options())
        if not (self._selection.servers or options.expires_only):
            self._check_cells()

    def _check_cells(self) -> None:
        """Report it as a problem if Nova's list lacks the servers of a cell that is down."""
        with suppress(Refused):  # the policy may forbid it; servers that have backups then fail one by one
            if hosts := sorted(self._cloud.nova.list_hosts_of_down_cells()):
                self.problems.add(
                    f"the servers on {first_names(hosts)} are not backed up, because Nova can't reach their cell: "
                    "repair it, and repeat the command"
                )

    @cached_property
    def _detached(self) -> DetachedVolumes:
        series: Iterable[Series] = self._series.values()
        if self._selection.servers:
            projects = {server.project for server in self._servers.values() if self._selection.covers(server)}
            series = [own for own in series if own.project in projects]
        return DetachedVolumes(self._options, self._servers, series, self.findings.previous.values())

    def posting(self) -> AbstractContextManager[None]:
        """Return a context in which the findings are posted.

        A run whose filters match nothing is no nightly run: it must not hide that the zone's backups have stopped.
        """
        is_partial = self._selection.servers or self._matches_nothing or self._options.expires_only
        return self.findings.posting(is_nightly=not is_partial)

    def record(self, outcome: Outcome) -> None:
        """Take the outcome of a backup as its server's finding."""
        if isinstance(outcome, VolumeOutcome):
            result = _RESULTS.get(outcome.result, GONE if outcome.result == GONE else "pending")
            self.findings.add_volume(
                self._unattached[outcome.server], outcome.server, outcome.name, result, outcome.reason
            )
            return
        if _has_failed_volume(outcome):
            self.findings.date_from_now(outcome.server)
        if outcome.result in _RESULTS:
            self.findings.add(self._servers[outcome.server], _RESULTS[outcome.result], outcome.reason, outcome.lacks)

    @property
    def _uses_cinder(self) -> bool:
        named = filter(self._selection.covers, self._servers.values())
        if self._selection.servers and not (self._unattached or any(server.has_volumes for server in named)):
            return False  # so a server with only a local disk is saved without an error while Cinder is down
        return self._options.volumes and self._cloud.cinder.exists and not self._options.is_dry

    def begin_cleanup(self) -> None:
        """Begin to delete what killed or failed backups have left in Cinder, without waiting for that."""
        if self._uses_cinder:
            with suppress(ServerError):  # `finish_cleanup` reports it
                self._backups.temporaries.remove_abandoned(0)

    def finish_cleanup(self) -> None:
        """Delete all abandoned temporary objects, and report those that remain as problems."""
        if not self._uses_cinder:
            return
        try:
            left = self._backups.temporaries.remove_abandoned(min(REMOVAL_MAX_S, self._options.timeout_s))
        except ServerError as error:
            self.problems.add(f"temporary snapshots and volumes may be left: {error}")
            return
        for temporary in left:
            self.problems.add(
                f"the {temporary.title} is left from server {temporary.server}; the next run tries again to delete "
                "it. If it stays, search the log of cinder-volume for its ID. If a volume is busy there after a "
                "failed upload, restart cinder-volume"
            )

    def wait_for_retries(self) -> list[Job]:
        """Wait a while for volumes that were busy. Return the failed jobs whose volumes have become available."""
        unavailable = self._backups.attached.unavailable
        jobs = [job for job in self.jobs if job.outcome.result == FAILED and unavailable.get(job.outcome.server)]
        if not (jobs and self._uses_cinder):
            return []
        waiting = {volume_id for job in jobs for volume_id in unavailable[job.outcome.server]}
        available: set[str] = set()
        # Half of the remaining time is left for the retries.
        timeout_s = min(_BUSY_VOLUMES_MAX_S, self._options.timeout_s, (self._deadline_s - time.monotonic()) / 2)
        with suppress(Refused):
            for waited_s in poll(timeout_s):
                volumes = list(filter(None, map(self._cloud.cinder.find_volume, waiting)))
                available |= {volume.id for volume in volumes if not self._backups.backends.why_unavailable(volume)}
                waiting = {volume.id for volume in volumes if volume.status in BUSY}
                if not waiting:
                    break
                if not waited_s:
                    log.info("waiting up to %d s for the busy volumes %s", timeout_s, ", ".join(sorted(waiting)))
        return [job for job in jobs if timeout_s > 0 and available & unavailable[job.outcome.server]]

    def jobs_for_moved_volumes(self) -> list[Job]:
        """Return the finished jobs of the servers that have since got a volume which this run has not seen with any.

        Such a volume may have moved there from a server that the run had not reached yet.
        """
        if not self._uses_cinder or len(self.jobs) < 2:
            return []
        seen = {row["id"] for outcome in self.outcomes for row in outcome.volumes}
        had_server = {volume.id for server in self._servers.values() for volume in server.volumes}
        if had_server <= seen:
            return []
        try:
            holders = self._read_holders()
        except ServerError as error:
            self.problems.add(f"a volume that has moved between servers during the run may lack its backup: {error}")
            return []
        changed = {holders.get(volume_id) for volume_id in had_server if volume_id not in seen}
        return [job for job in self.jobs if job.outcome.result in (DONE, RECENT) and job.outcome.server in changed]

    def _read_holders(self) -> dict[str, str]:
        """Return the ID of a server that has each attached volume now, by volume ID."""
        return {volume.id: server.id for server in self._cloud.nova.list_servers() for volume in server.volumes}

    def jobs_for_unattached_volumes(self) -> list[Job]:
        """Return the backups of the volumes that no server has. Call it after those of the servers."""
        if not (self._options.volumes and self._cloud.cinder.exists):
            return []
        jobs = []
        try:
            for volume in filter(is_candidate, self._list_unattached()):
                project = self._cloud.keystone.project_name(volume.project)
                outcome = VolumeOutcome(volume.id, record_alone(volume).label, project)
                self._unattached[volume.id] = volume.project
                self.outcomes.append(outcome)
                applies_policy = self._detached.applies_policy(volume.project, volume.id)
                backup = UnattachedBackup(self._backups, volume.project, outcome, applies_policy=applies_policy)
                jobs.append(Job(outcome, backup.run))
        except ServerError as error:
            self.problems.add(f"some volumes without a server may not be backed up: {error}")
        return jobs

    def _list_unattached(self) -> Iterator[CinderVolume]:
        """Yield the run's detached volumes, or with --unattached-volumes all that no server has."""
        has_all = self._options.unattached_volumes
        chosen = {} if has_all else self._detached.to_save()
        if not (has_all or any(chosen.values())):
            return
        servers = self._cloud.nova.list_servers()
        attached = {volume.id for server in servers for volume in server.volumes}
        volumes = self._cloud.cinder.list_volumes() if has_all else []
        volumes = [volume for volume in volumes if self._selection.tracks_project(volume.project)]
        for project, volume_ids in chosen.items():
            if volume_ids - attached and project in self._cloud.keystone.projects:
                listed = self._cloud.cinder.list_volumes(project_id=project)
                volumes += [volume for volume in listed if volume.id in volume_ids]
        # A rollback detaches volumes to overwrite them, which a snapshot would prevent.
        in_rollback = {server.id for server in servers if self._backups.rollbacks.is_unfinished(server)}
        for volume in volumes:
            holder = self._detached.holder(volume.project, volume.id)
            if volume.id not in attached and not (holder and holder.id in in_rollback):
                yield volume

    def check_completeness(self) -> None:
        """Report as problems what the backups lack although none of them has failed. Call it after the backups."""
        for volume_id in unsaved_shared_volumes(self.outcomes):
            self.problems.add(f"the shared volume {volume_id} was left to a server that has not saved it")
        for outcome in self.outcomes:
            if self._selection.servers and outcome.result == GONE and outcome.server in self._servers:
                self.problems.add(f"the named server {outcome.server} was deleted before it was saved")

    def _track_volumes(self, all_series: Iterable[Series]) -> None:
        """Account for the volumes that no server has any more."""
        projects: dict[str, list[Series]] = {finding.project: [] for finding in self.findings.previous.values()}
        for series in all_series:
            projects.setdefault(series.project, []).append(series)
        if not self._options.expires_only:
            self._exclude_volumes_of_projects()
        try:
            attached = self._read_holders()
        except ServerError as error:
            self.problems.add(f"detached and deleted volumes are not noted: {error}")
            return
        tracker = VolumeTracker(self._backups, self.findings, self._detached, attached, self._unattached)
        for project in filter(self._selection.tracks_project, projects):
            try:
                if time.monotonic() > self._deadline_s + _OVERTIME_MAX_S:
                    raise ServerError("the run has reached its --deadline")
                self.outcomes += tracker.track(project, projects[project])
            except ServerError as error:
                self.problems.add(f"some detached or deleted volumes are not noted: {error}")

    def _exclude_volumes_of_projects(self) -> None:
        """Report the saved volumes of excluded projects as excluded. Otherwise their lines would become stale."""
        for finding in self.findings.previous.values():
            is_saved_volume = finding.selection == OF_VOLUME and finding.result not in (GONE, "excluded")
            if is_saved_volume and finding.project in self._selection.excluded_projects:
                reason = "--exclude-project names its project"
                self.findings.add_volume(finding.project, finding.server, finding.name, "excluded", reason)

    def handle_deleted(self, parallel: int) -> None:
        """Handle the servers and volumes that are deleted, or exist again. Call it after the backups."""
        current = self._read_series()
        has_volumes = self._options.volumes or self._options.expires_only
        if has_volumes and self._cloud.cinder.exists and not self._selection.servers:
            self._track_volumes(current.values())
        listed = set(map(id, self.outcomes))
        ended = run_jobs(list(self._deletion_jobs(current)), parallel, parallel)
        self.outcomes += [outcome for outcome in ended if outcome.result != SETTLED and id(outcome) not in listed]

    def remarks(self) -> list[str]:
        """Return the lines of the report that concern the whole run."""
        remarks = list(self._remarks)
        if self._options.is_dry:
            remarks += self._advice()
        if count := sum(len(to_delete(outcome.retention)) for outcome in self.outcomes if outcome.result != FAILED):
            remarks.append(f"backup images {'to delete' if self._options.is_dry else 'deleted'}: {count}")
        if any(map(_has_failed_volume, self.outcomes)):
            remarks.append(
                f"to do without a failing data volume: openstack volume set --property {NO_BACKUP}=true VOLUME"
            )
        remarks += sorted(self.problems)
        if self.findings.remark:
            remarks.append(self.findings.remark)
        return remarks

    def _advice(self) -> Iterator[str]:
        """Yield a dry run's warnings about what it can't check."""
        for name in sorted(filter(_SERVICE_PROJECT.fullmatch, {job.outcome.project for job in self.jobs})):
            yield (
                f"project {name} may hold servers of Octavia, Trove or Manila, which don't work when restored without "
                "their service: skip it with --exclude-project"
            )
        for job in self.jobs:
            previous = self.findings.previous.get(job.outcome.server)
            if previous and previous.result == "failed" and job.outcome.result != FAILED:
                yield f"the last run failed for {previous.name} ({previous.server}): {previous.reason}"
        if any(outcome.volumes for outcome in self.outcomes):
            yield _TEMPORARY_SPACE

    def _check_options(self) -> Iterator[str]:
        """Yield remarks on options that match no server. Raises ServerError if a named server is not found."""
        known = {name for outcome in self.outcomes for name in (outcome.server, outcome.name)}
        for name in self._selection.servers:
            if name not in known:
                raise ServerError(f"no chosen server has the name or ID {name!r:.80}")
        projects = set(map(self._cloud.keystone.project_name, self._selection.projects))
        for name in sorted(projects - {outcome.project for outcome in self.outcomes}):
            yield f"project {name} has no server that the options choose"
        for name in self._selection.excluded:
            if name not in known:
                yield f"--exclude {name!r:.80} names no server that the options choose"
        for project in self._selection.excluded_projects:
            if project not in self._cloud.keystone.projects:
                yield f"--exclude-project {project} names no project in Keystone"

    def _read_restriction(self) -> list[str] | None:
        with suppress(Refused):  # `Findings` reports a failure of that route
            return self._cloud.gateway.read_restriction()
        return None

    def _read_series(self) -> dict[tuple[str, str], Series]:
        """Return the series that have an undeleted backup with data, by project and server."""
        try:
            backups = self._cloud.gateway.list_backups(self._cloud.zone)
        except ServerError as error:
            self.problems.add(f"the backups can't be listed, so deleted servers may not be noted: {error}")
            return {}
        return {
            (series.project, series.server): series
            for series in by_server(backups, [self._cloud.project])
            if any(backup.copies and not backup.kept for backup in series.backups)
        }

    def _backups_of(self, server: Server) -> list[Backup]:
        series = self._series.get((server.project, server.id))
        return [backup for backup in series.backups if not backup.kept] if series else []

    def _priority(self, server: Server) -> tuple[bool, float]:
        """Return the server's sort key: running backups first, to count for their hosts, and then the oldest."""
        newest = next((point.root for point in recovery_points(self._backups_of(server)) if not point.flaw), None)
        created_s = newest.created_s if newest and not is_in_future(newest, self._cloud.now_s()) else 0
        return server.task not in BACKUP_TASKS, created_s

    def _add_server(self, server: Server) -> None:
        """Add the server's initial finding, and if the options choose it, its outcome and its job."""
        previous = self.findings.previous.get(server.id)
        # Until its job has read the server's volumes, the last run's finding about them holds.
        known_lacks = previous.lacks if previous else []
        has_vtpm = self._has_vtpm(server) or (not server.image and "vtpm" in known_lacks)
        lacks = lacks_of(server, vtpm=has_vtpm, saves_volumes=self._options.volumes and "volumes" not in known_lacks)
        if finding := initial_finding(server, lacks, previous, self._selection):
            result, reason = finding
            if result != "not_chosen" or self._is_left_out_on_purpose(server):
                self.findings.add(server, result, reason, lacks)
        if not self._selection.covers(server):
            return
        outcome = Outcome(server.id, server.name, self._cloud.keystone.project_name(server.project), lacks=lacks)
        self.outcomes.append(outcome)
        if exclusion := self._selection.why_excluded(server):
            outcome.end(EXCLUDED, exclusion)
        elif self._restricted_to is not None and server.project not in self._restricted_to:
            self.jobs.append(Job(outcome, partial(outcome.end, FAILED, _UNLISTED)))
        else:
            self.jobs.append(Job(outcome, partial(self._backups.back_up, outcome), server.host))

    def _is_left_out_on_purpose(self, server: Server) -> bool:
        """Return whether a server that no run has chosen will stay so. Another timer may still choose a new server."""
        is_old = self._cloud.now_s() - seconds_of(server.created) > _SEEN_AFTER_S
        return not self._matches_nothing and (self._is_only_selection or is_old)

    def _has_vtpm(self, server: Server) -> bool:
        if server.flavor.extra_specs.get("hw:tpm_version"):
            return True
        if not server.image:
            return False
        if server.image.properties is not None:
            return bool(server.image.properties.get("hw_tpm_version"))
        # The base image may be deleted. Backups inherit its properties.
        image_ids = [server.image.id, *(backup.id for backup in self._backups_of(server)[:1])]
        return any(map(self._image_has_vtpm, image_ids))

    def _read_vtpm(self, image_id: str) -> bool:
        with suppress(Refused):
            image = self._cloud.gateway.find_image(image_id)
            return bool(image and image.properties.get("hw_tpm_version"))
        return False

    def _deletion_jobs(self, current: dict[tuple[str, str], Series]) -> Iterator[Job]:
        deleted = DeletedServers(
            self._cloud, self._options, self.findings, self._backups.retention, self._servers.values()
        )
        previous = self.findings.previous
        just_deleted = {
            (self._servers[outcome.server].project, outcome.server): outcome
            for outcome in self.outcomes
            if outcome.result == GONE and outcome.server in self._servers
        }
        reported = {
            (finding.project, finding.server) for finding in previous.values() if finding.result not in (GONE, UNKNOWN)
        }
        volumes = {key for key, series in self._series.items() if series.is_volume}
        volumes |= {
            (finding.project, finding.server) for finding in previous.values() if finding.selection == OF_VOLUME
        }
        chosen = {outcome.server for outcome in self.outcomes}
        for key in sorted({*self._series, *reported, *just_deleted} - volumes):
            project, server_id = key
            if self._selection.servers and server_id not in chosen:
                continue
            series = current.get(key, Series(project, server_id, []))
            name = series.name() or (previous[server_id].name if server_id in previous else "")
            outcome = just_deleted.get(key) or Outcome(server_id, name, self._cloud.keystone.project_name(project))
            if server_id in self._servers and outcome.result != GONE:
                if any(backup.server_deleted_s() for backup in series.backups if not backup.kept):
                    yield Job(outcome, partial(self._run_in_time, deleted.undo_note, series, outcome))
            elif self._selection.has_project(project) or not series.backups:
                yield Job(outcome, partial(self._run_in_time, deleted.handle_missing, series, outcome))
            elif key in reported and previous[server_id].result == "not_chosen":
                # No run may ever choose its project. Its finding ends, but its backups are left alone.
                yield Job(outcome, partial(self._run_in_time, deleted.handle_missing, Series(*key, []), outcome))

    def _run_in_time(self, work: Callable[[Series, Outcome], None], series: Series, outcome: Outcome) -> None:
        if time.monotonic() > self._deadline_s + _OVERTIME_MAX_S:
            raise ServerError("the run reached its --deadline before it could check whether the server is deleted")
        work(series, outcome)


def _has_failed_volume(outcome: Outcome) -> bool:
    return any(volume["omitted"] == "failed" for volume in outcome.volumes)
