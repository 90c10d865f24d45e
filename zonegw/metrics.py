"""Prometheus metrics of a gateway or witness. Gauges are read from its status at each scrape; an unknown value is
NaN."""

import re
from collections.abc import Mapping, Sequence
from typing import Any

from prometheus_client import Counter, Histogram
from prometheus_client.metrics_core import Metric

from raftreg.listeners.metrics import AtScrape, RequestMetrics, process_registry, record_metrics, render_metrics

TRANSFERS = frozenset(
    {
        "GET /v2/images/{id}/file",
        "PUT /v2/images/{id}/file",
        "PUT /v2/images/{id}/stage",
        "POST /v1/images",
        "GET /v1/images/{id}",
        "PUT /v1/images/{id}",
    }
)
"""The routes of the Images API whose requests or responses may carry image data."""
FETCH_ZONES_MAX = 10_000
"""The maximum number of zones that get their own time series for failed fetches: as many as a registry can have."""
# The program's name at the beginning of a User-Agent header.
_PRODUCT = re.compile(r"[A-Za-z0-9._-]{1,40}")


class PeerMetrics:
    """The metrics that gateways and witnesses have in common: process metrics and status gauges."""

    def __init__(self) -> None:
        self._figures: list[Metric] = []
        self.registry = process_registry("zonegw")
        self.registry.register(AtScrape(lambda: self._figures))

    async def render(self, record: type, values: Mapping[str, Any]) -> bytes:
        """Return the metrics in Prometheus' text format, with the `values` of the figures that `record` declares."""
        self._figures = list(record_metrics("zonegw", record, values))
        return await render_metrics(self.registry)


class GatewayMetrics(PeerMetrics):
    """A gateway's metrics, which add requests, commits, drained writes and fetches to `PeerMetrics`."""

    def __init__(self) -> None:
        super().__init__()
        own = self.registry
        self._user_agents: set[str] = set()
        self._fetch_zones: set[str] = set()
        # The timestamps of the events that `_count_new` has already counted.
        self._counted_us: set[int] = set()
        self.requests = RequestMetrics(own, "zonegw", ("/v1/", "/v2/"), TRANSFERS)
        self.v1_requests = Counter(
            "zonegw_images_v1_requests", "Requests to the Images API v1 by client program", ["user_agent"], registry=own
        )
        self.commits = Histogram(
            "zonegw_commit_seconds",
            "Time of a durable commit",
            registry=own,
            buckets=(0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 1),
        )
        self.cached_identities = Counter(
            "zonegw_cached_identities",
            "Requests accepted with a cached token during a Keystone outage",
            registry=own,
        )
        self.drained = Counter("zonegw_drained", "Writes sent to the registry, by result", ["verdict"], registry=own)
        self._fetches = Counter("zonegw_fetches", "Fetches of other zones' data by outcome", ["outcome"], registry=own)
        self._fetch_failures = Counter(
            "zonegw_fetch_failures", "Failed fetches by the zone that was tried first", ["from_zone"], registry=own
        )
        self._fetched = Counter("zonegw_fetched_bytes", "Bytes of image data fetched from other zones", registry=own)
        self._sessions_lost = Counter(
            "zonegw_sessions_lost", "Sessions that the registry fenced or found diverged", registry=own
        )
        self._reoffered = Counter(
            "zonegw_reoffered",
            "Drained writes that a new epoch of the registry lacked and that were sent again",
            registry=own,
        )
        self._reoffers_missing = Counter(
            "zonegw_reoffers_missing",
            "Upper bound on writes lost in a registry restore and no longer retained here",
            registry=own,
        )
        # Create the series at zero, because Prometheus can't see the first increase of a new series.
        self.requests.start_at_zero("POST /v1/images", 503)
        for verdict in ("acked", "refused"):
            self.drained.labels(verdict)
        for outcome in ("ok", "failed"):
            self._fetches.labels(outcome)

    def count_v1(self, user_agent: str, programs_max: int) -> None:
        """Count a request to the Images API v1 by client program; after `programs_max` programs the others share one
        label."""
        product = _PRODUCT.match(user_agent)
        label = _bounded(product[0] if product else "unknown", self._user_agents, programs_max)
        self.v1_requests.labels(label).inc()

    def count_fetch(self, zone: str, received_bytes: int, has_failed: bool) -> None:
        """Count a completed or failed fetch of image data from `zone`."""
        self._fetches.labels("failed" if has_failed else "ok").inc()
        self._fetched.inc(received_bytes)
        if has_failed:
            self._fetch_failures.labels(_bounded(zone, self._fetch_zones, FETCH_ZONES_MAX)).inc()

    async def render(self, record: type, values: Mapping[str, Any]) -> bytes:
        self._count_new(values["sessions_lost"], values["reoffers"])
        return await super().render(record, values)

    def _count_new(self, losses: Sequence[Mapping[str, Any]], reoffers: Sequence[Mapping[str, Any]]) -> None:
        """Add the lost sessions and resent writes that are new since the last scrape to their counters.

        The status lists only the latest of these events, so simply summing them could make a counter decrease.
        """
        counted = self._counted_us
        self._counted_us = {row["at_us"] for row in (*losses, *reoffers)}
        self._sessions_lost.inc(sum(row["at_us"] not in counted for row in losses))
        self._reoffered.inc(sum(row["writes"] for row in reoffers if row["at_us"] not in counted))
        self._reoffers_missing.inc(sum(row["missing"] for row in reoffers if row["at_us"] not in counted))


def _bounded(label: str, used: set[str], labels_max: int) -> str:
    """Limit a metric's cardinality: record `label` in `used` and return it, or return "other" if `used` already has
    `labels_max` other labels.
    """
    if label not in used and len(used) >= labels_max:
        return "other"
    used.add(label)
    return label
