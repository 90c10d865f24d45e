"""Timeouts for connecting to another peer, and for silent links.

A peer does not respond while it commits to disk, and a hello makes it commit again. With one timeout for all attempts,
a peer whose disk is slower than that would never connect, and so never report how slow it is. With long timeouts alone,
a link would recover late after a partition.
"""

from __future__ import annotations

_FACTOR_MAX = 8
# TCP retransmits a packet four times in this time, even on a short path.
_NON_VOTER_SILENCE_S = 5.0
# After this time TCP retransmits so rarely that a new connection is quicker.
_NON_VOTER_SILENCE_MAX_S = 30.0


def timeout_s(shortest_s: float, timeouts: int) -> float:
    """Return the timeout for a connection attempt after `timeouts` earlier attempts timed out. Attempts alternate
    between `shortest_s` and a growing multiple of it.
    """
    if timeouts % 2 == 0:
        return shortest_s
    return shortest_s * min(1 << (timeouts // 2 + 1), _FACTOR_MAX)


def non_voter_silence_s(stall_s: float) -> float:
    """Return how many seconds the link of an observer or learner may be silent before it is closed. `stall_s` is the
    silence that the link's round-trip time can explain.

    No failover waits for such a link, so the timeout is long enough for a packet to be lost several times.
    """
    return min(_NON_VOTER_SILENCE_S + 2 * stall_s, _NON_VOTER_SILENCE_MAX_S)
