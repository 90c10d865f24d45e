"""The schedule by which the feature level rises: a week after every peer and gateway supports it, unless it is held.

The schedule must work before the level has risen, beside peers that know no command for it. So it is no part of the
replicated state. Each voter stores a copy, and the leader exchanges its own with them. Of two copies, the later hold
and the later countdown win. The leader raises the level only after all voters have responded, so it misses no hold.
"""

from __future__ import annotations

from collections.abc import Set
from typing import NamedTuple

import msgspec

DELAY_S = 7 * 24 * 3600
"""How long a downgrade stays possible after the last upgrade."""


class Hold(msgspec.Struct, frozen=True):
    """An operator's last decision on whether the level may rise by itself."""

    time_us: int = 0
    """When it was made, in microseconds since 1970. The later decision wins."""
    is_held: bool = False
    """Whether the level is kept from rising by itself."""


class Countdown(msgspec.Struct, frozen=True):
    """The progress towards the feature level `level`, which is 0 if no voter supports a higher one than is in force."""

    term: int = 0
    """The Raft term of the leader that wrote this version of the record. The later term wins."""
    count: int = 0
    """The number of this version. Within a term, the higher one wins."""
    level: int = 0
    """The feature level that is to be put in force."""
    awaited: tuple[str, ...] = ()
    """The peers and zones that were not seen to support the level, such as "zone fra"."""
    waited_s: float = 0.0
    """How long leaders have run since none was awaited. It is measured without the wall clock, so a wrong date can't
    end a downgrade.
    """


class Schedule(msgspec.Struct, frozen=True):
    """One voter's copy of the schedule."""

    hold: Hold = Hold()
    countdown: Countdown = Countdown()

    @property
    def rises_in_s(self) -> float | None:
        """The seconds until the level rises by itself, or None if nothing counts down or an operator holds it."""
        countdown = self.countdown
        if self.hold.is_held or not countdown.level or countdown.awaited:
            return None
        return max(0.0, DELAY_S - countdown.waited_s)

    def merged_with(self, other: Schedule) -> Schedule:
        hold = max(self.hold, other.hold, key=lambda hold: (hold.time_us, hold.is_held))
        countdown = max(self.countdown, other.countdown, key=lambda countdown: (countdown.term, countdown.count))
        return Schedule(hold, countdown)


class Support(NamedTuple):
    """What a leader knows now about the support for the feature level `level`. It doesn't know of all that exist."""

    level: int
    existing: Set[str]
    upgraded: Set[str]
    outdated: Set[str]


def advance(before: Countdown, support: Support, term: int, passed_s: float) -> Countdown:
    """Return the countdown after a leader's observation, `passed_s` after its previous one.

    An unreachable zone counts as it was last seen. So a zone that was partitioned before its upgrade delays the rise,
    and one that is partitioned afterwards doesn't. An outdated process starts the week again.
    """
    is_new = before.level != support.level
    earlier = support.existing if is_new else support.existing & set(before.awaited)
    awaited = (earlier - support.upgraded) | support.outdated
    has_waited = not (is_new or before.awaited or awaited)
    waited_s = before.waited_s + passed_s if has_waited else 0.0
    return Countdown(term, before.count + 1, support.level, tuple(sorted(awaited)), waited_s)
