"""Retries with backoff while a component of this zone is briefly unavailable.

Waiting is better than failing, because a failed upload costs its client the whole transfer.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import TypeVar

from raftreg.service.backoff import Backoff

T = TypeVar("T")

_FIRST_PAUSE_S = 0.05
_PAUSE_MAX_S = 1.0


async def retry_transient(
    attempt: Callable[[], Awaitable[T]], is_transient: Callable[[Exception], bool], max_s: float
) -> T:
    """Call `attempt` and return its result, retrying with backoff for up to `max_s` seconds.

    Only errors for which `is_transient` returns true are retried. Raises the last error.
    """
    clock = asyncio.get_running_loop().time
    backoff = Backoff(_FIRST_PAUSE_S, _PAUSE_MAX_S)
    deadline = clock() + max_s
    while True:
        try:
            return await attempt()
        except Exception as error:
            if clock() >= deadline or not is_transient(error):
                raise
        await asyncio.sleep(backoff.next_s())
