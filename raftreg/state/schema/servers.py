"""Types of the report on whether each server can be restored, and of the zones' input to it."""

from __future__ import annotations

from typing import Annotated, Literal, NotRequired, TypedDict

from raftreg.model.api_schema import Count, ImageName, ImageNumber, ImageUuid, Schema, ShortText, TimeUs, Uuid
from raftreg.model.copies import Place, Standing
from raftreg.model.findings import Finding
from raftreg.model.images import (
    Location,
)
from raftreg.state.limits import OWNERS_MAX, SERVERS_MAX

ServerState = Literal[
    "safe",
    "behind",
    "no_rule",
    "volumes",
    "owner_unknown",
    "drill_failed",
    "unreadable",
    "zone_away",
    "zone_retired",
    "no_backup",
    "backup_failed",
    "vtpm",
    "stale",
]
ExemptState = Literal["deleted", "excluded"]
"""The states of servers that need no backup."""


class ZoneFinding(Finding):
    zone: str


class Doubts(TypedDict):
    """A zone's health report: the reasons, apart from lost locations, why its copies may not be restorable."""

    problem: ShortText | None
    """Why none of the zone's copies can be relied on now; null if there is no such problem."""
    owners: Annotated[list[ShortText], Schema(maxItems=OWNERS_MAX)]
    """Projects that can't log in to the zone."""
    kept: Annotated[list[ImageNumber], Schema(maxItems=SERVERS_MAX)]
    """The numbers of the deleted images whose retained copies the zone can't read."""


Places = dict[str, Place]
"""The physical storage of a zone's data stores, by store name."""


class ServerBackup(TypedDict):
    """An image that holds the backup of one disk of a server."""

    uuid: ImageUuid
    name: ImageName
    created_at: TimeUs
    """When the backup's image was created, in microseconds since 1970."""
    zones: list[str]
    """The zones that hold the backup's data, whether or not they are reachable now."""
    deleted: bool
    """Whether the backup is deleted, and exists only as the server's retained last copy. In `copy`, this refers to any
    disk of the recovery point.
    """
    disk: NotRequired[str]
    """Which disk of the recovery point the backup holds, such as `2/3` for the second of three."""


Relation = Literal["ancestor", "descendant", "sibling"]


class ServerRelative(TypedDict):
    """Another server of the project that a restore links to a server. A `sibling` has a common ancestor with it."""

    server: str
    """The related server's ID in Nova."""
    zone: str | None
    """The related server's own zone; null if it is unknown."""
    relation: Relation
    """`ancestor`: this server was restored from the related one. `descendant`: the reverse. `sibling`: both have a
    common ancestor.
    """
    runs_twice: bool
    """Whether both servers may be running: neither is known to be deleted or missing, and both zones are reachable."""


class ServerDrill(TypedDict):
    """The result of a drill: a trial restore of a server."""

    passed: bool
    """Whether the trial restore succeeded."""
    failure: str | None
    """Why the drill failed; null if it passed."""
    time: TimeUs
    """When the drill was recorded, in microseconds since 1970."""
    zone: str
    """The zone in which the drill ran."""
    backup: Uuid
    """The UUID of the backup that was restored. It may have been deleted since."""


class StoreScrub(TypedDict):
    """A data store, and when it was last verified."""

    zone: str
    """The zone that the data store belongs to."""
    store: str
    """The name of the data store within its zone."""
    verified_at: int | None
    """When the data store's last complete scrub began, in microseconds since 1970; null if none has completed."""


class DeletedBackups(TypedDict):
    """The backups that deleted servers and volumes have left. Sizes are in bytes, before any deduplication."""

    images: Count
    """The number of backup images."""
    size: Count
    """The size of the images, each counted once."""
    copies_size: Count
    """The size of their further copies in other zones."""


class ServerReport(TypedDict):
    """The report on one Nova server: whether it can be restored, and from which backup."""

    server: str
    """The server's ID in Nova."""
    name: ShortText | None
    """The server's name, from the last backup run or a recent backup; null if it is unknown. Users choose it, and it
    may have any characters.
    """
    project: str | None
    """The ID of the project that the server belongs to; null if it is unknown."""
    zone: str | None
    """The server's own zone, in which its backups are made; null if it is unknown."""
    state: Annotated[ServerState | ExemptState, Schema("ServerState")]
    """Whether the server is protected by a copy in another zone (`safe`), or else why not."""
    reason: str
    """An explanation of `state` for operators."""
    newest: ServerBackup | None
    """The server's newest backup, which may not be replicated yet; null if it has none."""
    copy: ServerBackup | None
    """The root disk of the recovery point that a restore chooses; null if there is no such point."""
    age_s: int | None
    """The age of the recovery point (RPO) in seconds, from the snapshots of its disks and shared volumes; null without
    a `copy`.
    """
    restorable: bool
    """Whether a zone with the copy is reachable now, the server's project can log in there, and a restore would not
    skip the server as deleted.
    """
    notes: list[str]
    """Further warnings for operators, such as disks that no backup holds."""
    drill: ServerDrill | None
    """The server's last trial restore; null if it has had none."""
    scrubs: list[StoreScrub]
    """The data stores that hold the recovery point, and when each was last verified."""
    disks: NotRequired[list[str]]
    """The UUIDs of all images of the recovery point, beginning with `copy`."""
    quiesced: NotRequired[bool | None]
    """Whether the guest's file systems were frozen while the recovery point was taken; null if unknown."""
    relatives: NotRequired[list[ServerRelative]]
    """The project's servers that a restore links to this one. Absent if there is none."""
    backups: NotRequired[list[ServerBackup]]
    """All backups and retained last copies of the server, newest first. A list of servers includes them only if the
    server has a last copy that `copy` doesn't show.
    """
    deleted_backups: NotRequired[DeletedBackups]
    """The space that the server's backups take. Only a deleted server has it."""


class ZoneServers(TypedDict):
    """The totals of one zone's servers."""

    servers: Annotated[int, Schema("ServerCount")]
    states: Annotated[dict[ServerState, int], Schema("ServersByState")]
    without_copy: Annotated[int, Schema("ServersWithoutCopy")]
    oldest_s: Annotated[int | None, Schema("OldestRecoveryPoint")]
    exempt: Annotated[dict[ExemptState, int], Schema("ExemptServers")]
    last_run_s: Annotated[int | None, Schema("LastRunAge")]
    deleted_backups: NotRequired[DeletedBackups]
    """The space that the backups of deleted servers take. Absent if there is none."""


class AgeRange(TypedDict):
    """One bucket of the histogram of recovery point ages."""

    max_s: int | None
    """The highest age in this bucket, in seconds; null for the last bucket, which is unbounded."""
    servers: Count
    """The number of servers in this bucket, not including those of earlier buckets."""


class ServerSums(ZoneServers):
    """The totals of all selected servers, overall and by zone."""

    zones: dict[str, ZoneServers]
    """The same totals for the servers of each zone, by zone name."""
    ages: list[AgeRange]
    """A histogram of the restorable servers by the age of their recovery points, rounded up to the hour. It is empty if
    the request has a filter.
    """
    applying: bool
    """Whether images or servers are still being re-evaluated, as after a rule change, so that the totals may be
    outdated.
    """
    expiry_command: NotRequired[str]
    """The command that deletes old `deleted_backups` of nightly runs, with a login to their zone. Absent without
    `deleted_backups`.
    """


class CopyStanding(TypedDict):
    """The registry's response on whether a zone still needs its copy of an image."""

    standing: Standing
    """The zone retains the copy if its image is `unknown` or `live`, or if it is a server's last copy (`last`) or
    should be one (`unrecorded`). It is not needed as a last copy if other backups replace it (`superseded`), the
    server's backups were ended on purpose (`given_up`), no rule sends them to the zone (`unneeded`), or the deleted
    image is no backup (`deleted`).
    """
    number: int | None
    """The image's number in the registry; null if the registry doesn't know the image."""
    keys: list[str]
    """The data keys that the registry has recorded in this zone for the image or its retained copy."""
    successors: list[list[list[Location]]]
    """For `superseded`: the recovery points that replace the copy, each a list of disks with their locations. The zone
    must find all disks of one of them in its data stores before it deletes the copy.
    """
    is_missing: NotRequired[bool]
    """True for a last copy whose data the zone had reported missing. No restore chooses it until the zone registers it
    again.
    """
