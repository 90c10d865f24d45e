"""Checks guarantee P13: a connected zone catches up within a time that depends on its link and its backlog."""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import TypedDict

from chaos.checker.results import Check

# Time allowed for the pauses between a zone's attempts to connect, and between TCP's retransmissions.
_RECONNECT_S = 30.0
# Round trips allowed for the TCP and TLS handshakes, opening the session, and slow start.
_ROUND_TRIPS = 20
# Uncompressed sizes of one pending write of a backup, and of the resulting image in the changefeed.
_WRITE_BYTES = 1000
_CHANGE_BYTES = 1500
# The zone must reach this share of the throughput of one TCP connection.
_EFFICIENCY = 0.5
# CPU and disk time for one change, on a machine that runs the whole cluster.
_APPLY_S = 0.01
_SEGMENT_BYTES = 1448


class Link(TypedDict):
    """The properties of a zone's link. `up` is towards the registry; `availability` is its uptime, from 0 to 1."""

    up_bytes_per_s: float
    down_bytes_per_s: float
    round_trip_s: float
    loss: float
    availability: float


class Backlog(TypedDict):
    """The metadata that a zone must exchange with the registry after a partition.

    `extra_bytes` allows for images with unusually large metadata.
    """

    pending_writes: int
    revisions_behind: int
    extra_bytes: int


class CatchUp(TypedDict):
    """The measurement of how a zone drained its backlog after its link was healed."""

    zone: str
    link: Link
    backlog: Backlog
    took_s: float | None
    """The seconds from the link's healing until the zone was online, drained and current; None after a timeout."""
    last_status: str
    incomplete: list[str]
    """The UUIDs of buffered backups that the registry did not have in full at the end."""


def bound_s(link: Link, backlog: Backlog) -> float:
    """Return the seconds within which a zone must catch up on `backlog` over `link`.

    The limit allows a fixed number of round trips, not one for each write.
    """
    changes = backlog["pending_writes"] + backlog["revisions_behind"]
    up_bytes = backlog["pending_writes"] * _WRITE_BYTES + backlog["extra_bytes"]
    down_bytes = changes * _CHANGE_BYTES + backlog["extra_bytes"]
    transfer_s = max(
        up_bytes / link["up_bytes_per_s"],
        down_bytes / link["down_bytes_per_s"],
        down_bytes / _loss_limit_bytes_per_s(link),
    )
    connected_s = _RECONNECT_S + _ROUND_TRIPS * link["round_trip_s"] + transfer_s / _EFFICIENCY + changes * _APPLY_S
    return connected_s / link["availability"]


def _loss_limit_bytes_per_s(link: Link) -> float:
    """Return the throughput to which random loss limits a TCP connection, by the Mathis equation."""
    if not link["loss"] or not link["round_trip_s"]:
        return math.inf
    return _SEGMENT_BYTES / link["round_trip_s"] * math.sqrt(1.5 / link["loss"])


def describe(catch_up: CatchUp) -> str:
    backlog = catch_up["backlog"]
    took_s = catch_up["took_s"]
    result = f"did not catch up ({catch_up['last_status']})" if took_s is None else f"caught up in {took_s:.1f} s"
    return (
        f"{catch_up['zone']} had {backlog['pending_writes']} pending writes, was {backlog['revisions_behind']} "
        f"revisions behind, and {result}; the bound is {bound_s(catch_up['link'], backlog):.0f} s"
    )


def check_catch_ups(catch_ups: Iterable[CatchUp]) -> Check:
    """Check that each zone caught up within its time limit, and that the registry then had all of the zone's
    backups.
    """
    check = Check("a connected zone catches up on its link", "P13")
    for catch_up in catch_ups:
        zone = catch_up["zone"]
        took_s = catch_up["took_s"]
        if took_s is None or took_s > bound_s(catch_up["link"], catch_up["backlog"]):
            check.reject(describe(catch_up))
        elif incomplete := catch_up["incomplete"]:
            check.reject(f"{zone} has drained, but {len(incomplete)} backups are incomplete, such as {incomplete[0]}")
        elif not catch_up["backlog"]["pending_writes"]:
            check.unknown.append(f"{zone} had no pending write, so its link was not tested")
        else:
            check.verified += 1
    return check
