"""Handles the servers that Nova no longer lists: notes the deletion in their backups, and expires those backups.

Only Nova's record proves a deletion. A Nova that has lost a cell or its database lacks servers too.
"""

import time

from raftreg.model import server_description
from raftreg.model.findings import Result
from raftreg.service.human_values import counted
from zonegw.servers.adapters.client import seconds_of
from zonegw.servers.adapters.cloud import Cloud
from zonegw.servers.adapters.nova_records import Server
from zonegw.servers.backup.findings import Findings
from zonegw.servers.backup.options import BackupOptions
from zonegw.servers.backup.rotation import read_own_backups, to_delete
from zonegw.servers.errors import ServerError
from zonegw.servers.jobs import Outcome
from zonegw.servers.model.backups import Series
from zonegw.servers.model.retention import Decision

GONE: Result = "deleted"
UNKNOWN: Result = "unknown"
SETTLED = "settled"
"""The result of a server that needs no line in the output."""


class DeletedServers:
    """The jobs for deleted servers. A job's `series` has no backups, or at least one that is not a retained copy."""

    def __init__(self, cloud: Cloud, options: BackupOptions, findings: Findings) -> None:
        self._cloud = cloud
        self._options = options
        self._findings = findings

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
        # The gateway prunes old findings of deleted servers, and the expiry needs their selection.
        if reported != GONE or self._options.expire_deleted_s:
            self._report(series, outcome.name, GONE)
        is_soft = record is not None and record.status != "DELETED"
        if needs_record:
            decisions = [] if is_soft else self._plan_expiry(series, deleted_s)
            outcome.retention = decisions
        if images := to_delete(decisions):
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
            outcome.notes.append("a restore would start it: if it no longer exists, delete its backups")
            outcome.end(UNKNOWN, "it has backups, but Nova does not know it")
        elif outcome.result != GONE:
            outcome.end(SETTLED)

    def _report(self, series: Series, name: str, result: Result) -> None:
        """Add the server's finding, unless it is another project's server. Any image can name any server."""
        previous = self._findings.previous.get(series.server)
        if series.has_nova_id() and (previous is None or previous.project == series.project):
            self._findings.add(Server(series.server, "DELETED", series.project, name), result)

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
        if self._why_kept(series, deleted_s):
            return []
        backups = read_own_backups(self._cloud.gateway, series.project, series.server, self._options.selection.kind)
        return backups.plan_expiry()

    def _why_kept(self, series: Series, deleted_s: float) -> str | None:
        """Return why this run doesn't expire the backups, or None. The gateway's and the local clock must agree."""
        now_s = min(self._cloud.now_s(), time.time())
        retention_s = self._options.expire_deleted_s
        if retention_s is None or max(0, now_s - deleted_s) < retention_s:
            return "they have not expired yet"
        return None if self._is_chosen(series) else "this run's options exclude it, or don't choose it"

    def _is_chosen(self, series: Series) -> bool:
        """Return whether the run's options choose the deleted server.

        Nova forgets a deleted server's tags. Its last description has them, but no availability zone.
        """
        selection = self._options.selection
        description = series.description()
        if selection.servers or not description or not series.has_nova_id():
            return False
        name = series.name() or ""
        server = Server(
            series.server, "DELETED", series.project, name, tags=description.tags, metadata=description.metadata
        )
        previous = self._findings.previous.get(series.server)
        was_chosen = previous is not None and previous.selection == selection.digest()
        return (was_chosen or selection.covers(server)) and not selection.why_excluded(server)

    def _delete_backups(self, image_ids: list[str]) -> None:
        if not self._options.is_dry:
            for image_id in image_ids:
                self._cloud.gateway.delete_image(image_id)  # as the operator: the project may be deleted too

    def _write_note(self, series: Series, deleted_s: float | None) -> None:
        """Note the deletion, or with None undo that, in all backups: each is the newest once later ones are deleted."""
        if self._options.is_dry:
            return
        subject = series.server if deleted_s else f"{series.server} exists"
        note = server_description.described(subject, deleted_s or self._cloud.now_s())
        for backup in series.backups:
            if not backup.kept and bool(backup.server_deleted_s()) != bool(deleted_s):
                self._cloud.gateway.set_property(backup.id, server_description.DELETED, note)
