"""The commands that create, update and delete an image. A gateway queues them, and the registry applies them.

Each program adds the few fields whose type differs there. For example, the registry accepts a location without its
digests, and a queued command can name an image that has no number yet.
"""

from __future__ import annotations

from typing import Any, Literal, NotRequired, TypedDict

from raftreg.model.copies import Undeleted
from raftreg.model.images import MemberChange

NONCE_LEVEL = 9
"""The feature level from which a create may have a `nonce`."""
NONCE_BYTES = 6
"""The size of a nonce. JSON numbers have 53 bits."""


class Actor(TypedDict, total=False):
    """Who requested the change. A field that is null counts as absent.

    `zone`, `gateway` and `certificate` come from the sender's certificate. The leader trusts a `peer` that has
    forwarded the command for the other fields.
    """

    certificate: str | None
    """The role and name in the caller's certificate. Absent for writes in a gateway's session."""
    user: str | None
    """The ID of the user, as the caller reported it."""
    project: str | None
    """The ID of the project in which the user acted, as the caller reported it."""
    zone: str | None
    """The zone of the gateway that sent the write; absent for other callers."""
    gateway: str | None
    """The name of the gateway that sent the write; absent for other callers."""
    peer: str | None
    """The peer that forwarded the request to the leader."""
    request_id: str | None
    """The ID that identifies the request in logs."""
    roles: list[str] | None
    """The user's roles, as the gateway reported them."""
    admin: bool | None
    """True if the caller was an operator of the registry. OpenStack administrators appear in `roles` instead."""


class CreateImageFields(TypedDict):
    """The shared fields of the command that creates an image."""

    op: Literal["create_image"]
    uuid: str
    properties: NotRequired[dict[str, str]]
    tags: NotRequired[list[str]]
    home_zone: NotRequired[str | None]
    number: NotRequired[int | None]
    created_at: NotRequired[int]
    nonce: NotRequired[int]


class UpdateImageFields(TypedDict):
    """The shared fields of the command that changes an image's attributes, locations or members.

    `set` has core attributes, `tags`, `listed_in` and `properties.NAME`; `unset` has `properties.NAME`.
    `resent` is the revision that the update had before a restore lost it. `withdraws_from` marks a withdrawal of access
    that a restore has undone, and is the version of the image on which it was decided.
    """

    op: Literal["update_image"]
    set: NotRequired[dict[str, Any]]
    unset: NotRequired[list[str]]
    remove_locations: NotRequired[list[str]]
    set_members: NotRequired[dict[str, MemberChange]]
    remove_members: NotRequired[list[str]]
    late_hashes: NotRequired[bool]
    resent: NotRequired[int]
    withdraws_from: NotRequired[int]
    undeleted: NotRequired[Undeleted]
    follows: NotRequired[list[int]]


class DeleteImageFields(TypedDict):
    """The shared fields of the command that deletes an image.

    `rotated` means that the sender has a newer backup of the image's server, which the registry may lack.
    """

    op: Literal["delete_image"]
    rotated: NotRequired[bool]
    follows: NotRequired[list[int]]
