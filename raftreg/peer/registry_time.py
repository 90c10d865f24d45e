"""The timestamps that a leader writes into the log. They follow the majority of the voters' clocks, not its own alone.

While no majority of the clocks agrees, the time advances by the monotonic clock: from the moment when they last agreed,
or from the latest entry if they haven't since this peer started. Before the first entry of a new registry, the median
clock is used.

If the timestamps of the entries go back, another leader had a better time, and the earlier ones were wrong. But after
an outage, entries may be applied that were written before it, and they show nothing about the current time. So a new
timestamp is adopted only if it differs from the last adopted one by more than the time that has passed since.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Literal

from raftreg.config import CLOCK_SKEW_MAX_S
from raftreg.model.status import (
    ClockStatus,
)
from raftreg.raft.clock import now
from raftreg.raft.clock_skew import Clocks
from raftreg.service.problems import Problem

logger = logging.getLogger(__name__)

# How long a comparison of the clocks is cached. It takes tens of microseconds, and every request with an idempotency
# key needs the time.
_COMPARED_S = 0.1
_UNITS = ((86_400, "days"), (3_600, "hours"), (60, "minutes"), (1, "s"))


class RegistryTime:
    """Provides the registry's time: this peer's wall clock, corrected by the majority of the voters' clocks.

    `name` is this peer, and `wall_us` its clock. `state_us` returns the timestamp of the latest applied entry, or 0.
    `has_applied_log` returns whether a leader has applied every entry of its predecessors.
    """

    def __init__(
        self,
        name: str,
        clocks: Clocks,
        *,
        wall_us: Callable[[], int],
        state_us: Callable[[], int],
        has_applied_log: Callable[[], bool] = lambda: True,
    ) -> None:
        self._name = name
        self._clocks = clocks
        self._wall_us = wall_us
        self._state_us = state_us
        self._has_applied_log = has_applied_log
        self._known: tuple[int, float] | None = None  # a registry time, and the monotonic time at which it held
        self._source: Literal["median", "entries", "voters"] = "median"
        self._compared_at = float("-inf")
        self._entry_us = 0  # the timestamp of the latest entry at the last comparison
        self.problem = Problem("clocks", logger, self._describe_problems)

    def now_us(self) -> int:
        """Return the registry's time in microseconds since 1970. Call it at least once a second, so that it can
        continue from the moment when the clocks last agreed.
        """
        if now() - self._compared_at > _COMPARED_S or self._source != "voters":
            self._compare()
            self._compared_at = now()
        return self._extrapolated_us()

    def may_timestamp(self) -> bool:
        """Return whether a leader may timestamp a new entry. Unless the voters' clocks have agreed, it must first apply
        all older entries, to continue from the latest timestamp.
        """
        self.now_us()
        return self._source == "voters" or self._has_applied_log()

    def _extrapolated_us(self) -> int:
        time_us, at = self._known or (self._wall_us(), now())
        return time_us + round((now() - at) * 1e6)

    def _compare(self) -> None:
        correction_s = self._clocks.correction_s()
        if correction_s is not None:
            self._known = (self._wall_us() + round(correction_s * 1e6), now())
            self._source = "voters"
        elif self._source != "voters" and (state_us := self._state_us()):
            self._follow(state_us)
        elif self._source == "median":
            self._known = self._wall_us() + round((self._clocks.median_skew_s() or 0.0) * 1e6), now()

    def _follow(self, state_us: int) -> None:
        """Take the registry's time from the latest log entry's timestamp `state_us`, as long as the voters' clocks have
        not agreed.

        The timestamp is adopted if it is the first one seen, or has jumped by more than the elapsed time. Otherwise the
        time keeps running.
        """
        is_new = state_us != self._entry_us
        self._entry_us = state_us
        followed_us, at = self._known or (0, now())
        if self._source == "median" or abs(state_us - followed_us) > (now() - at) * 1e6:
            self._known = (state_us, now())
            self._source = "entries"
        elif is_new and abs(state_us - self._extrapolated_us()) < CLOCK_SKEW_MAX_S * 1e6:  # written just now
            self._known = self._extrapolated_us(), now()

    def is_wrong_here(self) -> bool:
        """Return whether this peer's clock differs from the majority's by more than the allowed skew."""
        return bool(self._clocks.correction_s())

    def _describe_problems(self) -> list[str]:
        """Return messages for the operator about clocks that are wrong or disagree."""
        if self._clocks.disagree():
            skews = ", ".join(f"{voter} {_ahead(skew.ahead_s)}" for voter, skew in self._clocks.skews().items())
            return [
                f"the clocks of the voters disagree (compared with {self._name}: {skews}); until those of a majority "
                "are right, timestamps continue from the last time on which they agreed. Let NTP set them"
            ]
        later_s = (self._state_us() - self.now_us()) / 1e6
        if later_s > 2 * CLOCK_SKEW_MAX_S:
            return [
                f"the registry's last entry has a date that is {_ahead_of(later_s)} the voters' clocks: they were "
                "wrong then, or are now. The next entry follows them; check that NTP sets them"
            ]
        return [
            f"the clock of {voter} is {_ahead_of(skew.ahead_s)} the majority's, more than {CLOCK_SKEW_MAX_S:g} s; "
            f"{voter} leads only if no other voter can. Let NTP set it"
            for voter, skew in self._clocks.wrong().items()
        ]

    def status(self) -> ClockStatus:
        """Return the comparison of the voters' clocks. A single voter has nothing to compare with."""
        majority = self._clocks.majority() if self._clocks.skews() else None
        return {
            "ahead_s": None if majority is None else -majority.ahead_s,
            "error_s": None if majority is None else majority.error_s,
            "voters": {
                voter: {"ahead_s": skew.ahead_s, "error_s": skew.error_s}
                for voter, skew in self._clocks.skews().items()
            },
        }


def _ahead(seconds: float) -> str:
    size, unit = next(((size, unit) for size, unit in _UNITS if abs(seconds) >= size), _UNITS[-1])
    return f"{abs(seconds) / size:.1f} {unit} {'ahead' if seconds >= 0 else 'behind'}"


def _ahead_of(seconds: float) -> str:
    return f"{_ahead(seconds)} of" if seconds >= 0 else _ahead(seconds)
