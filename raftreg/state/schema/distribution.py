"""The report on which zones have the base images."""

from __future__ import annotations

from typing import Literal, NotRequired, TypedDict

from raftreg.model.public_images import Verdict, Why

LackReason = Why | Literal["zone_unreachable", "not_reported"]


class SomeZones(TypedDict):
    """A set of zones in short form: their number, and the first few names in alphabetical order."""

    count: int
    names: list[str]


class ImageDistribution(TypedDict):
    """The distribution of one base image: which zones hold its data, and why the others lack them.

    `zones` counts the zones that list the image. The `predecessor` zones lack it, and have an earlier build to boot
    during a partition. `verdicts` explain why the earlier build is used or not, for the zones that report it.
    `equal_name` means that some zone lists another base image under the same name.
    """

    uuid: str
    name: str | None
    zones: int
    held: SomeZones
    lacking: dict[LackReason, SomeZones]
    withdrawn: NotRequired[SomeZones]  # in the API, this reason is not in `lacking`
    predecessor: SomeZones
    verdicts: dict[Verdict, SomeZones]
    equal_name: bool
    complete: bool


class AbsentImage(TypedDict):
    """A notice in the distribution report about an image that is unknown, is still being published, or is not a base
    image in a requested zone.
    """

    state: Literal["unknown", "uploading", "ineligible"]
    message: str


class DistributionReport(TypedDict):
    """The report on which zones hold the base images.

    `left_out` counts the images beyond the report's limit; unless images were named, these are the oldest. By zone,
    `lacking` counts the missing images, and `owed` those of them that the zone is configured to hold.

    `publishers` has the home zones of the images that were requested by name, each with a lag in seconds: the registry
    has all writes that the zone acknowledged earlier than that. The lag is None if the responding peer doesn't know it.
    """

    images: list[ImageDistribution]
    absent: list[AbsentImage]
    left_out: int
    unreachable: SomeZones
    lacking: dict[str, int]
    owed: dict[str, int]
    publishers: dict[str, float | None]
    complete: bool
