"""A clock that measures how long gateways have run on this database, independently of the wall clock.

It stops while no gateway runs, and a crash loses what was not saved. A delay by this clock can take longer than
configured, never less.
"""

import time
from collections.abc import Callable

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
