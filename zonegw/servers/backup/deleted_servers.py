"""Servers that Nova no longer lists: notes their deletes in their backups, undoes such notes, and expires backups.

Only Nova's record proves a delete. A Nova that has lost a cell or its database lacks servers too.
"""

import time

from raftreg.model import server_description
from raftreg.model.findings import Result
from raftreg.service.human_values import counted
from zonegw.servers.backup.findings import Findings
from zonegw.servers.backup.options import Wanted
from zonegw.servers.backup.rotation import own_backups, to_delete
from zonegw.servers.cloud import GATEWAY, Cloud, Document, seconds_of
from zonegw.servers.errors import ServerError
from zonegw.servers.jobs import Outcome
from zonegw.servers.model.backups import Series
from zonegw.servers.model.retention import Decision

GONE, UNKNOWN = "deleted", "unknown"
SETTLED = "settled"
"""The result of a server that needs no line in the output."""


class DeletedServers:
    """The public methods are jobs. Their `series` has no backups, or a newest one that is not a retained copy."""

    def __init__(self, cloud: Cloud, wanted: Wanted, findings: Findings) -> None:
        self._cloud, self._wanted, self._findings = cloud, wanted, findings

    def undo_note(self, series: Series, outcome: Outcome) -> None:
        """For a server that Nova listed when the run began, although its backup says that it is deleted."""
        if (server := self._cloud.server(series.server)) and server["status"] != "SOFT_DELETED":
            self._note(series, None)
        outcome.end(SETTLED)

    def settle(self, series: Series, outcome: Outcome) -> None:
        """For a server that Nova has not listed, or that was deleted during the run."""
        noted_s, record = series.deleted_s() if series.backups else None, None
        was = None if outcome.result == GONE else self._previous(series).get("result")
        expired = self._expired(series, noted_s) if noted_s else []
        is_settled = not to_delete(expired) if noted_s else was == UNKNOWN
        if not is_settled and series.has_nova_id():
            record = self._record(series)
        deleted_s = seconds_of(record["updated"]) if record else noted_s
        if deleted_s:
            self._note(series, deleted_s)
        # The gateway prunes old findings of deleted servers, and the expiry needs their selection.
        if was != (GONE if deleted_s else UNKNOWN) or (deleted_s and self._wanted.expire_deleted_s):
            self._report(series, outcome.name, "deleted" if deleted_s else "unknown")
        if deleted_s and not is_settled and (not record or record["status"] == "DELETED"):
            outcome.retention = self._expired(series, deleted_s)
        if deleted_s and (images := to_delete(outcome.retention)):
            for image in () if self._wanted.is_dry else images:  # as the operator: the project may be deleted too
                self._cloud.find(GATEWAY, f"v2/images/{image}", "DELETE")
            outcome.end(GONE, f"--expire-deleted deletes {counted(len(images), 'backup')}")
        elif deleted_s and series.backups and self._wanted.is_dry and self._wanted.expire_deleted_s is not None:
            outcome.retention = expired if is_settled else outcome.retention
            why = (
                "Nova can still restore it"
                if record and record["status"] != "DELETED"
                else self._why_kept(series, deleted_s)
            )
            outcome.end(GONE, f"its backups stay: {why or 'none of this type can be deleted'}")
        elif noted_s or not series.backups:
            outcome.end(GONE if outcome.result == GONE else SETTLED, outcome.reason)
        elif deleted_s:
            outcome.end(GONE, "its backups stay, and a restore leaves it out")
        else:
            outcome.notes.append("a restore would start it: if it no longer exists, delete its backups")
            outcome.end(UNKNOWN, "it has backups, but Nova does not know it")

    def _previous(self, series: Series) -> Document:
        return self._findings.previous.get(series.server, {})

    def _report(self, series: Series, name: str, result: Result) -> None:
        """Another project's image can name the same server, and must not replace its finding."""
        if series.has_nova_id() and self._previous(series).get("project", series.project) == series.project:
            self._findings.add({"id": series.server, "tenant_id": series.project, "name": name}, result)

    def _record(self, series: Series) -> Document | None:
        """Return Nova's record of the delete, which may be a soft one; None if Nova surely has no such server."""
        for record in self._cloud.servers(deleted="true", uuid=series.server):
            if record["id"] == series.server and record["status"] in ("DELETED", "SOFT_DELETED"):
                return record if record["tenant_id"] == series.project else None
        # Nova's list silently lacks the servers of a cell that is down. Asking for one of them fails.
        if self._cloud.server(series.server):
            raise ServerError("it was missing in Nova's list of servers: repeat the command")
        return None

    def _expired(self, series: Series, deleted_s: float) -> list[Decision]:
        if self._why_kept(series, deleted_s):
            return []
        return own_backups(self._cloud, series.project, series.server, self._wanted.selection.kind).expired()

    def _why_kept(self, series: Series, deleted_s: float) -> str | None:
        """Both the gateway's clock and this machine's must say that the time is over."""
        age_s = self._wanted.expire_deleted_s
        if age_s is None or max(0, min(self._cloud.now_s(), time.time()) - deleted_s) < age_s:
            return "they have not expired yet"
        return None if self._is_chosen(series) else "this run's options exclude it, or don't choose it"

    def _is_chosen(self, series: Series) -> bool:
        """Nova forgets the tags of a deleted server. Its last description has them, but no availability zone."""
        selection = self._wanted.selection
        description = series.description()
        if selection.servers or not description or not series.has_nova_id():
            return False
        server: Document = {"id": series.server, "name": series.name(), "tenant_id": series.project}
        server |= {"tags": description.tags, "metadata": description.metadata}
        was_chosen = self._previous(series).get("selection") == selection.digest()
        return (was_chosen or selection.covers(server)) and not selection.why_excluded(server)

    def _note(self, series: Series, deleted_s: float | None) -> None:
        """Note the delete, or undo that, in all backups: each becomes the newest if the later ones are deleted."""
        subject = series.server if deleted_s else f"{series.server} exists"
        value = server_description.described(subject, deleted_s or self._cloud.now_s())
        patch = [{"op": "add", "path": f"/{server_description.DELETED}", "value": value}]
        for backup in () if self._wanted.is_dry else series.backups:
            if not backup.kept and bool(backup.server_deleted_s()) != bool(deleted_s):
                self._cloud.ask(GATEWAY, "PATCH", f"v2/images/{backup.id}", patch)
