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
"""A list of (callback, result) pairs for finished reads and proposals. The node calls them at the end of the tick."""


@dataclass
class _Read:
    complete: Complete
    asker: str | None = None
    round: int = 0
    index: int = 0


class ReadRounds:
    """The reads that wait on a leader until a majority acknowledges a later round of append_entries."""

    def __init__(self) -> None:
        self._waiting: list[_Read] = []
        self._sent: deque[_Read] = deque()
        self._sent_at: deque[tuple[int, float]] = deque(maxlen=SENT_MAX)
        self._echoed: dict[str, int] = {}
        self.confirmed_at: float | None = None

    def reset(self) -> None:
        """Discard all acknowledgements and the time of the last confirmation, after a change of term or role."""
        self._echoed.clear()
        self._sent_at.clear()
        self.confirmed_at = None

    def ask(self, complete: Complete, asker: str | None = None) -> None:
        """Queue a read for the next round of append_entries. `asker` is the peer that forwarded it, or None for a local
        read.
        """
        self._waiting.append(_Read(complete, asker))

    @property
    def may_open(self) -> bool:
        """Whether reads wait, and another round of append_entries may be sent to confirm them."""
        return bool(self._waiting) and len({read.round for read in self._sent}) < ROUNDS_IN_FLIGHT_MAX

    def open(self, number: int, index: int) -> bool:
        """Assign the waiting reads to the append_entries of the leader's tick (round) `number`, with `index` as their
        read index. Return False if no read waits or too many rounds are unconfirmed.
        """
        if not self.may_open:
            return False
        for read in self._waiting:
            read.round = number
            read.index = index
        self._sent.extend(self._waiting)
        self._waiting = []
        return True

    def sent(self, number: int, at: float) -> None:
        """Record the time at which the append_entries of round `number` are about to be sent."""
        self._sent_at.append((number, at))

    def echo(self, peer: str, number: int) -> None:
        """Record that a voter has acknowledged an append_entries of the leader's tick (round) `number` in this term."""
        if number > self._echoed.get(peer, 0):
            self._echoed[peer] = number

    def echoed(self, peer: str) -> int:
        """Return the number of the leader's latest tick (round) whose append_entries a voter has acknowledged. It is
        reset to 0 by a new term, a membership change or a broken link.
        """
        return self._echoed.get(peer, 0)

    def forget_echoes(self) -> None:
        """Discard the recorded acknowledgements, because the set of voters has changed."""
        self._echoed.clear()

    def forget(self, peer: str) -> None:
        """Drop the acknowledgements and reads of a peer whose link broke. A restarted process numbers its reads from 1
        again, and would mistake the response to an old read for that to a new one.
        """
        self._echoed.pop(peer, None)
        self._waiting = [read for read in self._waiting if read.asker != peer]
        self._sent = deque(read for read in self._sent if read.asker != peer)

    def confirm(self, own: int, recovering: Collection[str], majority: int) -> Completions:
        """Remove the reads whose round a majority has acknowledged, and return their callbacks and read indexes.

        The leader counts with its round `own`. Recovering voters do not count: they may have forgotten a vote.
        """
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
        """Remove all reads because this peer does not lead, and return their callbacks with the result None."""
        unconfirmed: Completions = [(read.complete, None) for read in (*self._waiting, *self._sent)]
        self._waiting = []
        self._sent.clear()
        return unconfirmed


class ForwardedReads:
    """The read index requests that this peer has sent to a leader and that await a response."""

    def __init__(self) -> None:
        self._counter = 0
        self._asked: dict[int, tuple[str, Complete]] = {}

    def ask(self, leader: str, complete: Complete) -> int | None:
        """Register a read index request and return its number, or None if too many are in flight."""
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
        """Remove the requests to a leader whose link broke, and return their callbacks with the result None."""
        numbers = [number for number, (name, _) in self._asked.items() if name == leader]
        return [(self._asked.pop(number)[1], None) for number in numbers]


class Freshness:
    """Tracks `fresh_at`, the latest time at which this peer's state is known to have been current. It derives from the
    times at which a quorum confirmed the leader.
    """

    def __init__(self) -> None:
        self._announced: deque[tuple[int, float]] = deque()
        self.fresh_at: float | None = None

    def announce(self, commit_index: int, confirmed_at: float) -> None:
        """Record that the state is current as of `confirmed_at` (on our clock) once it has applied `commit_index`.

        Up to `ANNOUNCED_MAX` such records wait for their index: with the newest alone, a state that always lags a
        little would seem to grow older and older.
        """
        if len(self._announced) < ANNOUNCED_MAX:
            self._announced.append((commit_index, confirmed_at))

    def note(self, applied: int) -> None:
        while self._announced and applied >= self._announced[0][0]:
            self.confirmed(self._announced.popleft()[1])

    def confirmed(self, at: float) -> None:
        """Record that this peer has applied everything that was committed at time `at`."""
        self.fresh_at = max(self.fresh_at or 0.0, at)
