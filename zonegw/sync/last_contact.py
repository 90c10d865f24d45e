"""When the catalogue was last known to be complete. It is stored for a gateway that restarts without the registry."""

from collections.abc import Callable
from contextlib import suppress

from zonegw.database.store import DamagedRow, Store
from zonegw.errors import StorageFull

_KEY = b"feed.complete_us"
# Each save costs an idle gateway a sync. After a crash the staleness is too high by at most this much.
SAVE_EVERY_S = 60.0


class LastContact:
    """Times are those of `clock`. Only the wall clock, `now_us`, spans a restart."""

    def __init__(self, store: Store, clock: Callable[[], float], now_us: Callable[[], int]) -> None:
        self._store, self._clock, self._now_us = store, clock, now_us
        self._saved: float | None = None
        self._recalled: float | None = None
        with suppress(DamagedRow):
            stored = store.read().row("meta", _KEY)
            if isinstance(stored, int) and stored <= now_us():  # otherwise the clock was set back
                self._recalled = clock() - (now_us() - stored) / 1e6

    def age_s(self) -> float | None:
        """Seconds since the time that was stored before the start; None if that is unknown."""
        return None if self._recalled is None else self._clock() - self._recalled

    def save(self, complete_to: float | None, *, every_s: float = SAVE_EVERY_S) -> None:
        """Store `complete_to` if it has advanced by more than `every_s`."""
        if complete_to is None or (self._saved is not None and complete_to - self._saved <= every_s):
            return
        self._saved = complete_to
        with suppress(StorageFull), self._store.transaction() as txn:
            txn.put_row("meta", _KEY, self._now_us() - int((self._clock() - complete_to) * 1e6))
