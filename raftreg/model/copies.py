"""Records that gateways and the registry exchange about copies of image data, and the stores that hold them."""

from __future__ import annotations

from typing import Literal, NotRequired, TypedDict

from raftreg.model.api_schema import Count, ImageNumber, ImageUuid
from raftreg.model.images import BackupOf


class DataOwner(TypedDict):
    """The image that owns a data key, and the zone that holds the data."""

    number: ImageNumber
    uuid: ImageUuid
    zone: str | None
    """The zone that holds the data; null if the location names none."""
    placed_by: str | None
    """The zone whose gateway wrote the data, if that differs from `zone`; otherwise null."""


class Place(TypedDict):
    """The IDs of the pool, bucket, container or directories in which a data store keeps its objects."""

    ids: list[str]
    """The IDs of the data store's pool, bucket, container or directories. An empty ID means unknown."""
    is_used: bool
    """Whether the zone still has the data store."""


Standing = Literal["unknown", "live", "last", "unrecorded", "superseded", "given_up", "unneeded", "deleted"]
"""The registry's view of a zone's copy, from which the zone decides whether it may delete the data.

- `unrecorded`: it should be a last copy, but is not recorded as one.
- `superseded`: the zone has another backup in its place.
- `given_up`: its server's backups were all deleted on purpose, or the server was forgotten.
- `unneeded`: no rule sends that server's backups to the zone any more.
- `deleted`: the image is deleted, and the zone's request did not describe it as a server's backup.
"""


class CopyRef(TypedDict):
    """Identifies the image of a zone's copy when the zone asks the registry whether that copy is still needed. If
    `number` is given, either it or `created_at` must match.
    """

    uuid: ImageUuid
    number: NotRequired[ImageNumber]
    """The image's number as the zone knows it. If it is given, either it or `created_at` must match the registry's
    image.
    """
    created_at: NotRequired[Count]
    """When the image was created, in microseconds since 1970. It identifies an image that got another number after a
    restore.
    """
    backup_of: NotRequired[BackupOf]
    """For a backup: its server, with the fields of `BackupOf`."""


class Undeleted(TypedDict):
    """The retention that a replication rule gave a copy, which carries over when the image is undeleted or registered
    again.

    `origin` is the image's original home zone, and `keep_s` the retention period of the sender's copy.
    """

    origin: str | None
    keep_s: int
