"""How far a running import is, in words for its task."""

from collections.abc import AsyncIterator, Callable


class Meter:
    """Each advance calls `check_wanted`, which raises if the import must end."""

    def __init__(self, check_wanted: Callable[[], None]) -> None:
        self._check_wanted = check_wanted
        self.begin("")

    def begin(self, activity: str, total: int | None = None) -> None:
        """Without a `total`, bytes are counted."""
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
