"""Makes request handlers pause wherever they can, whatever the machine's speed."""

from collections.abc import Awaitable, Callable

import pytest

from raftreg.listeners import time_slices


class Pauses:
    """Ends each time slice at once, and counts the pauses of requests.

    `meanwhile` maps a value of `count` to what happens during that pause.
    """

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.count = 0
        self.meanwhile: dict[int, Callable[[], Awaitable[object]]] = {}
        self._give_way = time_slices.give_way
        monkeypatch.setattr(time_slices, "is_over", lambda: True)
        monkeypatch.setattr(time_slices, "give_way", self._pause)

    async def _pause(self) -> None:
        if time_slices.current() is not None:
            self.count += 1
            if action := self.meanwhile.pop(self.count, None):
                await action()
        await self._give_way()
