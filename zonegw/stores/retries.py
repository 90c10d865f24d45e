"""The retry policy for failed requests to the Swift and S3 data stores."""

import asyncio
import random
import time
from collections.abc import Awaitable, Callable
from typing import TypeVar

from raftreg.service.backoff import Backoff
from zonegw.config.limits import Limits
from zonegw.errors import DataUnavailable

T = TypeVar("T")

# Overload, rate limits (498 and 529 are Swift's own) and restarts: a retry may succeed.
TRANSIENT = frozenset({408, 429, 498, 500, 502, 503, 504, 529})
# How long a request is repeated after its first failure. A failed write loses an upload; a read may have other sources.
WRITE_RETRY_MAX_S = 180
READ_RETRY_MAX_S = 30
# After this many consecutive attempts without a response, a read fails, as does a write to a store that is down.
_UNANSWERED_MAX = 3
# The longest pause, in units of the first one.
_DELAY_GROWTH_MAX = 20


class Temporary(DataUnavailable):
    """A request to a data store has failed, but a retry after at least `wait_s` seconds may succeed."""

    def __init__(self, message: str, *, cause: BaseException | str, wait_s: float = 0) -> None:
        super().__init__(message, cause=cause)
        self.wait_s = wait_s


class Unanswered(Temporary):
    """A request to a data store got no valid response, because the connection failed or stalled."""


class Retries:
    """Retries the requests to one data store, with backoff.

    If the store doesn't respond at all, requests fail after a few attempts. Only writes keep retrying, and only if the
    store was working before.
    """

    def __init__(
        self,
        limits: Limits,
        clock: Callable[[], float] = time.monotonic,
        sleep: Callable[[float], Awaitable[None]] = asyncio.sleep,
    ) -> None:
        self._limits = limits
        self._clock = clock
        self._sleep = sleep
        self._is_down = True

    async def run(
        self,
        attempt: Callable[[], Awaitable[T]],
        *,
        is_write: bool,
        attempts: int | None = None,
        is_repeatable: Callable[[], bool] = lambda: True,
    ) -> T:
        """Return the result of `attempt`, and retry it while it raises Temporary.

        Raises the last error when attempts or time run out, or when `is_repeatable()` is false.
        """
        first_s = self._limits.store_retry_delay_s
        left = attempts or self._limits.store_attempts_max
        delays = Backoff(first_s, first_s * _DELAY_GROWTH_MAX)
        deadline = float("inf")
        unanswered = 0
        while True:
            try:
                result = await attempt()
            except Temporary as error:
                left -= 1
                unanswered = unanswered + 1 if isinstance(error, Unanswered) else 0
                deadline = min(deadline, self._clock() + (WRITE_RETRY_MAX_S if is_write else READ_RETRY_MAX_S))
                delay_s = max(error.wait_s, delays.next_s() * random.uniform(0.5, 1))
                is_late = self._clock() + delay_s > deadline
                self._is_down = unanswered > 0 and (self._is_down or (is_write and is_late))
                is_hopeless = unanswered >= _UNANSWERED_MAX and (self._is_down or not is_write)
                if not left or is_late or is_hopeless or not is_repeatable():
                    raise
            else:
                self._is_down = False
                return result
            await self._sleep(delay_s)
