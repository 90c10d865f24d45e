"""Messages of the changefeed, as the client yields them. Each has the `cursor` to continue from."""

from __future__ import annotations

from typing import Literal, TypedDict

from raftreg.state.schema import (
    BlockChange,
    EpochChange,
    Image,
    ImageChange,
    LevelChange,
    MetadefChange,
    ProjectChange,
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


class RuleChanged(RuleChange):
    type: Literal["change"]
    cursor: str


class ImageGone(TypedDict):
    """An image does not match the consumer's filter any more."""

    type: Literal["gone"]
    cursor: str
    number: int
    uuid: str
    version: int


class OwnRun(TypedDict):
    """In a brief feed: the `count` changes up to the cursor are writes of the consumer, whose answers have them."""

    type: Literal["own"]
    cursor: str
    count: int


class Heartbeat(TypedDict):
    """`staleness_s` is None while the consumer lags behind the peer."""

    type: Literal["heartbeat"]
    cursor: str
    staleness_s: float | None


class ImageAdded(TypedDict):
    """An image that a widened filter adds."""

    type: Literal["image"]
    cursor: str
    image: Image


class Filled(TypedDict):
    """All images that a widened filter adds were sent."""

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
    | RuleChanged
)
FeedMessage = Changed | ImageGone | OwnRun | Heartbeat | ImageAdded | Filled
