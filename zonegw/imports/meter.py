"""Measures the progress of a running import, and formats it for the message of its task."""

import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Collection


class Meter:
    """Tracks the progress of an import's current activity; `str()` describes it.

    `reach` and `counted` call `check_wanted`, which raises if the import must stop. An activity that depends on other
    zones is *stalled* after `stall_s` without progress.
    """

    def __init__(self, check_wanted: Callable[[], None], stall_s: float) -> None:
        self._check_wanted = check_wanted
        self._stall_s = stall_s
        # By activity, the most that any attempt has reached.
        self.furthest: Counter[str] = Counter()
        self.begin("")

    def begin(self, activity: str, total: int | None = None, zones: Collection[str] = ()) -> None:
        """Start measuring a new activity, which exchanges data with these other `zones`.

        Progress is shown as a percentage of `total`, or in MiB without a total.
        """
        self.activity = activity
        self._total = total
        self._zones = zones
        self._done: int | None = 0
        self._moved_at = time.monotonic()

    def record(self, done: int | None) -> None:
        """Record how far the activity has come, or None if another process does the work and doesn't report that."""
        if done != self._done:
            self._done = done
            self._moved_at = time.monotonic()
            self.furthest[self.activity] = max(self.furthest[self.activity], done or 0)

    def reach(self, done: int | None) -> None:
        self._check_wanted()
        self.record(done)

    async def counted(self, body: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
        async for piece in body:
            self.reach((self._done or 0) + len(piece))
            yield piece

    @property
    def is_stalled(self) -> bool:
        return bool(self._zones) and self._done is not None and time.monotonic() - self._moved_at >= self._stall_s

    def __str__(self) -> str:
        if self._total and self._done is not None:
            text = f"{self.activity}: {100 * self._done // self._total} %"
        else:
            text = f"{self.activity}: {self._done >> 20} MiB" if self._done else self.activity
        if self.is_stalled and self._done != self._total:
            return f"{text}, waiting for zone {' or '.join(sorted(self._zones))}"
        return text
