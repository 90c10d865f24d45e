"""Messages of the changefeed, as the client yields them. Each has the `cursor` to continue from."""

from __future__ import annotations

from typing import Literal, TypedDict

from raftreg.model.api_schema import FeedPosition, ImageNumber, ImageUuid, Positive, Version
from raftreg.state.schema import (
    BlockChange,
    EpochChange,
    Image,
    ImageChange,
    LevelChange,
    MetadefChange,
    ProjectChange,
    RevocationChange,
    RuleChange,
    SessionChange,
    ZoneChange,
)


class ImageChanged(ImageChange):
    type: Literal["change"]
    cursor: str


class ZoneChanged(ZoneChange):
    type: Literal["change"]
    cursor: str


class SessionChanged(SessionChange):
    type: Literal["change"]
    cursor: str


class BlockChanged(BlockChange):
    type: Literal["change"]
    cursor: str


class EpochChanged(EpochChange):
    type: Literal["change"]
    cursor: str


class ProjectChanged(ProjectChange):
    type: Literal["change"]
    cursor: str


class LevelChanged(LevelChange):
    type: Literal["change"]
    cursor: str


class MetadefChanged(MetadefChange):
    type: Literal["change"]
    cursor: str


class RevocationChanged(RevocationChange):
    type: Literal["change"]
    cursor: str


class RuleChanged(RuleChange):
    type: Literal["change"]
    cursor: str


class ImageGone(TypedDict):
    """A notice that an image no longer matches the consumer's filter."""

    type: Literal["gone"]
    """Marks the message as a notice that an image has left the filter."""
    cursor: FeedPosition
    number: ImageNumber
    uuid: ImageUuid
    version: Version
    """The version with which the image left the filter. The consumer drops its own record if that has a lower version.
    """


class OwnRun(TypedDict):
    """A placeholder for changes that the consumer made itself, and knows from the responses to its writes.

    Only a feed with `brief` has it.
    """

    type: Literal["own"]
    """Marks the message as a placeholder for the consumer's own writes."""
    cursor: FeedPosition
    count: Positive
    """How many changes, ending at `cursor`, this message stands for."""


class Heartbeat(TypedDict):
    """A heartbeat. Its cursor also advances over changes that the filters exclude."""

    type: Literal["heartbeat"]
    """Marks the message as a heartbeat, which carries no change."""
    cursor: FeedPosition
    staleness_s: float | None
    """Seconds since a quorum last confirmed that the peer's state was current; null if that is unknown, or while the
    consumer lags behind the peer.
    """


class ImageAdded(TypedDict):
    """The feed message for an existing image that the consumer's widened filter now includes."""

    type: Literal["image"]
    cursor: str
    image: Image


class Filled(TypedDict):
    """The feed message that follows the last `ImageAdded`, once all images of a widened filter were sent."""

    type: Literal["filled"]
    cursor: str


Changed = (
    ImageChanged
    | ZoneChanged
    | SessionChanged
    | BlockChanged
    | EpochChanged
    | ProjectChanged
    | LevelChanged
    | MetadefChanged
    | RevocationChanged
    | RuleChanged
)
FeedMessage = Changed | ImageGone | OwnRun | Heartbeat | ImageAdded | Filled
