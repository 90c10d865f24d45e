"""Prometheus metrics of a gateway or witness. Gauges are read from its status at each scrape; an unknown value is
NaN."""

import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from prometheus_client import Counter, Histogram
from prometheus_client.metrics_core import Metric

from raftreg.listeners.metrics import AtScrape, RequestMetrics, process_registry, reading, readings, render_metrics
from zonegw import aliases

_GAUGES = {
    "online": "1 while the gateway's state is online",
    "staleness_seconds": "Time since the catalogue was last known to be current; NaN before the first time",
    "queue_depth": "Pending writes that wait to be sent to the registry",
    "queue_depth_limit": "Pending writes beyond which writes are refused (limits.queue_depth_max)",
    "queue_oldest_seconds": "Age of the oldest pending write",
    "drain_estimate_seconds": "Estimated time until the write queue is empty; NaN while it does not shrink",
    "link_round_trip_seconds": "Duration of the last heartbeat to the registry; NaN during a partition",
    "link_sent_bytes_per_second": "Throughput to the registry and other zones over the last minute",
    "link_received_bytes_per_second": "Throughput from the registry and other zones over the last minute",
    "parked": "Parked writes, which wait in the dead-letter queue for an operator",
    "quarantined": "Records that could not be processed and are quarantined",
    "public_images_held": "Public images that boot in this zone during a partition",
    "public_images_lacking": "Public images that can't boot during a partition, except hidden and superseded builds",
    "images_lacking_data": "Copies of images whose data are missing in this zone",
    "tasks_failed": "Background tasks that have recently failed and are restarted",
    "ids_on_hand": "Unused image numbers in this gateway's ID blocks",
    "ids_low": "1 while few image numbers are left for the rate at which they are used",
    "runway_seconds": "How long the image numbers last at the current rate; NaN while none are being used",
    "feed_revision": "Revision that the catalogue has reached",
    "catalogue_images": "Images in the catalogue",
    "storage_full": "1 while writes that add data or metadata are refused for lack of space",
    "full_in_seconds": "Time until a disk, the metadata store or a filesystem data store is full; NaN: no forecast",
    "disk_free_bytes": "Free bytes on the disk of the metadata store",
    "disk_reserve_bytes": "Free bytes of a disk below which writes are refused",
    "store_used_bytes": "Used bytes of the metadata store",
    "store_soft_limit_bytes": "Used bytes of the metadata store beyond which writes are refused",
    "cache_used_bytes": "Bytes of other zones' image data in the cache",
    "cache_pinned_bytes": "Size of all pinned images, including those that are not fetched yet",
    "staged_images": "Images with staged data that wait for their import",
    "deposits": "Uploads from other zones that no image owns yet",
    "far_garbage": "Unused data that this zone has uploaded to other zones, and has yet to delete there",
    "unregistered_images": "Images that this zone holds and that a restored registry lacks",
    "unseen_images": "Images with data here that a resync did not find and whose deletion is not confirmed",
    "copied_image_bytes": "Size of all images that this zone has copied from others",
    "copied_link_bytes": "Bytes on the link for the images that this zone has copied",
    "deletions_to_confirm": "Deletions that this zone has yet to confirm to the registry",
    "deleted_images_kept": "Deleted images in the trash",
    "deleted_data_held_bytes": "Data of deleted images that a partitioned zone retains until it reaches the registry",
    "data_removals_refused": "Objects that garbage collection has failed to delete",
    "dedup_images": "Deduplicated copies of images in this zone",
    "dedup_uploaded_bytes": "Original size of the deduplicated images of this zone",
    "dedup_stored_bytes": "Size of this zone's packs and manifests, counted once even if several gateways have them",
    "dedup_sweeps_due": "Deduplicating stores in which this gateway has yet to collect garbage or examine corruption",
    "data_damaged": "Copies of image data that are marked corrupt and not repaired yet",
    "data_damage_found": "Corrupt copies of image data that this process has found",
    "data_checked_bytes": "Bytes of image data that this process has compared with their sha512",
    "data_scrub_age_seconds": "Time since the end of the last scrub of image data; NaN before the first",
    "data_scrub_needed_bytes_per_second": "Throughput that this gateway's scrub needs to read all data in its period",
    "data_scrub_bytes_per_second": "The scrub's configured throughput, or the average of a pass that is slower",
    "notifications_waiting": "Notifications that the broker has yet to confirm",
    "notifications_oldest_seconds": "Age of the oldest notification that the broker has yet to confirm",
    "notifications_dropped_total": "Notifications that this zone has dropped, for example for lack of space",
    # Only in a group.
    "group_leads": "1 while this gateway leads its group",
    "group_has_leader": "1 while this peer knows a leader of its group",
    "group_recovering": "1 while this peer has no vote because its disk is new or was rolled back",
    "group_term": "Raft term of the group",
    "group_applied_index": "Index of the group's log that this peer has applied",
    "group_voters": "Gateways and witnesses that vote",
    "group_voters_connected": "Voters that this peer is connected with, itself included",
    "group_stalled_seconds_total": "Total delay of this peer's heartbeats because it was too busy",
    "group_digest_mismatches_total": "Comparisons in which the databases of the peers differed",
    "group_digest_compared_age_seconds": "Time since this peer's database last matched a majority; NaN: not yet",
    "group_scrub_pass_age_seconds": "Time since all rows of this peer's database were last verified; NaN: not yet",
    "copies_missing": "Files of image data that are on fewer gateways than group.copies; NaN until counted",
}
# Gauges with a label: name -> (label, help).
_LABELLED = {
    "state": ("state", "1 for the state of this gateway, 0 for the others"),
    "error": ("part", "1 for each component that has an error in the status"),
    "space_kept": ("store", "1 for each data store in which deleted data still take space; the status says why"),
    "data_used_bytes": ("store", "Bytes of image data in a filesystem data store"),
    "data_limit_bytes": ("store", "Bytes in a filesystem data store beyond which uploads are refused"),
    "data_free_bytes": ("store", "Free bytes on the disk of a filesystem data store"),
    "group_peer_connected": ("peer", "1 while the link to this voter of the group is open"),
}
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
FETCH_ZONES_MAX = 100
"""The maximum number of zones that get their own time series for failed fetches. The others are counted together."""
# The program's name at the beginning of a User-Agent header.
_PRODUCT = re.compile(r"[A-Za-z0-9._-]{1,40}")


class PeerMetrics:
    """The metrics that gateways and witnesses have in common: process metrics and status gauges."""

    def __init__(self) -> None:
        self._values: Mapping[str, Any] = {}
        self.registry = process_registry("zonegw")
        self.registry.register(AtScrape(self._gauges))

    def render(self, values: Mapping[str, Any]) -> bytes:
        """Return the metrics in Prometheus' text format. `values` has the gauges' values by name; gauges that it lacks
        are omitted.
        """
        self._values = values
        return render_metrics(self.registry, aliases.METRICS)

    def _gauges(self) -> Iterator[Metric]:
        values = self._values
        for name, text in _GAUGES.items():
            if name in values:
                yield reading(f"zonegw_{name}", text, values[name])
        for name, (label, text) in _LABELLED.items():
            if name in values:
                yield readings(f"zonegw_{name}", text, label, values[name])


class GatewayMetrics(PeerMetrics):
    """A gateway's metrics, which add requests, commits, drained writes and fetches to `PeerMetrics`."""

    def __init__(self) -> None:
        super().__init__()
        own = self.registry
        self._user_agents: set[str] = set()
        self._fetch_zones: set[str] = set()
        # The timestamps of the events that `_count_new` has already counted.
        self._counted_us: set[int] = set()
        self.requests = RequestMetrics("zonegw", TRANSFERS)
        own.register(self.requests)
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

    def render(self, values: Mapping[str, Any]) -> bytes:
        self._count_new(values["sessions_lost"], values["reoffers"])
        return super().render(values)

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
