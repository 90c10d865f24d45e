"""The measured figures, and the sizes at which they meet the product's default bounds."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

from raftreg.config import Limits, Timing
from raftreg.service.capacity.defaults import DISK_PARTS
from zonegw.config.limits import Limits as GatewayLimits

RATE = 12.0
"""Backups per second: a daily one of a million servers."""
SERVERS, KEPT, DISK_BYTES = 1_000_000, 7, 240 << 30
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


def _continued(measured: Sequence[Size], total: str) -> tuple[float, float]:
    """A total without images, and for each image. Only bytes are continued beyond the measured sizes: times vary."""
    small, large = measured[0], measured[-1]
    per_image = (getattr(large, total) - getattr(small, total)) / (large.images - small.images)
    return getattr(large, total) - per_image * large.images, per_image


def image_bounds(measured: Sequence[Size]) -> list[Bound]:
    """The bounds that live images meet on disks of `DISK_BYTES`."""

    def at(total: str) -> float:
        fixed, per_image = _continued(measured, total)
        return (DISK_BYTES / DISK_PARTS - fixed) / per_image if per_image > 0 else math.inf

    disk = f"on a disk of {DISK_BYTES >> 30} GiB"
    return [
        Bound("db_soft_limit_bytes", f"a peer's database {disk}", at("database_bytes")),
        Bound("store_soft_limit_bytes", f"a gateway's catalogue {disk}", at("catalogue_bytes")),
    ]


@dataclass(frozen=True)
class BackupBytes:
    """What one backup takes at a peer: live, deleted and `waiting` for the archive, then for ever, and in its files."""

    live: float
    waiting: float
    archived: float
    in_files: float


def after_a_year(each: BackupBytes) -> dict[str, float]:
    """Bytes at a peer when `SERVERS` have made a backup on 365 days, and keep `KEPT`."""
    waiting_days = REGISTRY.archive_after_s / 86_400
    archived_days = 365 - KEPT - waiting_days
    database = {
        "live images": SERVERS * KEPT * each.live,
        "deleted images that wait for the archive": SERVERS * waiting_days * each.waiting,
        "numbers and UUIDs of archived images": SERVERS * archived_days * each.archived,
    }
    total, files = sum(database.values()), SERVERS * archived_days * each.in_files
    return database | {"database": total, "archive files": files, "disk": DISK_PARTS * total + files}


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
    backup: BackupBytes
