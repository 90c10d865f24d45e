"""Handles the servers that Nova no longer lists: notes the deletion in their backups, and expires those backups.

Only Nova's record proves a deletion. A Nova that has lost a cell or its database lacks servers too.
"""

import threading
from collections import defaultdict
from collections.abc import Iterable
from functools import cache, cached_property

from raftreg.model import server_description
from raftreg.model.findings import Result
from raftreg.model.recovery_points import recovery_points
from raftreg.service.human_values import counted
from zonegw.servers.adapters.client import ignoring, seconds_of
from zonegw.servers.adapters.cloud import Cloud
from zonegw.servers.adapters.nova_records import Server
from zonegw.servers.backup.findings import Findings
from zonegw.servers.backup.options import BackupOptions
from zonegw.servers.backup.rotation import read_own_backups, to_delete
from zonegw.servers.backup.volume_retention import VolumeRetention
from zonegw.servers.errors import ServerError
from zonegw.servers.jobs import Outcome
from zonegw.servers.model.backups import Series, by_server
from zonegw.servers.model.description import Description, Flavor
from zonegw.servers.model.details import record_in
from zonegw.servers.model.lineage import Lineage
from zonegw.servers.model.retention import EXPIRED, Decision, Policy, kept_by

GONE: Result = "deleted"
UNKNOWN: Result = "unknown"
SETTLED = "settled"
"""The result of a server that needs no line in the output."""
CHOSEN_BY = "server_chosen_by"
"""The property "SERVER DIGEST" of a deleted server's backup. It names the selection that last chose the server."""


class DeletedServers:
    """The jobs for deleted servers. A job's `series` has no backups, or at least one that is not a retained copy."""

    def __init__(
        self,
        cloud: Cloud,
        options: BackupOptions,
        findings: Findings,
        volumes: VolumeRetention,
        existing: Iterable[Server],
    ) -> None:
        self._cloud = cloud
        self._options = options
        self._findings = findings
        self._volumes = volumes
        self._restored = [server for server in existing if server.ancestors]
        self._lock = threading.Lock()
        self._lineage_of = cache(self._read_lineage)

    def undo_note(self, series: Series, outcome: Outcome) -> None:
        """Remove the note of a deletion from the backups of a server that exists again."""
        server = self._cloud.nova.find_server(series.server)
        if server and server.status != "SOFT_DELETED":
            self._write_note(series, None)
        outcome.end(SETTLED)

    def handle_missing(self, series: Series, outcome: Outcome) -> None:
        """Find out whether a server that Nova doesn't list is deleted. If so, note that, and expire its backups."""
        previous = self._findings.previous.get(series.server)
        reported = previous.result if previous and outcome.result != GONE else None
        noted_s = series.deleted_s() if series.backups else None
        decisions = self._plan_expiry(series, noted_s) if noted_s else []
        # Nova is asked about a newly missing server, and again before backups are deleted.
        needs_record = bool(to_delete(decisions)) if noted_s else reported != UNKNOWN
        record = self._find_record(series) if needs_record and series.has_nova_id() else None
        deleted_s = seconds_of(record.updated) if record else noted_s
        if not deleted_s:
            self._handle_unknown(series, outcome, reported)
            return
        self._write_note(series, deleted_s)
        # The gateway soon removes the finding of a deleted server, which must not return in each later run.
        is_settled = noted_s and previous is None and outcome.result != GONE and not to_delete(decisions)
        if reported != GONE and not is_settled:
            self._report(series, outcome.name, GONE)
        self._keep_selection(series)
        is_soft = record is not None and record.status != "DELETED"
        if needs_record:
            decisions = [] if is_soft else self._plan_expiry(series, deleted_s)
            outcome.retention = decisions
        if images := _in_order_of_expiry(decisions):
            self._delete_backups(images)
            outcome.end(GONE, f"--expire-deleted deletes {counted(len(images), 'backup')}")
        elif series.backups and self._options.is_dry and self._options.expire_deleted_s is not None:
            outcome.retention = decisions
            reason = "Nova can still restore it" if is_soft else self._why_kept(series, deleted_s)
            outcome.end(GONE, f"its backups stay: {reason or 'none of this type can be deleted'}")
        elif series.backups and not noted_s:
            outcome.end(GONE, "its backups stay, and a restore leaves it out")
        elif outcome.result != GONE:
            outcome.end(SETTLED)

    def _handle_unknown(self, series: Series, outcome: Outcome, reported: Result | None) -> None:
        if reported != UNKNOWN:
            self._report(series, outcome.name, UNKNOWN)
        if series.backups:
            outcome.notes.append(
                "a restore would start it; its backups may be its only data, so delete them only if none is needed"
            )
            outcome.end(UNKNOWN, "it has backups, but Nova does not know it")
        elif outcome.result != GONE:
            outcome.end(SETTLED)

    def _report(self, series: Series, name: str, result: Result) -> None:
        """Add the server's finding, unless it is another project's server. Any image can name any server."""
        previous = self._findings.previous.get(series.server)
        if series.has_nova_id() and (previous is None or previous.project == series.project):
            self._findings.add(Server(series.server, "DELETED", series.project, name), result)

    def _keep_selection(self, series: Series) -> None:
        """Copy the selection from the server's finding to a backup, if a later expiry may need it.

        It needs none if this run has that selection, and its filters match the server's last description.
        """
        previous = self._findings.previous.get(series.server)
        newest = next((backup for backup in series.backups if not backup.kept), None)
        if not (previous and previous.selection and newest) or self._options.is_dry:
            return
        selection = self._options.selection
        server = _as_described(series)
        if server is None or (previous.selection == selection.digest() and selection.covers(server)):
            return
        if _selection_in(series) != previous.selection:
            with ignoring(404, 413):  # an image may have no space for a further property
                self._cloud.gateway.set_properties(newest.id, {CHOSEN_BY: f"{series.server} {previous.selection}"})

    def _find_record(self, series: Series) -> Server | None:
        """Return Nova's record of the deleted or soft-deleted server, or None if its project has no such server."""
        for record in self._cloud.nova.list_servers(deleted="true", uuid=series.server):
            if record.id == series.server and record.status in ("DELETED", "SOFT_DELETED"):
                return record if record.project == series.project else None
        # Nova's list silently omits the servers of a cell that is down, but a request for such a server fails.
        if self._cloud.nova.find_server(series.server):
            raise ServerError("it was missing in Nova's list of servers: repeat the command")
        return None

    def _plan_expiry(self, series: Series, deleted_s: float) -> list[Decision]:
        """Decide which backups expire. Those stay that the policy keeps for a descendant, or for a surviving volume."""
        if self._why_kept(series, deleted_s):
            return []
        options = self._options
        backups = read_own_backups(self._cloud.gateway, series.project, series.server, options.selection.kind)
        with self._lock:
            lineage = self._lineage_of(series.project)
        inherited: dict[str, str] = {}
        for heir in lineage.descendants(series.server):
            if not self._has_expired(heir, heir.deleted_s()):
                policy = backups.policy_of_run(options, self._cloud.now_s())
                inherited |= inherited_points(lineage.history(heir.server), options.selection.kind, policy)
        return self._volumes.revise(series.project, backups, backups.plan_expiry(inherited), options.policy)

    @cached_property
    def _series_by_project(self) -> dict[str, list[Series]]:
        own, relatives = self._cloud.gateway.list_with_relatives(self._cloud.zone)
        projects = defaultdict(list)
        for series in by_server(own + relatives, [self._cloud.project]):
            projects[series.project].append(series)
        return projects

    def _read_lineage(self, project: str) -> Lineage:
        tagged = {server.id: server.ancestors for server in self._restored if server.project == project}
        return Lineage(project, self._series_by_project.get(project, ()), tagged)

    def _has_expired(self, series: Series, deleted_s: float | None) -> bool:
        backed_up_s = max((backup.created_s for backup in series.own_backups), default=0.0)
        return self._options.has_expired(deleted_s, self._cloud.now_s(), backed_up_s)

    def _why_kept(self, series: Series, deleted_s: float) -> str | None:
        """Return why this run doesn't expire the backups, or None."""
        if not self._has_expired(series, deleted_s):
            return "they have not expired yet"
        return None if self._is_chosen(series) else "this run's options exclude it, or don't choose it"

    def _is_chosen(self, series: Series) -> bool:
        """Return whether the run's options choose the deleted server.

        Nova forgets a deleted server's tags. Its last description has them, but no availability zone.
        """
        selection = self._options.selection
        description = _last_description(series)
        server = _as_described(series)
        if selection.servers or not description or not server or not series.has_nova_id():
            return False
        if any(map(description.may_have_had, selection.excluded_tags)):
            return False
        previous = self._findings.previous.get(series.server)
        was_chosen = ((previous and previous.selection) or _selection_in(series)) == selection.digest()
        return (was_chosen or selection.covers(server)) and not selection.why_excluded(server)

    def _delete_backups(self, image_ids: list[str]) -> None:
        if not self._options.is_dry:
            for image_id in image_ids:
                self._cloud.gateway.delete_image(image_id)  # as the operator: the project may be deleted too

    def _write_note(self, series: Series, deleted_s: float | None) -> None:
        if not self._options.is_dry:
            write_deletion_note(self._cloud, series, deleted_s)


def _last_description(series: Series) -> Description | None:
    description = series.description()
    if not description and any(record_in(backup.properties) for backup in series.backups):
        return Description(Flavor("", 0, 0, 0))  # only images of its volumes are left
    return description


def _as_described(series: Series) -> Server | None:
    """Return the deleted server as its backups describe it, or None if they don't."""
    description = _last_description(series)
    if description is None:
        return None
    name = series.name() or ""
    return Server(series.server, "DELETED", series.project, name, tags=description.tags, metadata=description.metadata)


def _selection_in(series: Series) -> str | None:
    """Return the digest of the selection that last chose the deleted server, if one of its backups records it."""
    values = (backup.properties.get(CHOSEN_BY, "").partition(" ") for backup in series.backups)
    return next((digest for server, _, digest in values if server == series.server), None)


def _in_order_of_expiry(decisions: Iterable[Decision]) -> list[str]:
    """Return the expired images, with those of unfinished and incomplete recovery points first.

    Other zones release a server's last copies only if its final delete is that of a complete recovery point.
    """
    return to_delete(sorted(decisions, key=lambda decision: decision.reasons != [EXPIRED]))


def write_deletion_note(cloud: Cloud, series: Series, deleted_s: float | None) -> None:
    """Note the deletion, or with None undo that, in all backups: each is the newest once later ones are deleted."""
    subject = series.server if deleted_s else f"{series.server} exists"
    note = server_description.described(subject, deleted_s or cloud.now_s())
    for backup in series.backups:
        if not backup.kept and bool(backup.server_deleted_s()) != bool(deleted_s):
            cloud.gateway.set_properties(backup.id, {server_description.DELETED: note})


def inherited_points(history: Series, kind: str, policy: Policy) -> dict[str, str]:
    """Return the root disks that the policy keeps in a restored server's history, each with the reason."""
    existing = (backup for backup in history.backups if not backup.kept and backup.kind in ("", kind))
    roots = [point.root for point in recovery_points(existing) if not point.flaw and point.root.description()]
    complete = [root for root in roots if not server_description.is_partial(root.properties)]
    kept = kept_by(policy, roots) | kept_by(policy, complete)
    return {root: f"{', '.join(options)} of the restored server {history.server}" for root, options in kept.items()}
