"""Records that gateways and the registry exchange about copies of image data, and the stores that hold them."""

from __future__ import annotations

from typing import Literal, NotRequired, TypedDict

from raftreg.model.images import BackupOf


class DataOwner(TypedDict):
    """The image that owns a data key, and the zone that holds the data. `placed_by` is the other zone that wrote them
    there, if any.
    """

    number: int
    uuid: str
    zone: str | None
    placed_by: str | None


class Place(TypedDict):
    """The IDs of the pool, bucket, container or directories in which a data store keeps its objects.

    They reveal whether two data stores share their storage. An empty ID is unknown. `is_used` means that the zone still
    has the data store.
    """

    ids: list[str]
    is_used: bool


Standing = Literal["unknown", "live", "last", "unrecorded", "superseded", "given_up", "unneeded", "deleted"]
"""The registry's view of a zone's copy, from which the zone decides whether it may delete the data.

- `unrecorded`: it should be a last copy, but is not recorded as one.
- `superseded`: the zone has another backup in its place.
- `given_up`: its server's backups were all deleted on purpose, or the server was forgotten.
- `unneeded`: no rule sends that server's backups to the zone any more.
- `deleted`: the image is deleted, and the zone's request did not describe it as a server's backup.
"""


class CopyRef(TypedDict):
    """Identifies the image of a zone's copy when the zone asks the registry whether that copy is still needed.

    If `number` is given, either it or `created_at` must match the registry's image with this UUID.
    """

    uuid: str
    number: NotRequired[int]
    created_at: NotRequired[int]
    backup_of: NotRequired[BackupOf]


class Undeleted(TypedDict):
    """The retention that a replication rule gave a copy, which carries over when the image is undeleted or registered
    again.

    `origin` is the image's original home zone, and `keep_s` the retention period of the sender's copy.
    """

    origin: str | None
    keep_s: int
