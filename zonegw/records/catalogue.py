"""Rows that accompany the catalogue: its tenants, what it remembers of former images, and its quarantine."""

from typing import NotRequired, TypedDict

from raftreg.model.images import Metadef, Visibility
from zonegw.records.images import Image


class FormerName(TypedDict):
    """The record that a public image had `name` at `revision`, and may since have lost it to a newer build, its
    successor.

    `is_recent` is set for a short time after the change, in which the successor may yet be renamed to `name`.
    `is_awaited` is whether tenants keep getting this image until the successor's data arrive; it is missing until the
    leader has decided.
    """

    uuid: str
    owner: str
    name: str
    revision: int
    is_recent: bool
    is_awaited: NotRequired[bool]


Marker = Image
"""A removed image, reduced to the fields that determine its sort position and who could see it."""


class StoredMetadef(Metadef):
    """A namespace in the zone's copy. It is `withheld` if a restored registry grants more access to it than this."""

    withheld: NotRequired[bool]


class NewEpoch(TypedDict):
    """An epoch of the registry whose history left the zone's at `revision`, with the first restore or recovery since.

    It may lack the zone's known changes after `kept_revision`.
    """

    epoch: int
    revision: int
    began_us: int
    kept_revision: int


class AccessCap(TypedDict):
    """The access that an image granted at `revision`. `members` says whether each may share the image further.

    An `owner` of None is unknown. `overridden` names the attributes that clients of this zone have set since. The cap
    is in effect in `epoch`, and dormant without one. It expires by `RunningClock`, counted from `since_ms`.
    """

    revision: int
    owner: str | None
    visibility: Visibility
    is_deactivated: bool
    members: dict[str, bool]
    overridden: list[str]
    epoch: NotRequired[NewEpoch]
    since_ms: NotRequired[int]


class QuarantineRow(TypedDict):
    """A quarantined record with its reason. `data` is the encoded record; None if it did not fit or is lost."""

    source: str
    key: bytes
    data: bytes | None
    reason: str
    since_us: int


class TenantsRow(TypedDict):
    """The tenants whose images the catalogue has `held`, and those that it is `filling` in after a changed setting.

    An empty list means all tenants.
    """

    held: list[str]
    filling: list[str] | None


class CreateIdentity(TypedDict):
    """The fields by which an image is recognized as the result of a create."""

    number: int | None
    home_zone: str | None
    created_at: int
    nonce: NotRequired[int]


class RenumberedRow(TypedDict):
    """An image that lost its number at the time `at_us`, when its parked create was retried."""

    uuid: str
    at_us: int
    created: CreateIdentity
