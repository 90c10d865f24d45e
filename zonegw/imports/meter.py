"""Measures the progress of a running import, and formats it for the message of its task."""

from collections.abc import AsyncIterator, Callable


class Meter:
    """Tracks the progress of an import's current activity; `str()` describes it.

    Each update calls `check_wanted`, which raises if the import must stop.
    """

    def __init__(self, check_wanted: Callable[[], None]) -> None:
        self._check_wanted = check_wanted
        self.begin("")

    def begin(self, activity: str, total: int | None = None) -> None:
        """Start measuring a new activity. Progress is shown as a percentage of `total`, or in MiB without a total."""
        self.activity = activity
        self._total = total
        self._done = 0

    def reach(self, done: int) -> None:
        self._check_wanted()
        self._done = done

    async def counted(self, body: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
        async for piece in body:
            self.reach(self._done + len(piece))
            yield piece

    def __str__(self) -> str:
        if self._total:
            return f"{self.activity}: {100 * self._done // self._total} %"
        return f"{self.activity}: {self._done >> 20} MiB" if self._done else self.activity
