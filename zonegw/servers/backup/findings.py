"""Reports to the gateway what a run has found out about each server. The gateway passes that on to the registry."""

import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import islice

from raftreg.model.findings import CHARS_MAX, Lack, Result
from raftreg.model.recovery_points import LEVEL
from zonegw.servers.backup.options import NO_BACKUP, Selection
from zonegw.servers.cloud import GATEWAY, Cloud, Document
from zonegw.servers.errors import Refused

_PATH = "zonegw/v1/findings"
# A killed run loses the results of so long.
_POST_EVERY_S = 30
# With the longest names and reasons, so many fit into the gateway's largest request.
_BATCH = 50


def before_backup(
    server: Document, lacks: Sequence[Lack], previous: Document | None, selection: Selection
) -> tuple[Result, str] | None:
    """Return the result and reason to report of an existing server when a run begins; None leaves its finding."""
    if not selection.concerns(server):
        return None
    was, why = previous["result"] if previous else "not_chosen", selection.why_excluded(server)
    if selection.covers(server) and not why:
        if not previous or was in ("excluded", "not_chosen", "deleted", "unknown"):
            return "pending", ""
        return None if {*previous["lacks"]} == {*lacks} else (previous["result"], previous["reason"])
    if selection.servers:
        return None
    if why and (selection.covers(server) or NO_BACKUP in server["tags"]):
        return "excluded", why
    # Filters never hide a server that another selection has chosen.
    chosen_by = previous["selection"] if previous and was not in ("not_chosen", "deleted", "unknown") else ""
    if chosen_by not in ("", selection.digest()):
        return None
    if chosen_by:
        return "excluded", "the options of the run no longer choose it"
    return "not_chosen", ""


class Findings:
    """Posts a run's findings in batches. No method raises if the gateway fails: see `remark` and `has_failed`.

    `previous` has the findings from before the run, by server.
    """

    def __init__(self, cloud: Cloud, selection: Selection, *, is_dry: bool) -> None:
        self._cloud, self._selection, self._is_silent = cloud, selection, is_dry
        self._time_us, self._lock = int(cloud.now_s() * 1e6), threading.Lock()
        self._unsent: dict[str, Document] = {}
        self.previous: dict[str, Document] = {}
        self.remark: str | None = None
        self.has_failed = False
        try:
            self.previous = {finding["server"]: finding for finding in self._listed()}
        except Refused as error:
            self._is_silent = True  # or it could replace the findings of other selections
            self._note_failure(error)

    def _listed(self) -> Iterator[Document]:
        after = None
        while True:
            page = self._cloud.ask(GATEWAY, "GET", _PATH, after=after)
            yield from page["findings"]
            if not (after := page["next"]):
                return

    def add(self, server: Document, result: Result, reason: str = "", lacks: Sequence[Lack] = ()) -> None:
        """It reads the server's `id`, `tenant_id` and `name`, and may be called from any thread."""
        selection = "" if result == "not_chosen" else self._selection.digest()
        if self._selection.servers or result in ("deleted", "unknown"):
            selection = self.previous.get(server["id"], {}).get("selection", "")
        strings = {"server": server["id"], "project": server["tenant_id"], "name": server["name"], "reason": reason}
        finding = {"result": result, "lacks": list(lacks), "time": self._time_us, "selection": selection}
        with self._lock:
            self._unsent[server["id"]] = finding | {key: value[:CHARS_MAX] for key, value in strings.items()}

    @contextmanager
    def posting(self, *, is_nightly: bool) -> Iterator[None]:
        """Post before, during and after the block. A nightly run counts as ended unless the block raises."""
        stop, run = threading.Event(), None

        def post_regularly() -> None:
            while not stop.wait(_POST_EVERY_S):
                self._post(None)

        self._post("began" if is_nightly else None)
        (thread := threading.Thread(target=post_regularly, daemon=True)).start()
        try:
            yield
            run = "ended" if is_nightly else None
        finally:
            stop.set()
            thread.join()
            self._post(run)

    def _post(self, run: str | None) -> None:
        """`run` goes with the last batch. What the gateway has not taken stays for the next call."""
        while (self._unsent or run) and not self._is_silent:
            with self._lock:
                batch = {key: self._unsent.pop(key) for key in list(islice(self._unsent, _BATCH))}
                is_last = not self._unsent
            body = {"findings": list(batch.values()), "run": run if is_last else None}
            try:
                level = self._cloud.ask(GATEWAY, "POST", _PATH, body, repeat=True)["level"]
            except Refused as error:
                with self._lock:
                    self._unsent = batch | self._unsent
                self._note_failure(error)
                return
            if level < LEVEL and not self.remark:
                self.remark = f"`raftreg server list` shows the results of this command from feature level {LEVEL} on"
            if is_last:
                return

    def _note_failure(self, error: Refused) -> None:
        self.has_failed |= error.status != 404
        why = "upgrade this zone's gateway" if error.status == 404 else error
        self.remark = f"`raftreg server list` may lack the results of this run: {why}"
