"""Types of the report on whether each server can be restored, and of the zones' input to it."""

from __future__ import annotations

from typing import Literal, NotRequired, TypedDict

from raftreg.model.copies import Place, Standing
from raftreg.model.findings import Finding
from raftreg.model.images import (
    Location,
)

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
]
ExemptState = Literal["deleted", "excluded"]
"""The states of servers that need no backup."""


class ZoneFinding(Finding):
    zone: str


class Doubts(TypedDict):
    """A zone's health report: the reasons, apart from lost locations, why its copies may not be restorable.

    With a `problem`, no copy counts as readable. `owners` are projects that can't log in there. `kept` are the numbers
    of deleted images whose retained copies the zone can't read.
    """

    problem: str | None
    owners: list[str]
    kept: list[int]


Places = dict[str, Place]
"""The physical storage of a zone's data stores, by store name."""


class ServerBackup(TypedDict):
    """A backup in the server report, with the `zones` that hold its data, whether or not they are reachable.

    `deleted` means that it, or another disk of the chosen recovery point, exists only as a last copy.
    """

    uuid: str
    name: str | None
    created_at: int
    zones: list[str]
    deleted: bool
    disk: NotRequired[str]


Relation = Literal["ancestor", "descendant", "sibling"]


class ServerRelative(TypedDict):
    """Another server of the project that a restore links to a server. A `sibling` has a common ancestor with it.

    `runs_twice` means that neither server is known to be deleted or missing, and that both zones are reachable.
    """

    server: str
    zone: str | None
    relation: Relation
    runs_twice: bool


class ServerDrill(TypedDict):
    """A trial restore in `zone`, from the image `backup`, which may be deleted since."""

    passed: bool
    failure: str | None
    time: int
    zone: str
    backup: str


class StoreScrub(TypedDict):
    """A data store, and the start time of its last complete scrub; None if no scrub has completed."""

    zone: str
    store: str
    verified_at: int | None


class ServerReport(TypedDict):
    """The report on one server: whether it can be restored, and from which backup.

    `copy` is the root disk of the recovery point that a restore chooses, and `age_s` its age. `restorable` means that a
    zone with that copy is reachable, that the project can log in there, and that a restore doesn't skip the server.
    `drill` is the last trial restore. `scrubs` has the stores that hold the copy; it is None below feature level 6.
    `disks` are the UUIDs of all images of the recovery point. `quiesced` is None if the backup doesn't record it.
    """

    server: str
    name: str | None
    project: str | None
    zone: str | None
    state: ServerState | ExemptState
    reason: str
    newest: ServerBackup | None
    copy: ServerBackup | None
    age_s: int | None
    restorable: bool
    notes: list[str]
    drill: ServerDrill | None
    scrubs: list[StoreScrub] | None
    disks: NotRequired[list[str]]
    quiesced: NotRequired[bool | None]
    relatives: NotRequired[list[ServerRelative]]
    backups: NotRequired[list[ServerBackup]]


class ZoneServers(TypedDict):
    """The totals of the server report for one zone.

    Servers `without_copy` have no copy that is restorable now; `oldest_s` is the highest recovery point age among the
    others. The `exempt` servers count in no other field. `last_run_s` is the time since the zone's last reported backup
    run; for several zones, the longest.
    """

    servers: int
    states: dict[ServerState, int]
    without_copy: int
    oldest_s: int | None
    exempt: dict[ExemptState, int]
    last_run_s: int | None


class AgeRange(TypedDict):
    """One bucket of the histogram of recovery point ages: older than the previous bucket, and at most `max_s` old
    (None: unbounded).
    """

    max_s: int | None
    servers: int


class ServerSums(ZoneServers):
    """The totals of the server recovery report, overall and by zone.

    `applying` means that images or servers are still being re-evaluated, as after a rule change, so the totals may be
    outdated.
    """

    zones: dict[str, ZoneServers]
    ages: list[AgeRange]
    applying: bool


class CopyStanding(TypedDict):
    """The registry's response on whether a zone still needs its copy of an image.

    - `keys` are the data keys that the registry has recorded for the image in that zone.
    - `successors` are the recovery points in that zone that replace the copy. Each is a list of disks, and each disk a
      list of locations.
    - `is_missing` marks a last copy whose data the zone had reported missing. The registry won't choose it for a
      restore until the zone has found the data and registered them again.
    """

    standing: Standing
    number: int | None
    keys: list[str]
    successors: list[list[list[Location]]]
    is_missing: NotRequired[bool]
