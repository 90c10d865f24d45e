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
    """The feed message for an image that no longer matches the consumer's filter."""

    type: Literal["gone"]
    cursor: str
    number: int
    uuid: str
    version: int


class OwnRun(TypedDict):
    """The feed message that replaces `count` consecutive changes made by the consumer itself, up to `cursor`.

    Only a feed with `brief` has it. The consumer gets those changes in the responses to its writes.
    """

    type: Literal["own"]
    cursor: str
    count: int


class Heartbeat(TypedDict):
    """The periodic feed message with the current cursor and the peer's staleness.

    `staleness_s` is None while the consumer lags behind the peer, or if the peer doesn't know its staleness.
    """

    type: Literal["heartbeat"]
    cursor: str
    staleness_s: float | None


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
