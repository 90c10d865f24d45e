"""Scrubs the gateway's own LMDB environment, and repairs the rows in which one bit has flipped.

A read can't notice that a page has lost rows, or that a branch leads to a wrong page. So the scrub reads each table
from its beginning, and compares the number of rows with the number that LMDB has recorded.
"""

import logging
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from itertools import islice

import lmdb

from raftreg.service.pacing import Pace
from raftreg.service.workers import Due, Worker
from zonegw.database import schema
from zonegw.database.checksums import UNDECODABLE
from zonegw.database.local_txn import Environment, LocalTxn
from zonegw.database.store import DamagedRow, DamagedTable
from zonegw.database.table import AnyStoredTable

logger = logging.getLogger(__name__)

PERIOD_S = 86_400.0
# A step takes about a millisecond if its pages are in memory.
STEP_ROWS = 500
# How many steps a start waits for. They cover about 4,000 images, in a fifth of a second.
START_STEPS = 250
_PACE = Pace(busy_share=0.01)
# The largest tables come last, so that a start has checked those which the registry can't replace.
_LARGEST = (schema.NUMBERS, schema.DELETED, schema.CATALOGUE, schema.LISTING)
_ORDER = (*(table for table in schema.STORED if table not in _LARGEST), *_LARGEST)
_ADVICE = "Check the disk, let the write queue drain, stop the gateway, and move `store` out of its data directory"

Rewrite = Callable[[], AbstractContextManager[LocalTxn]]
"""A function that opens a transaction which is committed with the next write."""


class Scrub:
    """Passes over all tables in bounded steps. `counted` is the number of rows below `Environment.watched`."""

    def __init__(self, env: Environment, rewrite: Rewrite, commit_soon: Callable[[], None]) -> None:
        self._env = env
        self._rewrite = rewrite
        self._commit_soon = commit_soon
        self._tables: list[AnyStoredTable] = []
        self._next_pass_at = 0.0
        self._corrupt_rows: dict[str, str] = {}
        self.counted = 0

    def begin_pass(self) -> None:
        self._tables = list(_ORDER)

    def at_start(self) -> None:
        """Begin a pass, and take the steps for which a start waits."""
        self.begin_pass()
        for _ in range(START_STEPS):
            if self._tables:
                self.step()

    def worker(self) -> Worker:
        """Return the worker that completes the pass, begins one every PERIOD_S, and repairs what readers find."""
        return Worker(self._step_if_due, PERIOD_S, wake=self._env.found)

    async def _step_if_due(self) -> Due:
        began = time.monotonic()
        if not self._tables and began >= self._next_pass_at:
            self.begin_pass()
        self.step()
        return Due(_PACE.rest_s(time.monotonic() - began) if self._tables else self._next_pass_at - began)

    def step(self) -> bool:
        """Check the next rows, and repair those with a flipped bit. Return whether the pass is complete."""
        self._repair()
        if self._tables:
            self._check(self._tables[0])
            self._repair()
        return not self._tables

    def _check(self, table: AnyStoredTable) -> None:
        env = self._env
        if env.watched[0] != table.name:
            env.watched = table.name, b""
            self.counted = 0
            self._corrupt_rows.pop(table.name, None)
        try:
            with self._rewrite() as txn:  # an error of LMDB ends the transaction
                if not self._check_rows(txn, table):
                    return
        except DamagedTable as error:
            if self._repair():
                return
            env.broken.setdefault(table.name, error.reason)
        except DamagedRow as error:
            self._corrupt_rows[table.name] = str(error)
        except lmdb.Error as error:
            env.broken[table.name] = f"LMDB can't read it: {error}"
        env.watched = "", b""
        del self._tables[0]
        self._next_pass_at = time.monotonic() + PERIOD_S

    def _check_rows(self, txn: LocalTxn, table: AnyStoredTable) -> bool:
        """Check and count the next rows, and return whether they were the table's last."""
        rows = list(islice(txn.scan(table, self._env.watched[1]), STEP_ROWS))
        for key, value in rows:
            if table.shared_as is not None and table is not schema.META and value.startswith(UNDECODABLE):
                with suppress(DamagedRow):
                    txn.decode(table, key, value)  # reports it
        self.counted += len(rows)
        if len(rows) == STEP_ROWS:
            self._env.watched = table.name, rows[-1][0] + b"\x00"
            return False
        if self.counted != txn.count(table):
            self._env.broken[table.name] = f"it has {self.counted} rows instead of {txn.count(table)}"
        return True

    def _repair(self) -> bool:
        """Rewrite the rows in which a read has found a flipped bit, and return whether any was still there."""
        repaired = set()
        while self._env.flipped:
            name, key = self._env.flipped.pop()
            with self._rewrite() as txn:
                if txn.repair(name, key):
                    repaired.add(name)
        if repaired:
            logger.error("flipped bits were repaired in the tables %s: check the disk and the memory", sorted(repaired))
            self._commit_soon()
        return bool(repaired)

    def describe_problems(self) -> list[str]:
        """Return a status message for each corruption that the gateway can't repair."""
        found = [str(DamagedTable(name, reason)) for name, reason in self._env.broken.items()]
        return [f"{message}. {_ADVICE}" for message in (*found, *self._corrupt_rows.values())]
