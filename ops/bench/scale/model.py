"""The measured figures, and the sizes at which they meet the product's default bounds."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

from raftreg.config import Limits, Timing
from zonegw.config.limits import Limits as GatewayLimits

RATE = 12.0
"""Backups per second: a daily one of a million servers."""
REGISTRY, GATEWAY, TIMING = Limits(), GatewayLimits(), Timing()


@dataclass(frozen=True)
class Bound:
    """`name` is the product's, `what` says what meets it, `at` at which size: infinite if nothing grows."""

    name: str
    what: str
    at: float


def first(bounds: Sequence[Bound]) -> Bound:
    """The bound that is met first."""
    return min(bounds, key=lambda bound: bound.at)


# -- images -------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Size:
    """A registry and a gateway with so many images. Seconds are processor time."""

    images: int
    rows: int
    database_bytes: int
    catalogue_bytes: int
    scrub_s: float
    bootstrap_peers_s: float
    bootstrap_gateway_s: float


def image_bounds(measured: Sequence[Size]) -> list[Bound]:
    """The bounds that images meet. Only bytes are continued beyond the measured sizes: times vary too much."""
    small, large = measured[0], measured[-1]

    def at(total: str, most: float) -> float:
        per_image: float = (getattr(large, total) - getattr(small, total)) / (large.images - small.images)
        return large.images + (most - getattr(large, total)) / per_image if per_image > 0 else math.inf

    return [
        Bound("db_soft_limit_bytes", "a peer's database", at("database_bytes", REGISTRY.db_soft_limit_bytes)),
        Bound("map_size_bytes", "a peer's database", at("database_bytes", REGISTRY.map_size_bytes)),
        Bound("store_soft_limit_bytes", "a gateway's catalogue", at("catalogue_bytes", GATEWAY.store_soft_limit_bytes)),
    ]


# -- distance -----------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Distance:
    """Peers with this round trip between them. Seconds are the median latency of one client, beside its peer."""

    round_trip_ms: int
    write_s: float
    leader_read_s: float
    follower_read_s: float
    writes_per_s: float
    reads_per_s: float
    batched_per_s: float


def ceiling_per_s(round_trip_s: float, create_bytes: float) -> tuple[float, str]:
    """The most creates that the leader may have under way in one round trip, per second, and the limit that says so."""
    entries = REGISTRY.inflight_entries_max
    under_way, name = min(
        (entries * REGISTRY.entry_commands_max, "inflight_entries_max"),
        (entries * REGISTRY.entry_bytes_max / create_bytes, "inflight_entries_max"),
        (REGISTRY.append_window_bytes / create_bytes, "append_window_bytes"),
    )
    return under_way / round_trip_s, name


def distance_bounds() -> list[Bound]:
    """The bounds that a round trip meets, in milliseconds."""
    return [
        Bound("raft_min_timeout_s", "a vote and its answer", 1000 * TIMING.raft_min_timeout_s),
        Bound("leader_fallback_s", "a heartbeat and its answer", 1000 * TIMING.leader_fallback_s),
    ]


@dataclass(frozen=True)
class Figures:
    """All that a run has measured. `sizes` ascend; `create_bytes` is what one create adds to the log."""

    sizes: Sequence[Size]
    distances: Sequence[Distance]
    create_bytes: float
