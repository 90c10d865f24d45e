"""The metrics of a registry peer, for GET /metrics. An unknown value is NaN, or has no series.

`PeerMetrics` counts events. All other values are read at each scrape, most of them from the status document.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any

from prometheus_client import Counter, Histogram
from prometheus_client.metrics_core import GaugeMetricFamily, Metric

from raftreg import errors
from raftreg.backup.run import REASONS
from raftreg.listeners.metrics import (
    AtScrape,
    RequestMetrics,
    process_registry,
    reading,
    readings,
    record_metrics,
    render_metrics,
)
from raftreg.model.status import (
    IdStatus,
    ProcessStatus,
)
from raftreg.peer.census import BaseImages, Zones
from raftreg.protocol import wire
from raftreg.service.problems import Problem
from raftreg.state.copies.distribution import REASONS as LACK_REASONS
from raftreg.state.schema import ServerSums

Document = Mapping[str, Any]

_DAY_S = 86_400
# From the sync of a fast NVMe drive to that of a disk on which a peer should not lead.
_SYNC_BUCKETS_S = (0.0002, 0.0005, 0.001, 0.002, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 10.0)
STREAMS = frozenset(f"GET {wire.PREFIX}/{path}" for path in ("changes", "bootstrap", "copy", "zones/{zone}/heartbeat"))
STREAMS |= {f"POST {wire.PREFIX}/changes"}
# The errors of `Proposer.propose`. Their codes are the outcomes of proposals that were not answered.
_PROPOSAL_ERRORS = (
    errors.NotLeader,
    errors.NoQuorum,
    errors.Overloaded,
    errors.StorageFull,
    errors.TooLarge,
    errors.LevelNotInForce,
    errors.OutcomeUnknown,
)
OTHER_ZONES = "(other)"
"""The zone label of servers whose zone is unknown. No zone can have this name."""
FULL_SERIES_ZONES_MAX = 100
"""The number of zones, by name, that have all 17 series of their servers. Further zones have only those above zero,
which are about four, and all that an alert needs.
"""


class PeerMetrics:
    """The Prometheus registry of one peer, with its counters and histograms as attributes."""

    def __init__(self) -> None:
        registry = self.registry = process_registry("raftreg")
        self.requests = RequestMetrics(registry, "raftreg_http", ("/registry/",), STREAMS)
        self.proposals = Counter("raftreg_proposals", "Proposed commands by outcome.", ["outcome"], registry=registry)
        self.answered = self.proposals.labels("answered")
        for error in _PROPOSAL_ERRORS:
            self.proposals.labels(error.code)
        self.feed_cut_off = Counter(
            "raftreg_feed_cut_off",
            "Feed consumers that were disconnected because they read too slowly.",
            registry=registry,
        )
        self.fsync_s = Histogram(
            "raftreg_fsync_seconds", "Duration of a durable commit.", buckets=_SYNC_BUCKETS_S, registry=registry
        )
        self.turn_s = Histogram(
            "raftreg_turn_seconds",
            "Duration of an iteration of the peer's Raft loop.",
            buckets=_SYNC_BUCKETS_S,
            registry=registry,
        )
        self._backup_failures = Counter(
            "raftreg_backup_failures", "Scheduled backups that failed, by reason.", ["reason"], registry=registry
        )
        for reason in REASONS:
            self._backup_failures.labels(reason)

    def backup_failed(self, reason: str) -> None:
        self._backup_failures.labels(reason).inc()

    def at_scrape(self, read: Callable[[], Iterable[Metric]]) -> None:
        """Add the metrics that `read` returns to each scrape."""
        self.registry.register(AtScrape(read))

    async def render(self) -> bytes:
        """Return the metrics in the Prometheus text format."""
        return await render_metrics(self.registry)


def prefixed_metrics(*rows: tuple[str, str, float | None]) -> Iterator[Metric]:
    """Return a metric for each row of (name, description, value). The names get the prefix `raftreg_`."""
    return (reading(f"raftreg_{name}", text, value) for name, text, value in rows)


def status_metrics(status: ProcessStatus) -> Iterator[Metric]:
    """Yield the metrics that a peer's status declares, and those that are computed from several of its figures."""
    yield from record_metrics("raftreg", ProcessStatus, status)
    voters = status["voters"]["names"]
    scrub = status["integrity"]["scrub"]
    progress = min(1.0, scrub["rows"] / max(1, scrub["rows_total"])) if scrub and scrub["running"] else 1.0
    backup = status["backup"]
    backed_up_s = backup["last"]["created_us"] / 1e6 if backup and backup["last"] else None
    yield from prefixed_metrics(
        ("errors", "Entries in `errors` of this peer's status.", len(status["errors"])),
        ("has_leader", "1 while this peer knows a leader.", status["leader"] is not None),
        ("is_leader", "1 while this peer is the leader.", status["leader"] == status["name"]),
        ("is_voter", "1 at a voter, 0 at an observer or learner.", status["name"] in voters),
        ("voters", "Voters of the registry.", len(voters)),
        ("observers", "Observers that are connected to this peer.", len(status["observers"])),
        ("damage_found", "1 if this peer has found corruption in its data.", status["integrity"]["damage"] is not None),
        ("scrub_progress_ratio", "Progress of the running scrub; 1 without one.", progress),
        (
            "backup_last_success_timestamp_seconds",
            "Time of the state in the newest scheduled backup; NaN: none.",
            backed_up_s,
        ),
        (
            "backup_failing",
            "1 if the last scheduled backup failed; the status has the reason.",
            backup is not None and backup["trouble"] is not None,
        ),
    )
    peers = status["peers"]
    lags = {name: status["last_index"] - peer["match"] for name, peer in peers.items() if peer["match"] is not None}
    yield readings("raftreg_peer_lag_entries", "At the leader: log entries that this voter lacks.", "peer", lags)
    yield from id_metrics(status["ids"])


def error_metrics(problems: Iterable[Problem], failed_workers: Iterable[str]) -> Iterator[Metric]:
    """Yield the metric that names the components and workers behind the errors in a peer's status."""
    parts = [*(problem.name for problem in problems if problem), *failed_workers]
    text = "1 for each component or worker that has an error in this peer's status."
    yield readings("raftreg_error", text, "part", dict.fromkeys(parts, 1))


def id_metrics(ids: IdStatus) -> Iterator[Metric]:
    """Yield the metric of how long the image numbers will last."""
    per_day = ids["per_day"]
    runways_s: dict[str, float | None] = {limit: _runway_s(left, per_day) for limit, left in ids["remaining"].items()}
    text = "How long the image numbers last at the rate of the last day; NaN: too few samples yet."
    yield readings("raftreg_ids_runway_seconds", text, "limit", runways_s)


def _runway_s(remaining: int, per_day: float | None) -> float | None:
    """Return how long the remaining IDs last at a daily rate, or None if the rate is unknown."""
    if per_day is None:
        return None
    return remaining / per_day * _DAY_S if per_day else math.inf


def census_metrics(zones: Zones | None, lost: Mapping[str, int] | None) -> Iterator[Metric]:
    """Yield the metrics of zone states and lost images. They have no series until `raftreg.peer.census` has run."""
    text = "Zones that send heartbeats (live), that don't (away), and that are retired."
    yield readings("raftreg_zones", text, "state", zones.by_state if zones else {})
    away = {zone: since_us / 1e6 for zone, since_us in zones.away_since_us.items()} if zones else {}
    text = "Since when this zone has been unreachable. Each such zone has a series."
    yield readings("raftreg_zone_away_since_timestamp_seconds", text, "zone", away)
    text = "Images with data only in unreachable (zone_away) or retired zones (zone_retired), or nowhere (no_copy)."
    yield readings("raftreg_images_lost", text, "reason", lost or {})


def server_metrics(sums: ServerSums | None) -> Iterator[Metric]:
    """Yield the metrics of servers' backups, from `raftreg.peer.census.count_servers`. Without `sums`, they are
    empty.
    """
    zones: Mapping[str, Document] = sums["zones"] if sums else {}
    text = "Servers that need backups, by zone and state. After the first 100 zones, series of 0 or NaN are left out."
    yield _zone_gauge("raftreg_servers", text, zones, "states", by_state=True)
    text = "Servers that are deleted or excluded, by zone and state. Other metrics leave them out."
    yield _zone_gauge("raftreg_servers_exempt", text, zones, "exempt", by_state=True)
    text = "Time since the last run of `zonegw server backup` ended in this zone; NaN: none is expected."
    yield _zone_gauge("raftreg_servers_last_run_age_seconds", text, zones, "last_run_s")
    text = "Servers of this zone of which no other zone has a backup that can be used now."
    yield _zone_gauge("raftreg_servers_without_copy", text, zones, "without_copy")
    text = "Age of the oldest recovery point (RPO) among this zone's servers; NaN: none has a copy in another zone."
    yield _zone_gauge("raftreg_servers_oldest_copy_seconds", text, zones, "oldest_s")
    ages = {}
    from_h = 0
    for bucket in sums["ages"] if sums else ():
        to_h = (bucket["max_s"] or 0) // 3600
        label = f"{from_h}-{to_h}h" if to_h else f"over {from_h}h"
        ages[label] = bucket["servers"]
        from_h = to_h
    text = "Servers whose newest backup in another zone has an age in this range."
    yield readings("raftreg_servers_by_copy_age", text, "age", ages)


def _zone_gauge(name: str, text: str, zones: Mapping[str, Document], field: str, *, by_state: bool = False) -> Metric:
    """Return a gauge of one `field` of each zone's sums. With `by_state`, the field maps states to values."""
    gauge = GaugeMetricFamily(name, text, labels=["zone", "state"] if by_state else ["zone"])
    full_series_max = FULL_SERIES_ZONES_MAX + ("" in zones)  # the unknown zone comes first
    for position, (zone, sums) in enumerate(zones.items()):
        label = zone or OTHER_ZONES
        values = sums[field] if by_state else {"": sums[field]}
        for state, value in values.items():
            if value or position < full_series_max:
                gauge.add_metric([label, state] if by_state else [label], math.nan if value is None else value)
    return gauge


def base_image_metrics(counted: BaseImages | None) -> Iterator[Metric]:
    """Yield the metrics of the distribution of base images, from `raftreg.peer.census.count_base_images`."""
    images = counted.report["images"] if counted else []
    complete = sum(image["complete"] for image in images)
    left_out = counted.report["left_out"] if counted else 0
    states = {"complete": complete, "incomplete": len(images) - complete, "left_out": left_out}
    text = "Base images that are in all zones that need them (complete), that are not, and beyond the report's limit."
    yield readings("raftreg_base_images", text, "state", states if counted else {})
    copies: dict[str, int] = dict.fromkeys(LACK_REASONS, 0)
    for image in images:
        for reason, zones in image["lacking"].items():
            copies[reason] += zones["count"]
    text = "Pairs of a base image and a zone that lacks it, by reason."
    yield readings("raftreg_base_images_missing_copies", text, "reason", copies if counted else {})
    # With the series `(other)`, the sum is 0 instead of missing while no zone lacks an image.
    by_zone = counted.report["owed"] | {OTHER_ZONES: 0} if counted else {}
    text = "Base images that this zone is configured to hold, and lacks. The zone (other) is always 0."
    yield readings("raftreg_base_images_lacking", text, "zone", by_zone)
    equal = sum(image["equal_name"] for image in images) if counted else None
    yield reading("raftreg_base_images_equal_names", "Base images that share their name in some zone.", equal)


def rule_metrics(report: Document) -> Iterator[Metric]:
    """Yield the metrics of each replication rule, from `raftreg.state.copies.replication.report`."""
    for name, field, text in (
        ("images", "images", "Images that this replication rule covers."),
        ("bytes", "bytes", "Size of the images that this rule covers."),
        ("missing_images", "missing", "Images that lack a copy which this rule requires."),
        ("missing_bytes", "missing_bytes", "Size of the images that lack a copy."),
        (
            "oldest_missing_seconds",
            "oldest_missing_s",
            "Longest time that an image has lacked a required copy; 0 if none does.",
        ),
    ):
        values = {rule: sums[field] or 0 for rule, sums in report["rules"].items()}
        yield readings(f"raftreg_rule_{name}", text, "rule", values)
