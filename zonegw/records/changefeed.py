"""Messages of the registry's changefeed."""

from __future__ import annotations

from typing import Literal, NotRequired, TypedDict

from raftreg.model.images import (
    Metadef,
)
from zonegw.records.images import Image
from zonegw.records.writes import Actor

Position = tuple[int, int]
"""A position in the changefeed: epoch and revision."""


class BootstrapChunk(TypedDict):
    images: list[Image]
    start: Position
    total: NotRequired[int]  # of all images; 0 with a filter, and from a registry without bulk reads


class ImageChange(TypedDict):
    """The changefeed message for a changed image. For a deleted image, it has `deleted` instead of `image`."""

    type: Literal["change"]
    kind: Literal["image"]
    position: Position
    number: int
    uuid: str
    version: int
    revision: int
    time: NotRequired[int]
    changed: list[str]
    image: NotRequired[Image]
    deleted: NotRequired[Literal[True]]
    # With `deleted`: its import was undone, and it has no tombstone.
    withdrawn: NotRequired[Literal[True]]
    actor: NotRequired[Actor]


class MetadefChange(TypedDict):
    """The changefeed message for a namespace of metadata definitions. `metadef` is None if it was deleted."""

    type: Literal["change"]
    kind: Literal["metadef"]
    position: Position
    namespace: str
    metadef: Metadef | None


class OtherChange(TypedDict):
    type: Literal["change"]
    kind: Literal["zone", "block", "session", "epoch", "level", "project"]
    position: Position


class ImageGone(TypedDict):
    """The changefeed message for an image that this zone's set of tenants no longer selects."""

    type: Literal["gone"]
    position: Position
    uuid: str


class FeedHeartbeat(TypedDict):
    type: Literal["heartbeat"]
    position: Position


class ImageFilled(TypedDict):
    """The changefeed message for an existing image that the zone receives because its set of tenants has grown."""

    type: Literal["image"]
    position: Position
    image: Image


class Filled(TypedDict):
    """The changefeed message that follows the last image sent because the zone's set of tenants has grown."""

    type: Literal["filled"]
    position: Position


class OwnRun(TypedDict):
    """The changefeed message that replaces `count` consecutive changes, up to `position`, which this gateway made
    itself.
    """

    type: Literal["own"]
    position: Position
    count: int


FeedMessage = ImageChange | OwnRun | MetadefChange | OtherChange | ImageGone | FeedHeartbeat | ImageFilled | Filled
