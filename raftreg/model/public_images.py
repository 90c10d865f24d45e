"""The limits, types and predicates for the distribution of public images that registry and gateways share."""

import re
from collections.abc import Mapping
from typing import Annotated, Any, Literal, NotRequired, TypedDict

from raftreg.model.api_schema import Positive, Schema

LOCATIONS_MAX = 64
"""The number of locations from which the registry records no further prefetched copy of an image, unless a rule
requires the copy or no other is active.

Each registration sends a change to every zone, and the other half of the 128 locations is reserved for `copy-image` and
replication rules.
"""
IMAGES_MAX = 2000
"""The most public images in a zone's report of which ones it holds. The zone reports on the newest."""
BEFORE_DATA = ("queued", "saving", "uploading", "importing")
"""The statuses of an image whose upload has not finished."""
UPLOAD_MAX_S = 24 * 3600
"""How long a new build of an image may wait for its data or its final name before it counts as abandoned."""
DATE_SUFFIX = re.compile(r"[ _-]?\(?20[0-9]{2}-?[01][0-9]-?[0-3][0-9][0-9._-]*\)?\Z")
"""The pattern of a date at the end of an image's name, as in "Debian 12 (20260101)" or "debian-12-2026-01-01"."""

Why = Literal[
    "fetching", "unreachable", "failed", "lost", "no_space", "too_large", "not_configured", "superseded", "withdrawn"
]
WHY: Mapping[Why, str] = {
    "fetching": "it is being fetched",
    "unreachable": "no zone with its data can be reached",
    "failed": "fetching it has failed, and is retried",
    "lost": "its data are lost; seed a zone with `zonegw cache pin --file`, or publish a new build",
    "no_space": "there is no free space for it",
    "too_large": "it is larger than cache.prefetch.max_image_bytes",
    "not_configured": "images.hold_public is not set",
    "superseded": "a newer build has replaced it",
    "withdrawn": "the zone's operator has withdrawn it",
}
"""The explanation of each reason why a zone lacks the data of a base image. `superseded` is not a problem."""

Verdict = Literal[
    "stands_in", "swap", "on_demand", "state_unknown", "withdrawn", "not_held", "uploading", "no_successor", "arrived"
]
VERDICTS: Mapping[Verdict, str] = {
    "stands_in": "stands in until the new build's data have arrived",
    "swap": "stands in between the two renames of a swap",
    "on_demand": "stands in only during a partition: the new build is fetched on demand",
    "state_unknown": "does not stand in: the zone doesn't know its last state",
    "withdrawn": "does not stand in: it is withdrawn",
    "not_held": "does not stand in: the zone lacks its data",
    "uploading": "does not stand in: the new build is not active yet",
    "no_successor": "does not stand in: no active build of the same owner and architecture has the name",
    "arrived": "does not stand in: the new build has arrived",
}
"""The explanation of each verdict on whether a zone serves an image's previous build in place of the new one.

The previous build is the subject of each phrase.
"""

_Numbers = Annotated[list[Positive], Schema(maxItems=IMAGES_MAX)]


class Holdings(TypedDict):
    """A zone's report of the base images that it can boot during a partition, by number. It replaces the previous
    report.
    """

    prefetches: bool
    """Whether the zone is configured to hold base images."""
    held: _Numbers
    """The numbers of the base images whose data the zone holds."""
    lacking: dict[Why, _Numbers]
    """The numbers of the base images whose data the zone lacks, by reason, such as `fetching` or `no_space`."""
    replaced: _Numbers
    """The numbers of the lacking images of which the zone holds a previous build."""
    verdicts: NotRequired[dict[Verdict, _Numbers]]
    """The numbers of lacking images, by `PredecessorVerdict`: whether the zone serves their previous builds instead."""


def is_base_image(image: Mapping[str, Any]) -> bool:
    """Return whether the image is a base image, which zones should hold in advance: public, active, not hidden, and not
    imported without data.
    """
    is_offered = image["visibility"] == "public" and image["status"] == "active" and not image["os_hidden"]
    return is_offered and "without_data" not in image


def architecture(image: Mapping[str, Any]) -> frozenset[str]:
    """Return the CPU architectures that the image's properties state. Builds replace each other only if these match."""
    stated = (image["properties"].get(name, "").strip().lower() for name in ("architecture", "hw_architecture"))
    return frozenset(filter(None, stated))
