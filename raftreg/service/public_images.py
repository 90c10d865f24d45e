"""What registry and gateways agree on about the distribution of public images."""

from collections.abc import Mapping
from typing import Any, Literal, TypedDict

LEVEL = 6
"""The feature level from which the registry takes prefetched copies and holdings."""
LOCATIONS_MAX = 64
"""A prefetched copy is registered only while its image has fewer locations. Each one costs every zone a change in the
changefeed, and the other half of the 128 stays for `copy-image` and replication rules."""
IMAGES_MAX = 2000
"""Of the base images, a zone reports this many: those that were created last."""

Why = Literal["fetching", "unreachable", "failed", "lost", "no_space", "too_large", "not_configured", "superseded"]
WHY: Mapping[Why, str] = {
    "fetching": "it is being fetched",
    "unreachable": "no zone with its data can be reached",
    "failed": "fetching it has failed, and is retried",
    "lost": "its data are lost; seed a zone with `zonegw cache pin --file`, or publish a new build",
    "no_space": "there is no free space for it",
    "too_large": "it is larger than cache.prefetch.max_image_bytes",
    "not_configured": "images.hold_public is not set",
    "superseded": "a newer build has replaced it",
}
"""Why a zone lacks the data of a base image. `superseded` is no fault."""


class Holdings(TypedDict):
    """Which base images a zone can boot during a partition, by their numbers. It replaces the zone's previous report.
    `prefetches`: the zone is configured to hold them. For those of `lacking` in `replaced`, it holds a predecessor."""

    prefetches: bool
    held: list[int]
    lacking: dict[Why, list[int]]
    replaced: list[int]


def is_base_image(image: Mapping[str, Any]) -> bool:
    """Whether the zones that list the image are expected to hold its data."""
    is_offered = image["visibility"] == "public" and image["status"] == "active" and not image["os_hidden"]
    return is_offered and "without_data" not in image
