"""Measures the skew between the wall clocks of the voters.

Every peer requests the time of each connected voter when the link opens, and then once a second. A measurement is
accurate to half of the round-trip time (`error_s`). A clock is wrong when the clocks of a majority of the voters agree
with each other and not with it.

A candidate requests a voter's time before its vote, on the same link, so a new leader knows the clocks of a majority.
"""

from __future__ import annotations

import statistics
from collections.abc import Callable
from typing import NamedTuple

from raftreg.config import CLOCK_SKEW_MAX_S
from raftreg.raft.clock import now
from raftreg.raft.mailbox import Mailbox
from raftreg.raft.messages import ClockQuestion, ClockReply
from raftreg.raft.status import Status

_REQUEST_PERIOD_S = 1.0
# After this time a less accurate measurement may replace an older one; clocks drift by a few milliseconds meanwhile.
_KEPT_S = 60.0
# How long the last measurement of an unreachable voter stays valid.
_UNREACHABLE_KEPT_S = 3600.0


class Skew(NamedTuple):
    """The seconds by which a clock is ahead of a reference clock (negative if behind), with the measurement error."""

    ahead_s: float
    error_s: float


class _Measurement(NamedTuple):
    """One measurement of another voter's wall clock.

    `at_zero_s` is that clock's reading when our monotonic clock showed 0, so a step of our own wall clock is not
    mistaken for a step of the other.
    """

    at_zero_s: float
    error_s: float
    at: float


class Clocks:
    """Compares this peer's wall clock with the voters' clocks and finds the wrong ones.

    Call `tick` regularly. `wall_us` returns this peer's time in microseconds since 1970.
    """

    def __init__(self, status: Status, mailbox: Mailbox, wall_us: Callable[[], int]) -> None:
        self._status = status
        self._mailbox = mailbox
        self._wall_us = wall_us
        self._measured: dict[str, _Measurement] = {}
        self._asked_at = float("-inf")
        mailbox.register("clock", self._on_question)
        mailbox.register("clock_reply", self._on_reply)

    # -- measurements ---------------------------------------------------------------------------------------------

    def tick(self) -> None:
        if now() - self._asked_at >= _REQUEST_PERIOD_S:
            self._asked_at = now()
            for voter in self._status.connected:
                self.request_time(voter)

    def request_time(self, voter: str) -> None:
        """Request the wall-clock time of a connected voter. The response is lost if the voter's link to this peer is
        not open yet.
        """
        self._mailbox.send_now(voter, ClockQuestion(type="clock", asked_at=now()))

    def _on_question(self, peer: str, message: ClockQuestion) -> None:
        reply = ClockReply(type="clock_reply", asked_at=message["asked_at"], time_us=max(0, self._wall_us()))
        self._mailbox.send_now(peer, reply)

    def _on_reply(self, voter: str, message: ClockReply) -> None:
        asked_at = message["asked_at"]
        at = now()
        if not 0 <= at - asked_at < _KEPT_S:
            return
        new = _Measurement(message["time_us"] / 1e6 - (asked_at + at) / 2, (at - asked_at) / 2, at)
        old = self._measured.get(voter)
        if (
            old is None
            or new.error_s <= old.error_s
            or at - old.at > _KEPT_S
            or abs(new.at_zero_s - old.at_zero_s) > new.error_s + old.error_s  # that clock was set
        ):
            self._measured[voter] = new

    # -- results --------------------------------------------------------------------------------------------------

    def skews(self) -> dict[str, Skew]:
        """Return the skew of each other voter's clock against this peer's, where a valid measurement exists."""
        at = now()
        wall_s = self._wall_us() / 1e6
        return {
            voter: Skew(measured.at_zero_s + at - wall_s, measured.error_s)
            for voter, measured in self._measured.items()
            if at - measured.at < _UNREACHABLE_KEPT_S and self._status.is_voter(voter)
        }

    def majority(self) -> Skew | None:
        """Return how far the majority's time is ahead of this peer's clock. That time is the median of the majority of
        voters whose clocks agree best.

        Return None if too few clocks are known, or if no majority agrees within `CLOCK_SKEW_MAX_S`.
        """
        known = sorted(self._known())
        majority = self._status.majority
        groups = [known[first : first + majority] for first in range(len(known) - majority + 1)]
        best = min(groups, key=lambda group: group[-1].ahead_s - group[0].ahead_s, default=None)
        if best is None:
            return None
        error_s = max(skew.error_s for skew in best)
        if best[-1].ahead_s - best[0].ahead_s > CLOCK_SKEW_MAX_S + 2 * error_s:
            return None
        return Skew(statistics.median(skew.ahead_s for skew in best), error_s)

    def median_skew_s(self) -> float | None:
        """Return the median skew of the voters' clocks against this peer's, or None if no majority of them is known."""
        known = self._known()
        return statistics.median(skew.ahead_s for skew in known) if len(known) >= self._status.majority else None

    def _known(self) -> list[Skew]:
        return [*self._own().values(), *self.skews().values()]

    def _own(self) -> dict[str, Skew]:
        name = self._status.name
        return {name: Skew(0.0, 0.0)} if name in self._status.voters else {}

    def disagree(self) -> bool:
        """Return whether the clocks of a majority of the voters are known, but no majority agrees on the time."""
        return len(self._known()) >= self._status.majority and self.majority() is None

    def correction_s(self) -> float | None:
        """Return the seconds to add to this peer's clock to get the majority's time.

        Return 0 if the clock is within the allowed skew, and None if no majority is known to agree.
        """
        majority = self.majority()
        if majority is None:
            return None
        return majority.ahead_s if _differ(majority, Skew(0.0, 0.0)) else 0.0

    def wrong(self) -> dict[str, Skew]:
        """Return the voters whose clocks differ too much from the majority's time, with their skew against it. The
        result may include this peer.
        """
        majority = self.majority()
        if majority is None:
            return {}
        known = self.skews() | self._own()
        return {
            voter: Skew(skew.ahead_s - majority.ahead_s, skew.error_s + majority.error_s)
            for voter, skew in known.items()
            if _differ(majority, skew)
        }


def _differ(first: Skew, second: Skew) -> bool:
    return abs(first.ahead_s - second.ahead_s) > CLOCK_SKEW_MAX_S + first.error_s + second.error_s
