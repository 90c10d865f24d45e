"""Monitors the read transactions that any process has open on a peer's database.

A read transaction pins all pages that are freed while it is open, so the file grows with every write. The processes
that copy the state limit their time themselves; one that is stopped or hangs can't, so the peer ends it.
"""

from __future__ import annotations

import logging
import os
import signal
from pathlib import Path

import lmdb

from raftreg.service.problems import Problem

logger = logging.getLogger(__name__)

_OVERDUE_S = 10.0  # grace period, in which a reader that still runs ends by itself
_Reader = tuple[str, str, str]  # process, thread, transaction


class Readers:
    """Kills other processes that keep an LMDB read transaction open for too long.

    Call `check` about once a second. `oldest_s` is the age of the oldest read transaction, or 0 if there is none.
    """

    def __init__(self, env: lmdb.Environment, reader_max_s: float) -> None:
        self._env = env
        self._reader_max_s = reader_max_s
        self._lock_file = Path(env.path()) / "lock.mdb"
        self._since: dict[_Reader, float] = {}
        self.oldest_s = 0.0
        self._failure: str | None = None
        self.problem = Problem("readers", logger, lambda: self._failure)

    def check(self, now: float) -> None:
        """Free the slots of dead readers, and end the processes that read for too long. `now` is monotonic."""
        self._env.reader_check()
        self._since = {reader: self._since.get(reader, now) for reader in self._open()}
        self.oldest_s = max((now - since for since in self._since.values()), default=0.0)
        overdue = {
            int(process): now - since
            for (process, _, _), since in self._since.items()
            if now - since > self._reader_max_s + _OVERDUE_S and int(process) != os.getpid()
        }
        failures = [self._end(process, age_s) for process, age_s in overdue.items()]
        self._failure = next(filter(None, failures), None)

    def _open(self) -> list[_Reader]:
        rows = [line.split() for line in self._env.readers().splitlines()[1:]]
        return [(row[0], row[1], row[2]) for row in rows if len(row) == 3 and row[2] != "-"]

    def _end(self, process: int, age_s: float) -> str | None:
        """Kill a process that has read this database for too long. Return an error message if that is impossible, or
        else None.
        """
        what = f"process {process} has read the database for {age_s:.0f} s, which makes its file grow with every write"
        if not self._is_ours(process):
            return f"{what}; end it"
        try:
            os.kill(process, signal.SIGKILL)
        except OSError as error:
            return f"{what}; it can't be ended: {error}"
        logger.error(
            "%s; it was killed, as the limit is %g s (in the registry, limits.snapshot_reader_max_s)",
            what,
            self._reader_max_s,
        )
        return None

    def _is_ours(self, process: int) -> bool:
        """Return whether the process with this PID has the database open. A PID in LMDB's reader table may come from
        another container.
        """
        try:
            return any(
                file.samefile(self._lock_file) for file in Path(f"/proc/{process}/fd").iterdir() if file.exists()
            )
        except OSError:
            return False
