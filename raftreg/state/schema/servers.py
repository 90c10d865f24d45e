"""The report by server, and what zones contribute to it."""

from __future__ import annotations

from typing import Literal, NotRequired, TypedDict

from raftreg.service.findings import Finding
from raftreg.state.schema.rows import BackupOf, Location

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
"""Such servers need no backup."""


class ZoneFinding(Finding):
    zone: str


class Doubts(TypedDict):
    """What a zone knows against its copies, beside lost locations. With a `problem`, none counts as readable. `owners`
    are projects that can't log in there. `kept` are numbers of deleted images whose copies it can't read."""

    problem: str | None
    owners: list[str]
    kept: list[int]


class Place(TypedDict):
    """Where a data store keeps its objects. `is_used`: its zone still has the store."""

    ids: list[str]
    is_used: bool


Places = dict[str, Place]
"""By the name of the store."""


class ServerBackup(TypedDict):
    """A backup, and the zones that can read it. One that is `deleted` is a last copy there."""

    uuid: str
    name: str | None
    created_at: int
    zones: list[str]
    deleted: bool
    disk: NotRequired[str]


class ServerDrill(TypedDict):
    """A trial restore in `zone`, from the image `backup`, which may be deleted since."""

    passed: bool
    failure: str | None
    time: int
    zone: str
    backup: str


class StoreScrub(TypedDict):
    """A data store, and when the last scrub began that has read all of it; None if none has."""

    zone: str
    store: str
    verified_at: int | None


class ServerReport(TypedDict):
    """`copy` is the root disk of the recovery point that a restore chooses, and `age_s` the age of that.

    `restorable`: a zone with that copy is reachable and lets the project in, and a restore doesn't leave it out.
    `drill` is the last one. `scrubs` has the stores that hold the copy; it is None below feature level 6.
    `disks` are the UUIDs of all images of the recovery point. `quiesced` is None if its backup doesn't say.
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
    backups: NotRequired[list[ServerBackup]]


class ZoneServers(TypedDict):
    """Servers `without_copy` have none that is restorable now. `oldest_s` is the highest age among the others.

    The `exempt` servers count in no other field. `last_run_s` is the time since the zone's last backup run, if it has
    reported one; of several zones, the longest.
    """

    servers: int
    states: dict[ServerState, int]
    without_copy: int
    oldest_s: int | None
    exempt: dict[ExemptState, int]
    last_run_s: int | None


class AgeRange(TypedDict):
    """The servers whose copy is older than in the range before, and at most `max_s` old; None: any age."""

    max_s: int | None
    servers: int


class ServerSums(ZoneServers):
    """`applying`: a change has not reached all servers yet."""

    zones: dict[str, ZoneServers]
    ages: list[AgeRange]
    applying: bool


Standing = Literal["unknown", "live", "last", "unrecorded", "superseded", "given_up", "unneeded", "deleted"]
"""`unrecorded`: it should be a last copy, and is not recorded as one. `superseded`: the zone has another backup in its
place. `given_up`: its server's backups were all deleted on purpose, or the server was forgotten. `unneeded`: no rule
sends that server's backups to the zone any more. `deleted`: the image is deleted, and no server was named."""


class CopyRef(TypedDict):
    """Names the image of a copy. If `number` is given, either it or `created_at` must match."""

    uuid: str
    number: NotRequired[int]
    created_at: NotRequired[int]
    backup_of: NotRequired[BackupOf]


class CopyStanding(TypedDict):
    """`keys` are those of the zone's data that the live image or the retained copy has. `successors` are the zone's
    recovery points that supersede it, as far as the registry knows, each with the locations of each disk.
    `is_missing`: a last copy doesn't count until its zone has found its data, and offers it."""

    standing: Standing
    number: int | None
    keys: list[str]
    successors: list[list[list[Location]]]
    is_missing: NotRequired[bool]
