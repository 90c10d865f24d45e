"""The measured figures, and the sizes at which they meet the product's default bounds."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

from raftreg.config import Limits, Timing
from raftreg.state.commands import ZONES_MAX
from zonegw.config.limits import Limits as GatewayLimits
from zonegw.sync.zones import FEED_TRUSTED_PERIODS

RATE = 12.0
"""Changes per second: one for each daily backup of a million servers."""
VOTERS = 3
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


# -- gateways -----------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class GatewayCosts:
    """Unit costs at the leader: its share of a core without work, processor time, and open connections."""

    idle_cores: float
    write_s: float
    heartbeat_s: float
    feed_write_s: float
    listed_zone_s: float
    connections_per_gateway: float


@dataclass(frozen=True)
class Crowd:
    """So many gateways at `RATE`, measured. The lag is the median from a change to its arrival at a gateway."""

    gateways: int
    leader_cores: float
    follower_cores: float
    lag_s: float


@dataclass(frozen=True)
class LeaderLoad:
    """Shares of a core at the leader."""

    idle: float
    writes: float
    heartbeats: float
    feed: float
    zone_lists: float

    @property
    def total(self) -> float:
        return self.idle + self.writes + self.heartbeats + self.feed + self.zone_lists


def consumers_of_a_peer(gateways: int) -> float:
    """Gateways spread over the voters. Those without a place there need observers."""
    return min(gateways / VOTERS, REGISTRY.feed_consumers_max)


def leader_load(gateways: int, costs: GatewayCosts) -> LeaderLoad:
    """The load of so many gateways, one in each zone, at `RATE`."""
    feed_writes_per_s = min(consumers_of_a_peer(gateways) * RATE, REGISTRY.feed_writes_per_s_max)
    return LeaderLoad(
        idle=costs.idle_cores,
        writes=costs.write_s * RATE,
        heartbeats=costs.heartbeat_s * gateways / GATEWAY.heartbeat_interval_s,
        feed=costs.feed_write_s * feed_writes_per_s,
        zone_lists=zone_lists_s(gateways, costs) / (FEED_TRUSTED_PERIODS * GATEWAY.zones_refresh_s),
    )


def zone_lists_s(gateways: int, costs: GatewayCosts) -> float:
    """The leader's processor time when each gateway reads all zones, at its start, after a resync, and now and then."""
    return costs.listed_zone_s * gateways**2


def gateway_bounds(costs: GatewayCosts) -> list[Bound]:
    """The bounds that gateways meet."""
    counts = range(1, ZONES_MAX + 1)
    saturated = next((count for count in counts if leader_load(count, costs).total >= 1), math.inf)
    delayed = next((count for count in counts if zone_lists_s(count, costs) >= GATEWAY.heartbeat_deadline_s), math.inf)
    places, connections = REGISTRY.feed_consumers_max, REGISTRY.connections_max / costs.connections_per_gateway
    return [
        Bound("one core", "the leader's load", saturated),
        Bound("heartbeat_deadline_s", "the lists of zones if all gateways start at once", delayed),
        Bound("feed_consumers_max", f"consumers of {VOTERS} voters", VOTERS * places),
        Bound("connections_max", "connections of the leader", connections),
        Bound("observers_max", "consumers of voters and observers", (VOTERS + REGISTRY.observers_max) * places),
        Bound("ZONES_MAX", "zones", ZONES_MAX),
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
    costs: GatewayCosts
    crowds: Sequence[Crowd]
    distances: Sequence[Distance]
    create_bytes: float
