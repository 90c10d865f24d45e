"""What registry and gateways agree on about the distribution of public images."""

import re
from collections.abc import Mapping
from typing import Any, Literal, NotRequired, TypedDict

LEVEL = 6
"""The feature level from which the registry takes prefetched copies and holdings."""
VERDICTS_LEVEL = 7
"""The feature level from which holdings have verdicts and the reason `withdrawn`."""
LOCATIONS_MAX = 64
"""A prefetched copy is registered only while its image has fewer locations. Each one costs every zone a change in the
changefeed, and the other half of the 128 stays for `copy-image` and replication rules."""
IMAGES_MAX = 2000
"""Of the base images, a zone reports this many: those that were created last."""
BEFORE_DATA = ("queued", "saving", "uploading", "importing")
"""The statuses of an image whose upload has not finished."""
UPLOAD_MAX_S = 24 * 3600
"""A build that has waited longer for its data, or for its name, counts as abandoned."""
DATE_SUFFIX = re.compile(r"[ _-]?\(?20[0-9]{2}-?[01][0-9]-?[0-3][0-9][0-9._-]*\)?\Z")
"""The end of a name such as "Debian 12 (20260101)" or "debian-12-2026-01-01"."""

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
"""Why a zone lacks the data of a base image. `superseded` is no fault."""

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
"""Whether a predecessor stands in at a zone, and why. The predecessor is the subject of each phrase."""


class Holdings(TypedDict):
    """Which base images a zone can boot during a partition, by their numbers. It replaces the zone's previous report.
    `prefetches`: the zone is configured to hold them. For those of `lacking` in `replaced`, it holds a predecessor.
    `verdicts` are those on the predecessors of the images in `lacking`."""

    prefetches: bool
    held: list[int]
    lacking: dict[Why, list[int]]
    replaced: list[int]
    verdicts: NotRequired[dict[Verdict, list[int]]]


def is_base_image(image: Mapping[str, Any]) -> bool:
    """Whether the zones that list the image are expected to hold its data."""
    is_offered = image["visibility"] == "public" and image["status"] == "active" and not image["os_hidden"]
    return is_offered and "without_data" not in image


def architecture(image: Mapping[str, Any]) -> frozenset[str]:
    """Return the CPU architectures that the image's properties state. Builds replace each other only if these match."""
    stated = (image["properties"].get(name, "").strip().lower() for name in ("architecture", "hw_architecture"))
    return frozenset(filter(None, stated))
