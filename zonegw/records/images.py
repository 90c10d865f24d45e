"""The gateway's view of an image. `raftreg.model.images` has the fields that it shares with the registry."""

from __future__ import annotations

from typing import NotRequired, TypedDict

from raftreg.model.images import (
    ImageFields,
    Member,
    Visibility,
)


class Access(TypedDict):
    """The part of an image that decides who sees it."""

    owner: str | None
    visibility: Visibility
    members: dict[str, Member]
    ownerless: NotRequired[bool]


class Attributes(TypedDict):
    """The attributes that a client of the Images API sets on a new image, apart from properties and tags."""

    name: str | None
    disk_format: str | None
    container_format: str | None
    visibility: Visibility
    owner: str | None
    min_disk: int
    min_ram: int
    protected: bool
    os_hidden: bool


class Image(ImageFields):
    """An image as the catalogue stores it, or as readers see it with the pending writes applied."""

    number: int | None
    """The image number; None while it has none yet, for example because the gateway's ID blocks were used up."""
    unregistered: NotRequired[bool]
    """Whether only this zone knows the image, because a restored registry has lost it."""

    # Only readers see these fields.
    parked: NotRequired[bool]
    """Whether the image's create is in the dead-letter queue."""
    os_glance_importing_to_stores: NotRequired[str]
    os_glance_failed_import: NotRequired[str]
    os_glance_predecessor_of: NotRequired[str]
