"""Scales the timeouts and intervals of a gateway's registry link with the number of zones.

With fewer than `ZONES_PER_S` zones, nothing is added.
"""

from __future__ import annotations

ZONES_PER_S = 250
"""The number of zones that can connect to one peer per second, each with several TLS handshakes."""
SLACK_MAX_S = 8
PAUSE_MAX_S = 2.0
_HEARTBEATS_PER_LEASE_MIN = 7


def slack_s(zones: int) -> int:
    """Return the seconds to add to a gateway's timeouts in a cloud with this many zones.

    All other zones may be connecting to the same peer. A gateway that times out in that queue only adds another
    handshake to it.
    """
    return min(zones // ZONES_PER_S, SLACK_MAX_S)


def start_spread_s(slack: int) -> float:
    """Return the period over which gateways spread their connection attempts when the registry is overloaded.

    `slack` is the result of `slack_s`, so the period is about 60 ms per zone, and at most two minutes.
    """
    return 15.0 * slack


def pause_s(zones: int, lease_s: float) -> float:
    """Return the minimum interval between a zone's heartbeats, which limits the registry's load with many zones."""
    return min(slack_s(zones) / 2, PAUSE_MAX_S, lease_s / _HEARTBEATS_PER_LEASE_MIN)
