"""How a leader confirms a read index: by rounds of append_entries that a majority acknowledges.

In every tick a leader numbers its append_entries, and followers return the number with their acknowledgement. A read
that waited before round r was sent is confirmed once a majority has returned r or more in this term. The same numbers
show when a majority last confirmed the leader, from which every peer computes the age of its state.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection
from dataclasses import dataclass
from typing import Any

ROUNDS_IN_FLIGHT_MAX = 2
FORWARDED_MAX = 4096
# Unconfirmed rounds whose time is kept; the oldest are dropped first, which only makes a state look older.
SENT_MAX = 4096
# Commit indexes that are announced and not applied yet; a state that lags more than that looks older than it is.
ANNOUNCED_MAX = 256

Complete = Callable[[int | None], None]
Completions = list[tuple[Callable[[Any], None], Any]]
"""Callbacks with their result, to be called at the end of the tick."""


@dataclass
class _Read:
    complete: Complete
    asker: str | None = None
    round: int = 0
    index: int = 0


class ReadRounds:
    """The leader's side."""

    def __init__(self) -> None:
        self._waiting: list[_Read] = []
        self._sent: deque[_Read] = deque()
        self._sent_at: deque[tuple[int, float]] = deque(maxlen=SENT_MAX)
        self._echoed: dict[str, int] = {}
        self.confirmed_at: float | None = None

    def reset(self) -> None:
        """Term or role has changed: earlier acknowledgements do not count, and nothing is confirmed."""
        self._echoed.clear()
        self._sent_at.clear()
        self.confirmed_at = None

    def ask(self, complete: Complete, asker: str | None = None) -> None:
        """Let a read of this voter wait for the next round, or one of another peer, `asker`."""
        self._waiting.append(_Read(complete, asker))

    @property
    def may_open(self) -> bool:
        """Whether reads wait, and another round may be sent for them."""
        return bool(self._waiting) and len({read.round for read in self._sent}) < ROUNDS_IN_FLIGHT_MAX

    def open(self, number: int, index: int) -> bool:
        """Confirm the waiting reads with round `number`, to be answered with `index`. False: there are none."""
        if not self.may_open:
            return False
        for read in self._waiting:
            read.round = number
            read.index = index
        self._sent.extend(self._waiting)
        self._waiting = []
        return True

    def sent(self, number: int, at: float) -> None:
        """The append_entries of this round are about to be sent."""
        self._sent_at.append((number, at))

    def echo(self, peer: str, number: int) -> None:
        """A voter acknowledged something of round `number` in the current term."""
        if number > self._echoed.get(peer, 0):
            self._echoed[peer] = number

    def echoed(self, peer: str) -> int:
        """The latest round of this term that a voter has acknowledged; 0 for none."""
        return self._echoed.get(peer, 0)

    def forget_echoes(self) -> None:
        """Other voters count from now on."""
        self._echoed.clear()

    def forget(self, peer: str) -> None:
        """The link to a peer broke. Its reads are dropped: a restarted process numbers its reads from 1 again, and
        would take the answer to an old read for that of a new one."""
        self._echoed.pop(peer, None)
        self._waiting = [read for read in self._waiting if read.asker != peer]
        self._sent = deque(read for read in self._sent if read.asker != peer)

    def confirm(self, own: int, recovering: Collection[str], majority: int) -> Completions:
        """The reads that a majority has confirmed, with this leader. Recovering voters do not count: they may have
        forgotten a vote."""
        echoes = sorted([n for peer, n in self._echoed.items() if peer not in recovering], reverse=True)
        confirmed = [own, *echoes][majority - 1] if len(echoes) >= majority - 1 else 0
        while self._sent_at and self._sent_at[0][0] <= confirmed:
            self.confirmed_at = self._sent_at.popleft()[1]
        completions: Completions = []
        while self._sent and self._sent[0].round <= confirmed:
            read = self._sent.popleft()
            completions.append((read.complete, read.index))
        return completions

    def abandon(self) -> Completions:
        """This peer does not lead: all its reads end unconfirmed."""
        unconfirmed: Completions = [(read.complete, None) for read in (*self._waiting, *self._sent)]
        self._waiting = []
        self._sent.clear()
        return unconfirmed


class ForwardedReads:
    """A follower's side: requests for a read index to the leader, by number."""

    def __init__(self) -> None:
        self._counter = 0
        self._asked: dict[int, tuple[str, Complete]] = {}

    def ask(self, leader: str, complete: Complete) -> int | None:
        """The number of a new request, or None when too many are under way."""
        if len(self._asked) >= FORWARDED_MAX:
            return None
        self._counter += 1
        self._asked[self._counter] = (leader, complete)
        return self._counter

    def answered(self, leader: str, number: int, index: int | None) -> Completions:
        asked = self._asked.get(number)
        if asked is None or asked[0] != leader:
            return []
        del self._asked[number]
        return [(asked[1], index)]

    def lost(self, leader: str) -> Completions:
        """The link to that leader broke."""
        numbers = [number for number, (name, _) in self._asked.items() if name == leader]
        return [(self._asked.pop(number)[1], None) for number in numbers]


class Freshness:
    """The age of this peer's state, from its own confirmations while it leads, and otherwise from the leader's."""

    def __init__(self) -> None:
        self._announced: deque[tuple[int, float]] = deque()
        self.fresh_at: float | None = None

    def announce(self, commit_index: int, confirmed_at: float) -> None:
        """The leader had committed up to `commit_index` when a quorum confirmed it at `confirmed_at` (our clock).

        All announcements are kept until they are reached: with the newest alone, a state that always lags a little
        would seem to grow older and older.
        """
        if len(self._announced) < ANNOUNCED_MAX:
            self._announced.append((commit_index, confirmed_at))

    def note(self, applied: int) -> None:
        while self._announced and applied >= self._announced[0][0]:
            self.confirmed(self._announced.popleft()[1])

    def confirmed(self, at: float) -> None:
        """This peer has applied everything that was committed at this time."""
        self.fresh_at = max(self.fresh_at or 0.0, at)
