"""What a gateway reports of its zone with a heartbeat. The leader keeps the last report in memory, for the console.

In a request it is the query, because a peer of an older release ignores that, and would refuse unknown fields of the
body. For the same reason unknown names are ignored here.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated

import msgspec

from raftreg import errors

ERRORS_CHARS_MAX = 200
STORES_CHARS_MAX = 512
"""Eight of the longest names. With them, the largest report still fits into a heartbeat's message."""
FIGURE_MAX = 10**12
"""The runway of an idle zone grows without end."""
BYTES_MAX = 2**53 - 1
_Count = Annotated[int, msgspec.Meta(ge=0, le=FIGURE_MAX)]
_Bytes = Annotated[int, msgspec.Meta(ge=0, le=BYTES_MAX)]
_Rate = Annotated[float, msgspec.Meta(ge=0, le=FIGURE_MAX)]
_Seconds = Annotated[float, msgspec.Meta(ge=0, le=FIGURE_MAX)]


class ZoneReport(msgspec.Struct, kw_only=True, omit_defaults=True, frozen=True):
    """Named as in the gateway's status. `every_s` is the pause between heartbeats. `errors` are the names of the
    status's errors, and `stores` those of the stores that accept data, with commas; empty if unknown. Only a group has
    `voters`."""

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


def from_query(query: Mapping[str, str]) -> ZoneReport | None:
    """Return the report; None if there is none. Raises BadRequest."""
    if "state" not in query:
        return None
    try:
        return msgspec.convert(dict(query), ZoneReport, strict=False)
    except (msgspec.ValidationError, UnicodeError) as error:
        raise errors.BadRequest(f"the report in the query is invalid: {error}") from None


def write_lag_s(silent_s: float | None, report: ZoneReport | None) -> float | None:
    """Return the greatest age that a zone's pending writes may have, `silent_s` after its report; None if unknown."""
    if silent_s is None or report is None or (report.queue_depth and report.queue_oldest_s is None):
        return None
    return silent_s + (report.queue_oldest_s or 0)
