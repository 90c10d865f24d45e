"""Stores the findings of `zonegw server backup`: the outcome of the latest backup attempt for each server.

The zone's leader forwards them to the registry, which shows them in its report on the servers' backups.
"""

import asyncio
import logging
from itertools import islice
from typing import Annotated, Literal, cast

import msgspec
from msgspec import Meta

from raftreg.model.findings import CHARS_MAX, FINDINGS_MAX, Finding, Lack, Result
from raftreg.model.recovery_points import LEVEL
from zonegw.database import restrictions
from zonegw.database.listing import prefix_end
from zonegw.database.store import Txn
from zonegw.database.subsystem import Database
from zonegw.errors import RegistryAway, RegistryRefused, StorageFull
from zonegw.records import Position
from zonegw.sync.uplink import Uplink

logger = logging.getLogger(__name__)

# More servers than one run backs up in a night. Their rows have about 30 MB.
SERVERS_MAX = 100_000
_PRUNED_AFTER_US = 30 * 86_400 * 1_000_000
_PRUNE_EVERY_S = 86_400
_TIME_US_MAX = 253_402_300_799 * 1_000_000  # the end of the year 9999, as in the registry
# Rows of `meta`. The first three are followed by a server's ID.
_ROWS = b"findings.server."
_UNSENT = b"findings.unsent."
_UNLISTED = b"findings.unlisted."
_COUNT = b"findings.count"
_EPOCH = b"findings.epoch"
_RUN = b"findings.run"
_SENT_RUN = b"findings.sent_run"

RunEvent = Literal["began", "ended"]
ServerId = Annotated[str, Meta(pattern=r"\A[ -~]+\Z", max_length=CHARS_MAX)]
"""A server's ID. It is limited to printable ASCII, so that it fits into a database key."""


class Row(msgspec.Struct, forbid_unknown_fields=True):
    """The stored outcome of one server's backup attempt, constrained to the values that the registry accepts.

    `selection` is a note that the backup command keeps for itself. It is not sent to the registry.
    """

    server: ServerId
    project: Annotated[str, Meta(pattern=r"\A[^\x00]*\Z", max_length=CHARS_MAX)]
    name: Annotated[str, Meta(max_length=CHARS_MAX)]
    result: Result
    reason: Annotated[str, Meta(max_length=CHARS_MAX)]
    lacks: Annotated[list[Lack], Meta(max_length=3)]
    time: Annotated[int, Meta(ge=0, le=_TIME_US_MAX)]
    selection: Annotated[str, Meta(max_length=64)]

    def finding(self) -> Finding:
        return cast("Finding", {name: getattr(self, name) for name in Finding.__annotations__})


def _servers(txn: Txn, prefix: bytes, after: bytes = b"") -> list[bytes]:
    rows = txn.scan("meta", prefix + after + b"\0", prefix_end(prefix))
    return [key.removeprefix(prefix) for key, _ in islice(rows, FINDINGS_MAX)]


def _row(txn: Txn, server: bytes) -> Row | None:
    """Return the result of the server's latest backup attempt, or None if its row is missing or corrupt.

    The server's next backup attempt replaces a corrupt row.
    """
    try:
        return msgspec.msgpack.decode(txn.get("meta", _ROWS + server) or b"", type=Row)
    except (msgspec.DecodeError, UnicodeError):
        return None


class Findings:
    """Stores the result of each server's latest backup attempt (a *finding*), and sends it to the registry.

    A delivered finding is sent again only after the registry was restored (a new epoch), so that a gateway's restart
    doesn't undo `raftreg server forget`.
    """

    def __init__(self, db: Database, link: Uplink) -> None:
        self._db = db
        self._store = db.store
        self._link = link
        self._epoch = 0
        self._wake = asyncio.Event()
        link.on_position(self._on_position)

    def _on_position(self, position: Position, _age_s: float) -> None:
        self._epoch = position[0]
        self._wake.set()

    @property
    def problem(self) -> str | None:
        """The status message about servers that this zone's restriction keeps from backups and from the report."""
        if not _servers(self._store.committed(), _UNLISTED):
            return None
        return (
            "servers of projects outside this zone's list get no backup, and `raftreg server list` may omit them: add "
            "the projects with `raftreg zone restrict`, or use --exclude-project; then run `zonegw server backup`"
        )

    def page(self, after: str) -> tuple[list[Row], str | None]:
        """Return one page of backup results for the server IDs that follow `after`.

        The second result is the next page's `after`, or None at the end.
        """
        read = self._store.committed()
        servers = _servers(read, _ROWS, after.encode())
        rows = [row for server in servers if (row := _row(read, server))]
        return rows, servers[-1].decode() if len(servers) == FINDINGS_MAX else None

    async def record(self, rows: list[Row], run: RunEvent | None) -> None:
        """Store backup results durably in one transaction. `run` reports that a backup run began or ended.

        Raises StorageFull.
        """
        with self._store.transaction(grows=True) as txn:
            count = txn.row("meta", _COUNT) or 0
            restricted = restrictions.restricted_zone(txn, self._db.config.zone)
            for row in rows:
                server = row.server.encode()
                needs_backup = row.result in ("pending", "backed_up", "skipped", "failed")
                if needs_backup and restricted and row.project not in restricted.projects:
                    txn.put_row("meta", _UNLISTED + server, True)
                elif txn.get("meta", _UNLISTED + server) is not None:
                    txn.delete("meta", _UNLISTED + server)
                if txn.get("meta", _ROWS + server) is None:
                    count += 1
                txn.put_row("meta", _ROWS + server, row)
                txn.put_row("meta", _UNSENT + server, True)
            if count > SERVERS_MAX:
                raise StorageFull(
                    f"a zone stores backup results of at most {SERVERS_MAX} servers; back up fewer projects"
                )
            txn.put_row("meta", _COUNT, count)
            # The start of the very first run is recorded too, so that the alert also fires if no run ever ends.
            if run == "ended" or (run == "began" and txn.get("meta", _RUN) is None):
                txn.put_row("meta", _RUN, self._db.now_us())
            txn.after_commit(self._wake.set)
        await self._store.durable()

    async def run(self) -> None:
        """Send new backup results to the registry, and delete expired results daily. Runs until cancelled."""
        prune_at = self._db.clock()
        while True:
            await self._wake.wait()
            self._wake.clear()
            read = self._store.committed()
            if not (self._link.up and self._epoch and self._link.level >= LEVEL and read.get("meta", _COUNT)):
                continue
            if read.row("meta", _EPOCH) != self._epoch or self._db.clock() >= prune_at:
                await self._review(self._epoch)
                prune_at = self._db.clock() + _PRUNE_EVERY_S
            try:
                await self._send()
            except (RegistryAway, RegistryRefused) as error:
                logger.warning("can't send the results of the backup run to the registry, will retry: %s", error)
                await asyncio.sleep(self._store.limits.retry_delay_max_s)

    async def _review(self, epoch: int) -> None:
        """Mark all backup results as unsent if the registry's epoch is new; otherwise delete the expired results.

        A result expires if it is corrupt, or after 30 days if its server is deleted or unknown. Unsent results stay.
        """
        is_new = self._store.read().row("meta", _EPOCH) != epoch
        after = b""
        while servers := _servers(self._store.read(), _ROWS, after):
            with self._store.transaction() as txn:
                for server in servers:
                    if is_new:
                        txn.put_row("meta", _UNSENT + server, True)
                    elif self._has_expired(_row(txn, server)) and txn.get("meta", _UNSENT + server) is None:
                        txn.delete("meta", _ROWS + server)
                        txn.put_row("meta", _COUNT, txn.row("meta", _COUNT) - 1)
            after = servers[-1]
            await self._store.pause()
        if is_new:
            with self._store.transaction() as txn:
                txn.delete("meta", _SENT_RUN)
                txn.put_row("meta", _EPOCH, epoch)
        await self._store.durable()

    def _has_expired(self, row: Row | None) -> bool:
        return row is None or (row.result in ("deleted", "unknown") and row.time < self._db.now_us() - _PRUNED_AFTER_US)

    async def _send(self) -> None:
        """Send one batch of unsent backup results to the registry. The last batch also carries the run's time."""
        read = self._store.committed()
        rows = {server: _row(read, server) for server in _servers(read, _UNSENT)}
        run_us = read.row("meta", _RUN)
        if len(rows) == FINDINGS_MAX or run_us == read.row("meta", _SENT_RUN):
            run_us = None
        if not rows and run_us is None:
            return
        await self._link.report_servers([row.finding() for row in rows.values() if row], run_us)
        with self._store.transaction() as txn:
            for server, row in rows.items():
                if _row(txn, server) == row:  # else it was replaced meanwhile
                    txn.delete("meta", _UNSENT + server)
            if run_us is not None:
                txn.put_row("meta", _SENT_RUN, run_us)
        await self._store.durable()
        self._wake.set()
