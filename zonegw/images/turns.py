"""The time slices of lists."""

import contextlib
from collections.abc import AsyncIterator

from raftreg.listeners import time_slices


class Turn:
    is_over = staticmethod(time_slices.is_over)
    give_way = staticmethod(time_slices.give_way)
    apply = staticmethod(time_slices.apply)


class Turns:
    @contextlib.asynccontextmanager
    async def reading(self, project: str) -> AsyncIterator[Turn]:
        yield Turn()
