"""Stores the findings of `zonegw server backup`: the outcome of the latest backup attempt for each server.

The zone's leader forwards them to the registry, which shows them in its report on the servers' backups.
"""

import asyncio
import logging
from typing import Any, Literal

import msgspec

from raftreg.model.findings import FINDINGS_MAX
from raftreg.service.limit_use import Limit, Use
from raftreg.service.problems import Problem
from raftreg.service.workers import AT_ONCE, Delays, Due, Worker
from zonegw.database import restrictions, schema
from zonegw.database.store import Txn, pages
from zonegw.database.subsystem import Database
from zonegw.database.table import MetaTable, TextKey
from zonegw.errors import RegistryAway, RegistryRefused
from zonegw.records import FindingRow, Position
from zonegw.sync.uplink import Uplink

logger = logging.getLogger(__name__)

# More servers than one run backs up in a night. Their rows have about 30 MB.
SERVERS_MAX = 100_000
_PRUNED_AFTER_US = 30 * 86_400 * 1_000_000
_PRUNE_EVERY_S = 86_400

_GONE = ("deleted", "unknown")

RunEvent = Literal["began", "ended"]


def _servers(txn: Txn, table: MetaTable[TextKey, Any], after: bytes = b"") -> list[bytes]:
    rows, _ = txn.page(table, after, FINDINGS_MAX)
    return [server for server, _ in rows]


def _row(txn: Txn, server: bytes) -> FindingRow | None:
    """Return the result of the server's latest backup attempt, or None if its row is missing or corrupt.

    The server's next backup attempt replaces a corrupt row.
    """
    try:
        return msgspec.msgpack.decode(txn.get(schema.FINDINGS, server) or b"", type=FindingRow)
    except (msgspec.DecodeError, UnicodeError):
        return None


def _count(txn: Txn) -> int:
    return txn.row(schema.FINDINGS_COUNT) or 0


def _is_crowded(txn: Txn) -> bool:
    """Return whether the table is so full that its remaining space is reserved for servers that exist."""
    return _count(txn) >= SERVERS_MAX // 2


def _remove(txn: Txn, server: bytes) -> None:
    txn.delete(schema.FINDINGS, server)
    txn.delete(schema.FINDINGS_UNLISTED, server)
    txn.set_row(schema.FINDINGS_COUNT, _count(txn) - 1)


class Findings:
    """Stores the result of each server's latest backup attempt (a *finding*), and sends it to the registry.

    A delivered finding is sent again only after the registry was restored (a new epoch), so that a gateway's restart
    doesn't undo `raftreg server forget`. The finding of a deleted or unknown server stays for 30 days for such a
    restore, but only while the table is less than half full.
    """

    def __init__(self, db: Database, link: Uplink) -> None:
        self._db = db
        self._store = db.store
        self._link = link
        self._epoch = 0
        self._wake = asyncio.Event()
        self._prune_at = db.clock()
        self.problem = Problem("unlisted servers", logger, self._describe_problem, of_leader=True)
        self.limit = Limit(
            "backup_results",
            "entries for the backup results of servers",
            self._read_use,
            refused="further servers are backed up, but the report lacks them until they have a backup",
            remedy="delete unused servers, or move projects to another zone",
        )
        link.on_position(self._on_position)

    def _read_use(self) -> Use:
        return Use(_count(self._store.committed()), SERVERS_MAX)

    def describe_refusal(self) -> str:
        """Return why `record` refuses the results of new servers, with the remedy."""
        return self.limit.describe(Use(SERVERS_MAX, SERVERS_MAX))

    def _on_position(self, position: Position, _age_s: float) -> None:
        self._epoch = position[0]
        if self._store.committed().get(schema.FINDINGS_COUNT):
            self._wake.set()

    def _describe_problem(self) -> str | None:
        """Return the status message about servers that this zone's restriction keeps from backups and the report."""
        if not _servers(self._store.committed(), schema.FINDINGS_UNLISTED):
            return None
        return (
            "servers of projects outside this zone's list get no backup, and `raftreg server list` may omit them: add "
            "the projects with `raftreg zone restrict`, or use --exclude-project; then run `zonegw server backup`"
        )

    def page(self, after: str) -> tuple[list[FindingRow], str | None]:
        """Return one page of backup results for the server IDs that follow `after`.

        The second result is the next page's `after`, or None at the end.
        """
        read = self._store.committed()
        servers = _servers(read, schema.FINDINGS, after.encode())
        rows = [row for server in servers if (row := _row(read, server))]
        return rows, servers[-1].decode() if len(servers) == FINDINGS_MAX else None

    async def record(self, rows: list[FindingRow], run: RunEvent | None) -> list[str]:
        """Store backup results durably in one transaction. `run` reports that a backup run began or ended.

        Return the new servers whose results were refused because the table is full. Raises StorageFull if the disk is.
        """
        refused = []
        with self._store.transaction(grows=True) as txn:
            restricted = restrictions.restricted_zone(txn, self._db.config.zone)
            for row in rows:
                server = row.server.encode()
                if txn.get(schema.FINDINGS, server) is None:
                    if row.result == "deleted" and _is_crowded(txn):
                        continue  # the registry learns of the deletion from the note in the server's backups
                    # Failures have a reserve, because an earlier backup would otherwise make the server look safe.
                    is_failure = row.result in ("failed", "skipped")
                    if _count(txn) >= (2 * SERVERS_MAX if is_failure else SERVERS_MAX):
                        refused.append(row.server)
                        continue
                    txn.set_row(schema.FINDINGS_COUNT, _count(txn) + 1)
                needs_backup = row.result in ("pending", "backed_up", "skipped", "failed")
                if needs_backup and restricted and row.project not in restricted.projects:
                    txn.put_row(schema.FINDINGS_UNLISTED, server, True)
                elif txn.get(schema.FINDINGS_UNLISTED, server) is not None:
                    txn.delete(schema.FINDINGS_UNLISTED, server)
                txn.put_row(schema.FINDINGS, server, row)
                txn.put_row(schema.FINDINGS_UNSENT, server, True)
            txn.set_row(schema.FINDINGS_COUNT, _count(txn))  # the worker waits for this row
            if refused:
                self._prune_at = self._db.clock()
            # The start of the very first run is recorded too, so that the alert also fires if no run ever ends.
            if run == "ended" or (run == "began" and txn.get(schema.FINDINGS_RUN) is None):
                txn.set_row(schema.FINDINGS_RUN, self._db.now_us())
            txn.after_commit(self._wake.set)
        await self._store.durable()
        return refused

    def worker(self) -> Worker:
        """Return the worker that sends new backup results to the registry, and deletes expired results daily."""
        delay_s = self._store.limits.retry_delay_max_s
        retry = Delays(delay_s, delay_s)
        return Worker(self._review_and_send, wake=self._wake, retry_on=(RegistryAway, RegistryRefused), retry=retry)

    async def _review_and_send(self) -> Due | None:
        read = self._store.committed()
        if not (self._link.up and self._epoch and read.get(schema.FINDINGS_COUNT)):
            return None
        if read.row(schema.FINDINGS_EPOCH) != self._epoch or self._db.clock() >= self._prune_at:
            await self._review(self._epoch)
            self._prune_at = self._db.clock() + _PRUNE_EVERY_S
        return await self._send()

    async def _review(self, epoch: int) -> None:
        """Mark all backup results as unsent if the registry's epoch is new; otherwise delete the expired results.

        A result expires if it is corrupt, or if its server is deleted or unknown: after 30 days, or at once in a
        crowded table. Unsent results stay.
        """
        is_crowded = _is_crowded(self._store.read())
        is_new = self._store.read().row(schema.FINDINGS_EPOCH) != epoch
        for rows in pages(self._store.read, schema.FINDINGS, FINDINGS_MAX):
            with self._store.transaction() as txn:
                for server, _ in rows:
                    if is_new:
                        txn.put_row(schema.FINDINGS_UNSENT, server, True)
                    elif txn.get(schema.FINDINGS_UNSENT, server) is None and self._has_expired(txn, server, is_crowded):
                        _remove(txn, server)
            await self._store.pause()
        if is_new:
            with self._store.transaction() as txn:
                txn.delete(schema.FINDINGS_SENT_RUN)
                txn.set_row(schema.FINDINGS_EPOCH, epoch)
        await self._store.durable()

    def _has_expired(self, txn: Txn, server: bytes, is_crowded: bool) -> bool:
        row = _row(txn, server)
        if row is None:
            return True
        # A result that a wrong clock has dated far ahead expires too.
        return row.result in _GONE and (is_crowded or abs(self._db.now_us() - row.time) > _PRUNED_AFTER_US)

    async def _send(self) -> Due | None:
        """Send one batch of unsent backup results to the registry. The last batch also carries the run's time."""
        read = self._store.committed()
        rows = {server: _row(read, server) for server in _servers(read, schema.FINDINGS_UNSENT)}
        run_us = read.row(schema.FINDINGS_RUN)
        if len(rows) == FINDINGS_MAX or run_us == read.row(schema.FINDINGS_SENT_RUN):
            run_us = None
        if not rows and run_us is None:
            return None
        await self._link.report_servers([row.finding() for row in rows.values() if row], run_us)
        with self._store.transaction() as txn:
            for server, row in rows.items():
                if _row(txn, server) == row:  # else it was replaced meanwhile
                    txn.delete(schema.FINDINGS_UNSENT, server)
                    if row and row.result in _GONE and _is_crowded(txn):
                        _remove(txn, server)
            if run_us is not None:
                txn.set_row(schema.FINDINGS_SENT_RUN, run_us)
        await self._store.durable()
        return AT_ONCE
