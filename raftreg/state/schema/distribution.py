"""The report on which zones have the base images."""

from __future__ import annotations

from typing import Annotated, Literal, NotRequired, TypedDict, get_args

from raftreg.model.api_schema import Count, Identifier, ImageName, Schema
from raftreg.model.public_images import Verdict, Why

LackReason = Why | Literal["zone_unreachable", "not_reported"]
# The API moves the reason `withdrawn` to a field of its own.
_PUBLISHED_REASONS = [
    reason for reasons in get_args(LackReason) for reason in get_args(reasons) if reason != "withdrawn"
]


class SomeZones(TypedDict):
    """A set of zones in short form: its size, and the first names."""

    count: Count
    """The number of zones in the set, including those that `names` omits."""
    names: list[Identifier]
    """The first names in alphabetical order: five, unless the parameter `names` sets another limit."""


class ImageDistribution(TypedDict):
    """Which zones hold the data of one base image, and why the others lack them."""

    uuid: str
    """The image's UUID, which is its ID in the Images API v2."""
    name: ImageName
    zones: Count
    """The number of zones that list the image."""
    held: SomeZones
    """The zones that hold the image's data."""
    lacking: Annotated[dict[LackReason, SomeZones], Schema(propertyNames={"enum": _PUBLISHED_REASONS})]
    """The zones that lack the image's data, by reason, such as `fetching` or `no_space`."""
    withdrawn: NotRequired[SomeZones]
    """The zones whose operators have withdrawn the image with `zonegw data withdraw`; absent if there is none. They are
    not in `lacking`.
    """
    predecessor: SomeZones
    """The zones that lack the image, but hold an earlier build to boot during a partition."""
    verdicts: dict[Verdict, SomeZones]
    """Zones that lack the image, by `PredecessorVerdict`: whether they serve an earlier build instead."""
    equal_name: bool
    """Whether a zone lists another base image under the same name."""
    complete: bool
    """Whether the image is listed in a zone, and every such zone holds it. A superseded build need not be held unless
    the request asks for it.
    """


class AbsentImage(TypedDict):
    """A notice in the distribution report about an image that is unknown, is still being published, or is not a base
    image in a requested zone.
    """

    state: Literal["unknown", "uploading", "ineligible"]
    """`unknown`: no image has this name or UUID. `uploading`: it is still being published. `ineligible`: it is not a
    base image in a requested zone.
    """
    message: str
    """Which image is meant, and why it is not reported as a base image."""


class DistributionReport(TypedDict):
    """The report on which zones hold the base images: those that are public, active and not hidden."""

    images: list[ImageDistribution]
    """The distribution of each selected base image."""
    absent: list[AbsentImage]
    """Notices about images that were requested or are being published, but are not base images now."""
    left_out: Count
    """The number of base images that the report omits because it is limited to 2,000."""
    unreachable: SomeZones
    """Unreachable zones, which are counted as they last reported."""
    lacking: dict[str, Count]
    """For each zone that lacks base images, how many it lacks."""
    owed: dict[str, Count]
    """For each zone, how many of the images that it lacks it is configured to hold. Zones with none are omitted."""
    publishers: dict[str, float | None]
    """For the home zone of each image that was requested by name, a lag in seconds: the registry has all writes that
    the zone acknowledged earlier than that. Null if unknown; only the leader knows it.
    """
    complete: bool
    """Whether every image is `complete`, `absent` is empty and `left_out` is 0."""
