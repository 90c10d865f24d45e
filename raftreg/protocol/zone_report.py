"""The zone status that a gateway sends with its heartbeats. The leader keeps the latest in memory, for the console and
for checks such as those of replication rules.

An HTTP request carries the report in its query string. Unknown parameters are ignored, so that a gateway can be
upgraded before the registry.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated

import msgspec

from raftreg import errors

ERRORS_CHARS_MAX = 200
STORES_CHARS_MAX = 512
"""The maximum length of `ZoneReport.stores`. It holds eight data store names of any length, and fits a heartbeat."""
FIGURE_MAX = 10**12
"""The upper limit of a count, rate or duration in a `ZoneReport`.

Without it, `runway_s` (how long the zone's image numbers will last) would grow without bound in an idle zone.
"""
BYTES_MAX = 2**53 - 1
_Count = Annotated[int, msgspec.Meta(ge=0, le=FIGURE_MAX)]
_Bytes = Annotated[int, msgspec.Meta(ge=0, le=BYTES_MAX)]
_Rate = Annotated[float, msgspec.Meta(ge=0, le=FIGURE_MAX)]
_Seconds = Annotated[float, msgspec.Meta(ge=0, le=FIGURE_MAX)]


class ZoneReport(msgspec.Struct, kw_only=True, omit_defaults=True, frozen=True):
    """The summary of a gateway's status that it sends with its heartbeats.

    Most fields are named as in that status.
    """

    state: Annotated[str, msgspec.Meta(max_length=32)]
    """The gateway's own view of its link to the registry, such as `online`, `catching-up` or `degraded`."""
    every_s: _Seconds
    """Seconds between the gateway's heartbeats."""
    staleness_s: _Seconds | None = None
    """Seconds since the gateway's catalogue was last known to be current; null if that is unknown."""
    queue_depth: _Count = 0
    """The number of pending writes, which the zone has acknowledged and the registry has yet to confirm."""
    parked: _Count = 0
    """The number of parked writes, which wait in the dead-letter queue for an operator. `zonegw parked list` shows
    them.
    """
    runway_s: _Seconds | None = None
    """Seconds until the gateway's image numbers run out at the present rate of creates; null while none are being used.
    """
    ids_on_hand: _Count = 0
    """How many unused image numbers the gateway has in its ID blocks."""
    unregistered_images: _Count = 0
    """The number of images that the zone holds and that a restored registry lacks."""
    voters: _Count | None = None
    """The number of gateways and witnesses that vote in the zone's group; null for a single gateway."""
    voters_connected: _Count | None = None
    """How many of the group's voters the gateway is connected to, itself included; null for a single gateway."""
    dedup_uploaded_bytes: _Bytes = 0
    """The original size of the zone's deduplicated images, in bytes."""
    dedup_stored_bytes: _Bytes = 0
    """The bytes that the zone's deduplicated images take in storage, counted once even if several gateways hold them.
    """
    copied_image_bytes: _Bytes = 0
    """The total size of the images that the zone has copied from other zones, in bytes."""
    copied_link_bytes: _Bytes = 0
    """The bytes that were actually transferred for the images in `copied_image_bytes`."""
    errors: Annotated[str, msgspec.Meta(max_length=ERRORS_CHARS_MAX)] = ""
    """The names of the components with an error in the gateway's status, separated by commas. The list may be
    truncated.
    """
    stores: Annotated[str, msgspec.Meta(max_length=STORES_CHARS_MAX, pattern=r"\A[A-Za-z0-9._,-]*\Z")] = ""
    """The names of the data stores that accept data, separated by commas; empty if the list is unknown or too long."""
    link_round_trip_s: _Seconds | None = None
    """Seconds that the last heartbeat to the registry took; null during a partition."""
    link_sent_bytes_per_s: _Rate | None = None
    """Bytes per second of metadata and image data sent to the registry and other zones, averaged over the last minute.
    """
    link_received_bytes_per_s: _Rate | None = None
    """Bytes per second of metadata and image data received from the registry and other zones, averaged over the last
    minute.
    """
    drain_estimate_s: _Seconds | None = None
    """Estimated seconds until the write queue is empty; null while it does not shrink."""
    queue_oldest_s: _Seconds | None = None
    """The age of the oldest pending write, in seconds; null if there is none, or the gateway doesn't report it."""
    older_gateways: _Count = 0
    """The number of gateways in the group that are too old to enforce restrictions."""


def from_query(query: Mapping[str, str]) -> ZoneReport | None:
    """Parse the zone report in a heartbeat's query string; return None if there is none. Raises BadRequest."""
    if "state" not in query:
        return None
    try:
        return msgspec.convert(dict(query), ZoneReport, strict=False)
    except (msgspec.ValidationError, UnicodeError) as error:
        raise errors.BadRequest(f"the zone report in the heartbeat's query is invalid: {error}") from None


def write_lag_s(silent_s: float | None, report: ZoneReport | None) -> float | None:
    """Return the greatest age that a zone's pending writes may have, `silent_s` after its report; None if unknown."""
    if silent_s is None or report is None or (report.queue_depth and report.queue_oldest_s is None):
        return None
    return silent_s + (report.queue_oldest_s or 0)
