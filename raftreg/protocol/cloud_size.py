"""How the timing of a gateway's link follows the number of zones. Below `ZONES_PER_S` zones, nothing changes."""

from __future__ import annotations

ZONES_PER_S = 250
"""Zones that a peer connects in a second, with several TLS handshakes for each."""
SLACK_MAX_S = 8
PAUSE_MAX_S = 2.0
_HEARTBEATS_PER_LEASE_MIN = 7


def slack_s(zones: int) -> int:
    """Return what is added to timeouts, since all other zones may be connecting to the same peer. A gateway that gives
    up its place in that queue only adds another handshake to it."""
    return min(zones // ZONES_PER_S, SLACK_MAX_S)


def start_spread_s(slack: int) -> float:
    """Return the time over which gateways spread their start if they find the registry crowded: 60 ms for a zone."""
    return 15.0 * slack


def pause_s(zones: int, lease_s: float) -> float:
    """Return the shortest pause between two heartbeats of a zone."""
    return min(slack_s(zones) / 2, PAUSE_MAX_S, lease_s / _HEARTBEATS_PER_LEASE_MIN)
