"""Stores when the catalogue was last known to be complete, so that its staleness is known after an offline restart."""

from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from raftreg.service.known_time import known_time, since_boot_s
from zonegw.database import schema
from zonegw.database.store import DamagedRow, Store
from zonegw.errors import StorageFull

# Each save costs an idle gateway a sync. After a crash the staleness is too high by at most this much.
SAVE_EVERY_S = 60.0

_BOOT_ID = Path("/proc/sys/kernel/random/boot_id")


def boot_id() -> str | None:
    """Return the random name that Linux has given to this boot of the machine, or None on other systems."""
    try:
        return _BOOT_ID.read_text().strip()
    except OSError:
        return None


def machine_clocks() -> dict[str, float]:
    """Return the readings, in seconds and by name, of the clocks that keep running when the process restarts.

    These are the date, unless it may lag, and, if available, the time since boot, which can't be set.
    """
    clocks = {} if known_time.may_lag() else {"wall": known_time.now_s()}
    if (boot := boot_id()) is not None:
        clocks[boot] = since_boot_s()
    return clocks


class LastContact:
    """The stored time at which the catalogue was last known to be complete.

    Times in arguments refer to `clock`. `lasting` reads clocks that survive a restart; the one that shows the greatest
    age counts.
    """

    def __init__(self, store: Store, clock: Callable[[], float], lasting: Callable[[], dict[str, float]]) -> None:
        self._store = store
        self._clock = clock
        self._lasting = lasting
        self._saved: float | None = None
        self._recalled: float | None = None
        with suppress(DamagedRow, TypeError):
            stored = store.read().row(schema.FEED_COMPLETE_AT) or {}
            began = clock()
            age_s = max((now - stored[name] for name, now in lasting().items() if name in stored), default=-1)
            if age_s >= 0:  # otherwise there is none, or the clock was set back
                self._recalled = began - age_s

    def age_s(self) -> float | None:
        """Return the catalogue's staleness in seconds according to the time stored before this start; None if
        unknown.
        """
        return None if self._recalled is None else self._clock() - self._recalled

    def save(self, complete_to: float | None, *, every_s: float = SAVE_EVERY_S) -> None:
        """Store the time up to which the catalogue is complete, if it has advanced by more than `every_s` since the
        last save.
        """
        if complete_to is None or (self._saved is not None and complete_to - self._saved <= every_s):
            return
        self._saved = complete_to
        clocks = self._lasting()
        age_s = self._clock() - complete_to
        with suppress(StorageFull), self._store.transaction() as txn:
            txn.set_row(schema.FEED_COMPLETE_AT, {name: now - age_s for name, now in clocks.items()})
