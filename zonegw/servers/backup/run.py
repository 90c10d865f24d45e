"""One run of `zonegw server backup`: the servers' order, their findings, and afterwards the deleted servers."""

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, suppress
from dataclasses import replace
from functools import cache, partial

from raftreg.model.findings import Result
from raftreg.model.recovery_points import recovery_points
from zonegw.servers.backup.deleted_servers import GONE, SETTLED, UNKNOWN, DeletedServers
from zonegw.servers.backup.findings import Findings, before_backup
from zonegw.servers.backup.hosts import HOST
from zonegw.servers.backup.options import Wanted
from zonegw.servers.backup.rotation import is_in_future, to_delete
from zonegw.servers.backup.server_backup import BACKUP_TASKS, DONE, RECENT, ServerBackups
from zonegw.servers.backup.volume_backup import REMOVAL_MAX_S, why_unsupported
from zonegw.servers.cloud import CINDER, GATEWAY, TASK, Cloud, Document, seconds_of
from zonegw.servers.errors import Refused, ServerError
from zonegw.servers.jobs import FAILED, SKIPPED, Job, Outcome, run_jobs
from zonegw.servers.model import backups
from zonegw.servers.model.backups import Series
from zonegw.servers.model.description import has_volumes, is_drill, lacks_of

EXCLUDED = "excluded"
_RESULTS: dict[str, Result] = {DONE: "backed_up", RECENT: "backed_up", SKIPPED: "skipped", FAILED: "failed"}
# For the deleted servers, after the deadline. Each request can take a minute while a cell is down.
_OVERTIME_MAX_S = 3600
# Every timer of the zone has seen a server that is so old.
_SEEN_AFTER_S = 36 * 3600


class BackupRun:
    """The constructor reads the zone, changes nothing, and raises ServerError.

    `jobs` are the backups in their order, `outcomes` the lines of the output. `problems` concern no single server.
    """

    def __init__(self, cloud: Cloud, wanted: Wanted) -> None:
        if unsupported := why_unsupported(cloud) if wanted.volumes else None:
            wanted = replace(wanted, volumes=False)
        self._cloud, self._wanted, self._deadline_s = cloud, wanted, time.monotonic() + wanted.deadline_s
        self._backups = ServerBackups(cloud, wanted, self._deadline_s)
        self._image_has_vtpm = cache(self._read_vtpm)
        self.outcomes: list[Outcome] = []
        self.jobs: list[Job] = []
        self.problems: set[str] = set()
        # Nova's list comes last, so that a new server is never taken for a deleted one.
        self.findings = Findings(cloud, wanted.selection, is_dry=wanted.is_dry)
        self._series = self._read_series()
        self._servers = {server["id"]: server for server in self._read_servers()}
        self._is_mistyped = bool(self._servers) and not any(map(wanted.selection.covers, self._servers.values()))
        selections = {finding["selection"] for finding in self.findings.previous.values()}
        self._is_only_selection = selections <= {"", wanted.selection.digest()}
        for server in sorted(self._servers.values(), key=self._urgency):
            if not is_drill(server):
                self._plan(server)
        named = {word for outcome in self.outcomes for word in (outcome.server, outcome.name)}
        if unknown := [typed for typed in wanted.selection.servers if typed not in named]:
            raise ServerError(f"no chosen server has the name or ID {unknown[0]!r:.80}")
        idle = {*map(cloud.name_of, wanted.selection.projects)} - {outcome.project for outcome in self.outcomes}
        self._remarks = [f"project {name} has no server that the options choose" for name in sorted(idle)]
        unused = [typed for typed in wanted.selection.excluded if typed not in named]
        self._remarks += [f"--exclude {typed!r:.80} names no server that the options choose" for typed in unused]
        if unsupported and any(has_volumes(self._servers[job.outcome.server]) for job in self.jobs):
            self.problems.add(f"--volumes has no effect, and only local root disks are backed up: {unsupported}")

    def remove_temporaries(self, *, is_last: bool) -> None:
        """Remove what killed or failed backups of any server have left in Cinder; before `jobs`, and after them."""
        if not (self._wanted.volumes and self._cloud.has(CINDER)) or self._wanted.is_dry:
            return
        try:
            left = self._backups.volumes.temporaries.remove_abandoned(REMOVAL_MAX_S)
            problems = {f"the {part.title} is left; the next run tries again to delete it" for part in left}
        except ServerError as error:
            problems = {f"temporary snapshots and volumes may be left: {error}"}
        self.problems |= problems if is_last else set()

    def posting(self) -> AbstractContextManager[None]:
        """A run whose filters choose nothing must not hide that the zone's nightly run has stopped."""
        return self.findings.posting(is_nightly=not (self._wanted.selection.servers or self._is_mistyped))

    def remarks(self) -> list[str]:
        count = sum(len(to_delete(outcome.retention)) for outcome in self.outcomes if outcome.result != FAILED)
        deleted = [f"backups {'to delete' if self._wanted.is_dry else 'deleted'}: {count}"] if count else []
        return [*self._remarks, *deleted, *sorted(self.problems), *filter(None, [self.findings.remark])]

    def _read_series(self) -> dict[tuple[str, str], Series]:
        """Return the series that have a backup with data, by project and server."""
        try:
            found = backups.by_server(self._cloud.gateway.list_backups(self._cloud.zone), [self._cloud.project])
        except ServerError as error:
            self.problems.add(f"the backups can't be listed, so deleted servers may not be noted: {error}")
            return {}
        found = [series for series in found if any(backup.copies and not backup.kept for backup in series.backups)]
        return {(series.project, series.server): series for series in found}

    def _read_servers(self) -> list[Document]:
        try:
            return list(self._cloud.servers(version="2.98"))  # with the properties of their images
        except Refused as error:
            if error.status != 406:
                raise
            return list(self._cloud.servers())

    def _backups_of(self, server: Document) -> Sequence[backups.Backup]:
        series = self._series.get((server["tenant_id"], server["id"]))
        return [backup for backup in series.backups if not backup.kept] if series else []

    def _urgency(self, server: Document) -> tuple[bool, float]:
        """Running backups come first, so that they count for their hosts. The oldest recovery points follow."""
        newest = next((point.root for point in recovery_points(self._backups_of(server)) if not point.flaw), None)
        created_s = newest.created_s if newest and not is_in_future(newest, self._cloud.now_s()) else 0
        return server[TASK] not in BACKUP_TASKS, created_s

    def _plan(self, server: Document) -> None:
        selection = self._wanted.selection
        if not selection.concerns(server):
            return
        previous = self.findings.previous.get(server["id"])
        # Until its job has read the server's volumes, the last run's finding about them holds.
        known = previous["lacks"] if previous else ()
        has_vtpm = self._has_vtpm(server) or (not server["image"] and "vtpm" in known)
        lacks = lacks_of(server, vtpm=has_vtpm, saves_volumes=self._wanted.volumes and "volumes" not in known)
        finding = before_backup(server, lacks, previous, selection)
        if finding and (finding[0] != "not_chosen" or self._is_left_out_on_purpose(server)):
            self.findings.add(server, *finding, lacks)
        if selection.covers(server):
            outcome = Outcome(server["id"], server["name"], self._cloud.name_of(server["tenant_id"]), lacks=lacks)
            self.outcomes.append(outcome)
            if why := selection.why_excluded(server):
                outcome.end(EXCLUDED, why)
            else:
                self.jobs.append(Job(outcome, partial(self._backups.back_up, outcome), server.get(HOST)))

    def _is_left_out_on_purpose(self, server: Document) -> bool:
        """For a server that no run has chosen. Another timer may still choose a new one."""
        is_old = self._cloud.now_s() - seconds_of(server["created"]) > _SEEN_AFTER_S
        return not self._is_mistyped and (self._is_only_selection or is_old)

    def _has_vtpm(self, server: Document) -> bool:
        if server["flavor"].get("extra_specs", {}).get("hw:tpm_version"):
            return True
        if not (image := server["image"]) or "properties" in image:
            return bool(image and image["properties"].get("hw_tpm_version"))
        # The base image may be deleted. Backups inherit its properties.
        return any(map(self._image_has_vtpm, [image["id"], *(backup.id for backup in self._backups_of(server)[:1])]))

    def _read_vtpm(self, image: str) -> bool:
        with suppress(Refused):
            return bool(self._cloud.ask(GATEWAY, "GET", f"v2/images/{image}").get("hw_tpm_version"))
        return False

    def record(self, outcome: Outcome) -> None:
        """Take the outcome of one of `jobs` as its server's finding."""
        if result := _RESULTS.get(outcome.result):
            self.findings.add(self._servers[outcome.server], result, outcome.reason, outcome.lacks)

    def settle_deleted(self, parallel: int) -> None:
        """After `jobs`: deal with the servers that are deleted, or have returned."""
        listed = set(map(id, self.outcomes))
        ended = run_jobs(list(self._deletion_jobs()), parallel, parallel)
        self.outcomes += [outcome for outcome in ended if outcome.result != SETTLED and id(outcome) not in listed]

    def _deletion_jobs(self) -> Iterator[Job]:
        deleted, previous = DeletedServers(self._cloud, self._wanted, self.findings), self.findings.previous
        gone = {(self._servers[at.server]["tenant_id"], at.server): at for at in self.outcomes if at.result == GONE}
        unsettled = {(at["project"], at["server"]) for at in previous.values() if at["result"] not in (GONE, UNKNOWN)}
        current = self._read_series()
        for project, server in sorted({*self._series, *unsettled, *gone}):
            series = current.get((project, server), Series(project, server, []))
            name = series.name() or previous.get(server, {}).get("name", "")
            outcome = gone.get((project, server)) or Outcome(server, name, self._cloud.name_of(project))
            if server in self._servers and outcome.result != GONE:
                if any(backup.server_deleted_s() for backup in series.backups if not backup.kept):
                    yield Job(outcome, partial(self._in_time, deleted.undo_note, series, outcome))
            elif self._wanted.selection.has_project(project) or not series.backups:
                yield Job(outcome, partial(self._in_time, deleted.settle, series, outcome))

    def _in_time(self, work: Callable[[Series, Outcome], None], series: Series, outcome: Outcome) -> None:
        if time.monotonic() > self._deadline_s + _OVERTIME_MAX_S:
            raise ServerError("the run reached its --deadline before it could check whether the server is deleted")
        work(series, outcome)
