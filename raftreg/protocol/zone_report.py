"""The zone status that a gateway sends with its heartbeats. The leader keeps the latest in memory, for the console and
for checks such as those of replication rules.

An HTTP request carries the report in its query string: a peer of an older release ignores that, but would refuse
unknown fields in the body. For the same reason, unknown parameters are ignored here.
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
    """A summary of a gateway's status, sent with its heartbeats. Most fields are named as in that status.

    `every_s` is the interval between heartbeats. `errors` lists the names of the status's errors, and may be truncated.
    `stores` lists the data stores that accept data, and is empty if that list is unknown or too long. Both are
    comma-separated. Only a group of gateways has `voters`.
    """

    state: Annotated[str, msgspec.Meta(max_length=32)]
    every_s: _Seconds
    staleness_s: _Seconds | None = None
    queue_depth: _Count = 0
    parked: _Count = 0
    runway_s: _Seconds | None = None
    ids_on_hand: _Count = 0
    unregistered_images: _Count = 0
    voters: _Count | None = None
    voters_connected: _Count | None = None
    dedup_uploaded_bytes: _Bytes = 0
    dedup_stored_bytes: _Bytes = 0
    copied_image_bytes: _Bytes = 0
    copied_link_bytes: _Bytes = 0
    errors: Annotated[str, msgspec.Meta(max_length=ERRORS_CHARS_MAX)] = ""
    stores: Annotated[str, msgspec.Meta(max_length=STORES_CHARS_MAX, pattern=r"\A[A-Za-z0-9._,-]*\Z")] = ""
    link_round_trip_s: _Seconds | None = None
    link_sent_bytes_per_s: _Rate | None = None
    link_received_bytes_per_s: _Rate | None = None
    drain_estimate_s: _Seconds | None = None
    queue_oldest_s: _Seconds | None = None
    older_gateways: _Count = 0
    """The number of gateways in the group that are too old to enforce the restrictions of zones."""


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
