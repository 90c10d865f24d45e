"""Reports a run's finding about each server to the gateway, which passes it on to the registry."""

import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from raftreg.model.findings import CHARS_MAX, Lack, Result
from raftreg.service.human_values import counted
from zonegw.servers.adapters.gateway import Finding, Gateway, RunEvent
from zonegw.servers.adapters.nova_records import Server
from zonegw.servers.backup.options import NO_BACKUP, Selection
from zonegw.servers.errors import Refused

OF_VOLUME = "volume"
"""The `selection` of a finding that is about a volume without a server."""
# A killed run loses the results of one interval.
_POST_EVERY_S = 30
# With the longest names and reasons, this many findings fit into the gateway's largest request.
_BATCH = 50


def lacks_of(server: Server, *, vtpm: bool, saves_volumes: bool = False) -> list[Lack]:
    """Return the parts of the server that its backup doesn't hold."""
    lacks: list[Lack] = []
    if server.has_volumes and not saves_volumes:
        lacks.append("volumes")
    if vtpm:
        lacks.append("vtpm")
    if server.flavor.ephemeral:
        lacks.append("ephemeral")
    return lacks


def initial_finding(
    server: Server, lacks: Sequence[Lack], previous: Finding | None, selection: Selection
) -> tuple[Result, str] | None:
    """Return the result and reason to report for a server when a run begins, or None to leave its previous finding."""
    if not selection.concerns(server):
        return None
    if previous and previous.result in ("not_chosen", "deleted", "unknown"):
        previous = None
    exclusion = selection.why_excluded(server)
    if selection.covers(server) and not exclusion:
        if not previous or previous.result == "excluded":
            return "pending", ""
        return None if {*previous.lacks} == {*lacks} else (previous.result, previous.reason)
    if selection.servers:
        return None
    if exclusion and (selection.covers(server) or NO_BACKUP in server.tags):
        return "excluded", exclusion
    if not (previous and previous.selection):
        return "not_chosen", ""
    if previous.selection == selection.digest():
        return "excluded", "the options of the run no longer choose it"
    return None  # filters never hide a server that another selection has chosen


class Findings:
    """Posts a run's findings in batches. No method raises if the gateway fails: see `remark` and `has_failed`.

    `previous` has the findings from before the run, by server.
    """

    def __init__(self, gateway: Gateway, selection: Selection, *, is_dry: bool) -> None:
        self._gateway = gateway
        self._selection = selection
        self._is_silent = is_dry
        self._time_us = int(gateway.now_s() * 1e6)
        self._later_times_us: dict[str, int] = {}
        self._lock = threading.Lock()
        self._unsent: dict[str, Finding] = {}
        self._refused: dict[str, Finding] = {}
        self._refusal = ""
        self.previous: dict[str, Finding] = {}
        self.remark: str | None = None
        self.has_failed = False
        try:
            self.previous = {finding.server: finding for finding in gateway.list_findings()}
        except Refused as error:
            self._is_silent = True  # or it could replace the findings of other selections
            self._note_failure(error)

    def date_from_now(self, server_id: str) -> None:
        """Date the server's further findings now, instead of at the run's start.

        The registry ignores a failure that is older than the newest backup, even if that backup is partial.
        """
        self._later_times_us[server_id] = int(self._gateway.now_s() * 1e6)

    def add(self, server: Server, result: Result, reason: str = "", lacks: Sequence[Lack] = ()) -> None:
        """Queue the server's finding, from any thread."""
        if self._selection.servers or result in ("deleted", "unknown"):
            previous = self.previous.get(server.id)
            selection = previous.selection if previous else ""
        else:
            selection = "" if result == "not_chosen" else self._selection.digest()
        self._queue(server, result, reason, lacks, selection)

    def add_volume(self, project: str, volume_id: str, label: str, result: Result, reason: str = "") -> None:
        """Queue the finding of a volume without a server. It gives the volume its own line in the report."""
        self._queue(Server(volume_id, "", project, label), result, reason, (), OF_VOLUME)

    def _queue(self, server: Server, result: Result, reason: str, lacks: Sequence[Lack], selection: str) -> None:
        finding = Finding(
            server=server.id[:CHARS_MAX],
            project=server.project[:CHARS_MAX],
            name=server.name[:CHARS_MAX],
            result=result,
            reason=reason[:CHARS_MAX],
            lacks=list(lacks),
            time=self._later_times_us.get(server.id, self._time_us),
            selection=selection,
        )
        with self._lock:
            self._unsent[finding.server] = finding

    @contextmanager
    def posting(self, *, is_nightly: bool) -> Iterator[None]:
        """Post the findings before, during and after the block. A nightly run has ended unless the block raises."""
        stop = threading.Event()

        def post_regularly() -> None:
            while not stop.wait(_POST_EVERY_S):
                self._post(None)

        self._post("began" if is_nightly else None)
        thread = threading.Thread(target=post_regularly, daemon=True)
        thread.start()
        event: RunEvent | None = None
        try:
            yield
            if is_nightly:
                event = "ended"
        finally:
            stop.set()
            thread.join()
            self._unsent = self._refused | self._unsent  # the gateway may have freed space meanwhile
            self._refused = {}
            self._post(event)
            if self._refused:
                self.has_failed = True
                servers = counted(len(self._refused), "server")
                self.remark = f"the gateway has refused the results of {servers}: {self._refusal}"

    def _post(self, event: RunEvent | None) -> None:
        """Post the queued findings, and then `event`. After a failure, the unsent findings stay for the next call."""
        if self._is_silent:
            return
        with self._lock:
            queued = self._unsent
            self._unsent = {}
        findings = list(queued.values())
        try:
            for start in range(0, len(findings), _BATCH):
                batch = findings[start : start + _BATCH]
                self._post_batch(batch)
                for finding in batch:
                    del queued[finding.server]
            if event:
                self._gateway.post_findings([], event)
        except Refused as error:
            with self._lock:
                self._unsent = queued | self._unsent
            self._note_failure(error)

    def _post_batch(self, batch: list[Finding]) -> None:
        """Post findings, and set those aside for which the gateway has no space. Raises Refused for other failures."""
        posted = self._gateway.post_findings(batch)
        self._refusal = posted.refusal or self._refusal
        for finding in batch:
            if finding.server in posted.refused:
                self._refused[finding.server] = finding
            else:
                self._refused.pop(finding.server, None)

    def _note_failure(self, error: Refused) -> None:
        self.has_failed = True
        self.remark = f"`raftreg server list` may lack the results of this run: {error}"
