"""The report on which zones have the base images."""

from __future__ import annotations

from typing import Literal, NotRequired, TypedDict

from raftreg.service.public_images import Verdict, Why

LackReason = Why | Literal["zone_unreachable", "not_reported"]


class SomeZones(TypedDict):
    """How many zones there are, and the first of them by name."""

    count: int
    names: list[str]


class ImageDistribution(TypedDict):
    """A base image in the `zones` that list it. Of those `lacking` it, the `predecessor` zones boot an earlier build.

    `equal_name`: some zone lists another base image under the same name. `verdicts` say why the predecessor stands
    in or not, for the zones that report it.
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
    """An image that is asked for, or is being published, and is no base image now."""

    state: Literal["unknown", "uploading", "ineligible"]
    message: str


class DistributionReport(TypedDict):
    """`images` has the newest first; `left_out` counts the older ones beyond the limit.

    By zone, `lacking` counts the images that it lacks, and `owed` those of them that it is configured to hold.
    `publishers` are the home zones of the images that were asked for by name. The registry has all writes that such a
    zone acknowledged more than so many seconds ago; None if the responding peer can't tell.
    """

    images: list[ImageDistribution]
    absent: list[AbsentImage]
    left_out: int
    unreachable: SomeZones
    lacking: dict[str, int]
    owed: dict[str, int]
    publishers: dict[str, float | None]
    complete: bool
