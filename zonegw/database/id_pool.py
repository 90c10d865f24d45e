"""This gateway's pool of image numbers, which it issues in ascending order from ID blocks that the registry granted.

`take` is part of the create's transaction, so a number is used exactly if its create is committed. New blocks are
requested long before the last one ends, with a size that follows the rate of creates. If few numbers are left anyway,
as in a zone without an uplink, log, status and metrics report it. A block is sealed when its numbers may be issued
elsewhere too, as after the database was copied, the session was lost or a new epoch began; no number is taken from it
afterwards.
"""

import logging
import math
import time
from collections.abc import Callable
from dataclasses import dataclass

from zonegw.config.limits import Limits
from zonegw.database import schema
from zonegw.database.store import Txn
from zonegw.records import IdBlock, IdPoolRow

logger = logging.getLogger(__name__)

NUMBER_MAX = 2**53 - 1


@dataclass(frozen=True, slots=True)
class Runway:
    """An estimate of how long the free image numbers last at the current rate. `seconds` is None at a rate of 0."""

    numbers: int
    rate_per_s: float
    seconds: float | None


class Rate:
    """Events per second, as an exponentially weighted average over about `window_s`."""

    def __init__(self, window_s: float, clock: Callable[[], float]) -> None:
        self._window_s = window_s
        self._clock = clock
        self._count = 0.0
        self._updated_at = clock()

    def count(self) -> None:
        now = self._clock()
        self._count = self._count * math.exp(-(now - self._updated_at) / self._window_s) + 1
        self._updated_at = now

    def per_s(self) -> float:
        return self._count * math.exp(-(self._clock() - self._updated_at) / self._window_s) / self._window_s


class IdPool:
    """The pool of image numbers that this gateway may issue without contacting the registry.

    Methods run in the caller's transaction. The rate of creates is kept in memory only.
    """

    def __init__(self, limits: Limits, *, clock: Callable[[], float] = time.monotonic) -> None:
        self._limits = limits
        self._clock = clock
        self._average_rate = Rate(limits.id_rate_window_s, clock)
        self._burst_rate = Rate(limits.id_burst_window_s, clock)
        self._warned = False

    def take(self, txn: Txn, *, again: bool = False) -> int | None:
        """Issue the next image number, or return None if no block has a free number.

        A create without a number tries once more when it is sent, with `again` so that it isn't counted twice in the
        rate. If that fails too, the registry issues the number.
        """
        state = self._state(txn)
        for block in state["blocks"]:
            if not block["sealed"] and block["next"] <= block["last"]:
                number = block["next"]
                block["next"] += 1
                state["highest"] = max(state["highest"], number)
                if number == block["last"]:
                    self._drop_used(state)
                txn.set_row(schema.ID_POOL, state)
                self._count_take(again=again)
                self._warn_if_low(_count_free(state))
                return number
        self._count_take(again=again)
        self._warn_if_low(0)
        return None

    def _warn_if_low(self, left: int) -> None:
        """Log one warning each time the count of free image numbers falls below the threshold."""
        low = self._is_low(left)
        if low and not self._warned:
            logger.warning(
                "%d image numbers are left, enough for %.1f hours at this rate; after that, new images get no number "
                "until the registry is reachable",
                left,
                left / max(self.rate_per_s(), 1e-9) / 3600,
            )
        self._warned = low

    def _is_low(self, left: int) -> bool:
        by_rate = self.rate_per_s() * self._limits.runway_warning_h * 3600
        return left < max(self._limits.id_block_min * self._limits.id_low_share, by_rate)

    def low(self, txn: Txn) -> bool:
        """Return whether so few image numbers are free that the operator should be warned."""
        return self._is_low(self.on_hand(txn))

    def add(self, txn: Txn, first: int, last: int, token: int) -> None:
        """Add an ID block that the registry granted.

        Raises ValueError if its range is invalid, overlaps another block, or is not above all issued numbers.
        """
        state = self._state(txn)
        if not 1 <= first <= last <= NUMBER_MAX:
            raise ValueError(f"the registry granted the invalid ID block {first}..{last}")
        if any(first <= block["last"] and block["first"] <= last for block in state["blocks"]):
            raise ValueError(
                f"the registry granted the ID block {first}..{last}, which overlaps a block that this gateway holds"
            )
        if first <= state["highest"]:
            raise ValueError(
                f"the registry granted the ID block {first}..{last}, but image number {state['highest']} was already "
                "issued or discarded"
            )
        state["blocks"].append({"first": first, "last": last, "next": first, "token": token, "sealed": None})
        state["blocks"].sort(key=lambda block: block["first"])
        txn.set_row(schema.ID_POOL, state)

    def seal(self, txn: Txn, reason: str) -> int:
        """Seal all ID blocks, so that no more numbers are issued from them. Return how many free numbers are lost."""
        state = self._state(txn)
        lost = 0
        for block in state["blocks"]:
            if not block["sealed"]:
                lost += block["last"] - block["next"] + 1
                block["sealed"] = reason
                state["highest"] = max(state["highest"], block["last"])
        state["blocks"] = state["blocks"][-self._limits.id_blocks_max :]
        txn.set_row(schema.ID_POOL, state)
        return lost

    def highest(self, txn: Txn) -> int:
        """Return the highest image number that was granted to this gateway; 0 if there is none."""
        state = self._state(txn)
        return max(state["highest"], *(block["last"] for block in state["blocks"]), 0)

    def on_hand(self, txn: Txn) -> int:
        return _count_free(self._state(txn))

    def covers(self, txn: Txn, number: int) -> bool:
        """Return whether `number` lies in an ID block of the pool that is not sealed, that is, closed to further
        use.
        """
        return any(
            not block["sealed"] and block["first"] <= number <= block["last"] for block in self._state(txn)["blocks"]
        )

    def blocks(self, txn: Txn) -> list[IdBlock]:
        """Return the pool's ID blocks, lowest numbers first, including those that `seal` has closed to further use."""
        return self._state(txn)["blocks"]

    def wanted_block_size(self, txn: Txn, *, waiting: int = 0) -> int | None:
        """Return the size of the ID block to request from the registry now, or None if no block is needed.

        No block is needed while the free numbers exceed half of `target()`, or the pool has `id_blocks_max` unsealed
        blocks. `waiting` is an upper bound of the queued creates without a number. It raises the target, because the
        registry keeps a limited number of blocks: many small grants would seal the blocks that new images use.
        """
        target = max(self.target(), min(waiting, self._limits.id_block_max))
        on_hand = self.on_hand(txn)
        live = sum(1 for block in self._state(txn)["blocks"] if not block["sealed"])
        if on_hand > target // 2 or live >= self._limits.id_blocks_max:
            return None
        return max(1, min(self._limits.id_block_max, target - on_hand))

    def runway(self, txn: Txn) -> Runway:
        numbers = self.on_hand(txn)
        rate = self.rate_per_s()
        return Runway(numbers, rate, numbers / rate if rate > 0 else None)

    def rate_per_s(self) -> float:
        """Return the image creates per second, averaged over about `id_rate_window_s`."""
        return self._average_rate.per_s()

    def target(self) -> int:
        """Return how many free image numbers the pool should hold.

        The target covers `runway_h` at the average rate, and `id_burst_s` at the burst rate, within the limits on the
        size and count of blocks. Half of it must last until the next block is granted.
        """
        runway = self.rate_per_s() * self._limits.runway_h * 3600
        burst = self._burst_rate.per_s() * self._limits.id_burst_s
        most = self._limits.id_block_max * self._limits.id_blocks_max
        return max(self._limits.id_block_min, min(most, math.ceil(max(runway, burst))))

    def _count_take(self, *, again: bool) -> None:
        if not again:
            self._average_rate.count()
            self._burst_rate.count()

    @staticmethod
    def _state(txn: Txn) -> IdPoolRow:
        state = txn.row(schema.ID_POOL)
        return state or {"highest": 0, "blocks": []}

    @staticmethod
    def _drop_used(state: IdPoolRow) -> None:
        state["blocks"] = [block for block in state["blocks"] if block["sealed"] or block["next"] <= block["last"]]


def _count_free(state: IdPoolRow) -> int:
    """Return how many image numbers the pool can still issue."""
    return sum(block["last"] - block["next"] + 1 for block in state["blocks"] if not block["sealed"])
