"""Prometheus metrics of a gateway. Gauges are set from its status at each scrape."""

import re
from collections.abc import Mapping
from typing import Any

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram, generate_latest

_GAUGES = {
    "online": "1 while the registry answers",
    "staleness_seconds": "Age of the catalogue; -1 when unknown",
    "queue_depth": "Pending writes",
    "queue_oldest_seconds": "Age of the oldest pending write",
    "parked": "Parked writes",
    "quarantined": "Records that could not be processed and are set aside",
    "images_lacking_data": "Images whose data are missing in this zone",
    "tasks_failed": "Background tasks that failed and are started again",
    "ids_on_hand": "Image numbers on hand",
    "ids_low": "1 while few image numbers are on hand for the rate at which they are used",
    "runway_seconds": "How long the image numbers last at the current rate; -1 when nothing was taken",
    "feed_revision": "Revision that the catalogue has reached",
    "catalogue_images": "Images in the catalogue",
    "storage_full": "1 while writes that add data or metadata are refused for lack of room",
    "disk_free_bytes": "Free bytes on the disk of the metadata store",
    "store_used_bytes": "Used bytes of the metadata store",
    "data_used_bytes": "Bytes of image data held for this zone",
    "cache_used_bytes": "Bytes of other zones' image data",
    "cache_pinned_bytes": "Size of all pinned images, including those that are not fetched yet",
    "staged_images": "Images with staged data that wait for their import",
    "deposits": "Remote uploads that no image owns yet",
    "far_garbage": "Data without an owner that other zones still have to remove",
    "unseen_images": "Images with data here that a resync did not find and whose deletion is not confirmed",
    "deletions_to_confirm": "Deletions that are still to be confirmed to the registry",
    "deleted_images_kept": "Deleted images in the trash",
    "sessions_lost": "Sessions that the registry fenced or found diverged",
    "reoffered": "Drained writes that a new epoch of the registry lacked and that were sent again",
    "reoffers_missing": "Upper bound of the operations that a new epoch lacked and that were no longer retained",
    # These are -1 at a single gateway.
    "group_leads": "1 while this gateway leads its group",
    "group_has_leader": "1 while this gateway knows a leader of its group",
    "group_term": "Raft term of the group",
    "group_applied_index": "Index of the group's log that this gateway has applied",
    "group_voters": "Gateways and witnesses that vote",
    "group_voters_connected": "Voters that this gateway is connected with, itself included",
    "copies_missing": "Files of image data that are on fewer gateways than group.copies; -1 until counted",
}


# The program's name at the beginning of a User-Agent header.
_PRODUCT = re.compile(r"[A-Za-z0-9._-]{1,40}")


class GatewayMetrics:
    """The metrics of one gateway."""

    def __init__(self) -> None:
        self._user_agents: set[str] = set()
        self.registry = own = CollectorRegistry()
        self.requests = Counter("zonegw_requests", "Requests by route and status", ["route", "status"], registry=own)
        self.v1_requests = Counter(
            "zonegw_images_v1_requests", "Requests to the Images API v1 by client program", ["user_agent"], registry=own
        )
        self.commits = Histogram(
            "zonegw_commit_seconds", "Time of a durable commit", registry=own,
            buckets=(0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 1),
        )  # fmt: skip
        self.cached_identities = Counter(
            "zonegw_cached_identities", "Requests with a token that Keystone confirmed before it went away",
            registry=own,
        )  # fmt: skip
        self.drained = Counter("zonegw_drained", "Pending writes by the registry's verdict", ["verdict"], registry=own)
        self._gauges = {name: Gauge(f"zonegw_{name}", text, registry=own) for name, text in _GAUGES.items()}

    def count_v1(self, user_agent: str, programs_max: int) -> None:
        """Count a request to the Images API v1 by client program; after `programs_max` programs the others share one
        label."""
        product = _PRODUCT.match(user_agent)
        name = product[0] if product else "unknown"
        if name not in self._user_agents and len(self._user_agents) >= programs_max:
            name = "other"
        self._user_agents.add(name)
        self.v1_requests.labels(name).inc()

    def render(self, values: Mapping[str, Any]) -> bytes:
        """The metrics in Prometheus' text format. `values` are the gauges by name."""
        for name, gauge in self._gauges.items():
            value = values.get(name)
            gauge.set(-1 if value is None else value)
        return generate_latest(self.registry)
