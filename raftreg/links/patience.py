"""How long an attempt to reach another peer may take, and how long a link may be silent.

A peer answers nothing while it commits, and a hello makes it commit again. With one timeout for all attempts, a peer
whose disk is slower than that would never be linked, and so never tell how slow it is. With long timeouts alone, a link
would return late after its network was cut.
"""

from __future__ import annotations

_FACTOR_MAX = 8
# TCP retransmits a packet four times in this time, even on a short path.
_NON_VOTER_SILENCE_S = 5.0
# After this time TCP retransmits so rarely that a new connection is quicker.
_NON_VOTER_SILENCE_MAX_S = 30.0


def timeout_s(shortest_s: float, timeouts: int) -> float:
    """The timeout after so many attempts in a row that had no answer in time: every second one is more patient."""
    if timeouts % 2 == 0:
        return shortest_s
    return shortest_s * min(1 << (timeouts // 2 + 1), _FACTOR_MAX)


def non_voter_silence_s(stall_s: float) -> float:
    """How long the link of an observer or learner may be silent, on a path with this stall timeout.

    No failover waits for such a link, so it outlasts the repeated loss of a packet.
    """
    return min(_NON_VOTER_SILENCE_S + 2 * stall_s, _NON_VOTER_SILENCE_MAX_S)
