"""A clock that measures how long gateways have run on this database, independently of the wall clock.

It stops while no gateway runs, and a crash loses what was not saved. A delay by this clock can take longer than
configured, never less.
"""

import time
from collections.abc import Callable, Iterable, Mapping

from zonegw.database import schema
from zonegw.database.store import Store, Txn


class RunningClock:
    """A clock that counts the milliseconds for which the gateway has been running, summed across restarts."""

    def __init__(self, store: Store, *, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._before = store.read().row(schema.RUNNING_MS) or 0
        self._started = clock()

    def now_ms(self) -> int:
        return self._before + int((self._clock() - self._started) * 1000)

    def save(self, txn: Txn) -> None:
        """Store the clock's reading, from which it resumes after a restart. Call this periodically."""
        txn.set_row(schema.RUNNING_MS, self.now_ms())


class Timers:
    """Stored timers on the running clock, for things that are removed after a while. Each thing has a key.

    The periodic job that removes them asks for `elapsed_s` of each, and then passes all their keys to `retain`.
    `purpose` names the set in the database, and has no slash.
    """

    def __init__(self, clock: RunningClock, purpose: str) -> None:
        self._clock = clock
        self._prefix = f"{purpose}/".encode()

    def start(self, txn: Txn, key: str) -> None:
        txn.put_row(schema.TIMERS, self._prefix + key.encode(), self._clock.now_ms())
        self._clock.save(txn)

    def elapsed_s(self, txn: Txn, key: str) -> float:
        """Return the running time since the start of the timer for `key`. A timer that is missing starts now."""
        started_ms = txn.row(schema.TIMERS, self._prefix + key.encode())
        if started_ms is None:
            self.start(txn, key)
            return 0.0
        return (self._clock.now_ms() - started_ms) / 1000

    def retain(self, store: Store, keys: Iterable[str]) -> None:
        """Delete the timers of all other keys, and save the clock. Without any timer, nothing is written."""
        end = self._prefix[:-1] + b"0"  # the character after the slash
        stored = [row_key for row_key, _ in store.read().scan(schema.TIMERS, self._prefix, end)]
        if not stored:
            return
        retained = {self._prefix + key.encode() for key in keys}
        with store.transaction() as txn:
            for row_key in stored:
                if row_key not in retained:
                    txn.delete(schema.TIMERS, row_key)
            self._clock.save(txn)


class IdleFiles:
    """Finds the files of a directory that have not changed for `idle_s` while this process was running.

    A modification time is only compared with its earlier value, because a wrong clock may have written it.
    """

    def __init__(self, idle_s: float) -> None:
        self._idle_s = idle_s
        self._first_seen: dict[tuple[str, float], float] = {}

    def find(self, modified_s: Mapping[str, float]) -> set[str]:
        """Return the names of the idle files, given the modification time of each file. Call this periodically."""
        now = time.monotonic()
        self._first_seen = {version: self._first_seen.get(version, now) for version in modified_s.items()}
        return {name for (name, _), seen_at in self._first_seen.items() if now - seen_at >= self._idle_s}
