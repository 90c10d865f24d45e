"""Chooses the recovery point of one server, and says what a restore from it lacks. It sends no request."""

import unicodedata
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime

from msgspec import structs

from raftreg.model import recovery_points
from raftreg.model.recovery_points import RecoveryPoint
from raftreg.service.human_values import listed
from zonegw.servers.errors import ServerError
from zonegw.servers.jobs import FAILED, SKIPPED, Outcome
from zonegw.servers.model.backups import Backup, Series, is_nova_id
from zonegw.servers.model.description import Description
from zonegw.servers.model.details import Details
from zonegw.servers.model.volumes import Volume
from zonegw.servers.restore.matching import Map, Match, Matcher
from zonegw.servers.restore.volume_plan import Planned, held_by, planned_for

READY, EXISTS, LEFT_OUT = "ready", "there already", "left out"
# Each takes one of a server's 50 tags.
_ANCESTORS_MAX = 8


@dataclass(frozen=True)
class Wanted:
    """Which servers, and as of when. `flavor` and `network` are for servers that no backup describes."""

    zone: str
    servers: Sequence[str] = ()
    projects: Sequence[str] = ()
    at_s: float | None = None
    names: Map = field(default_factory=Map)
    flavor: str | None = None
    network: str | None = None
    admin_projects: Sequence[str] = ()
    availability_zone: str | None = None
    is_drill: bool = False
    any_copy: bool = False
    create_networks: bool = False
    floating_ips: bool = False
    accept_exposure: bool = False


@dataclass(frozen=True)
class Existing:
    """A server in this zone's Nova. `is_unfinished`: a restore has begun it."""

    id: str
    status: str
    image: str | None
    is_unfinished: bool


@dataclass
class Item:
    """A server that has a backup to start from. Its outcome is READY if nothing is missing. `earlier` is the server
    that an earlier run has begun. `details_s` is the time of the backup that has the details. `original` is the
    ID of an ancestor that still exists in this zone. `point` has the backups of all its disks. Of the volumes that it
    `had`, it gets `volumes`."""

    series: Series
    backup: Backup
    description: Description | None
    outcome: Outcome
    match: Match = field(default_factory=Match)
    earlier: Existing | None = None
    details: Details | None = None
    details_s: float = 0
    original: str | None = None
    later_exposures: list[str] = field(default_factory=list)
    point: list[Backup] = field(default_factory=list)
    had: list[Volume] = field(default_factory=list)
    volumes: list[Planned] = field(default_factory=list)

    @property
    def lost_volumes(self) -> list[Volume]:
        """Those that were backed up, but not in a recovery point that is restored."""
        restored = {volume.old.id for volume in self.volumes}
        return [volume for volume in self.had if volume.omitted in (None, "shared") and volume.id not in restored]

    @property
    def later_volumes(self) -> list[Volume]:
        """Those that only a newer backup lists."""
        known = {volume.id for volume in self.had} | {*(self.description.volumes if self.description else ())}
        newer = (backup.volumes() for backup in self.series.backups if backup.taken_s > self.backup.taken_s)
        return [volume for volume in next(filter(None, newer), ()) if volume.id not in known]

    def lacks_data(self, wanted: Wanted) -> bool:
        if wanted.at_s is None and any(volume.omitted != "excluded" for volume in self.later_volumes):
            return True
        return bool(self.lost_volumes or (self.description and self.description.has_data_elsewhere()))

    @property
    def ancestors(self) -> list[str]:
        """The IDs of the servers from which the lost one was itself restored."""
        return list(filter(is_nova_id, self.description.ancestors if self.description else ()))[:_ANCESTORS_MAX]

    def match_with(self, matcher: Matcher, wanted: Wanted) -> None:
        # The ports and the host of this server will be free.
        server = self.original or (self.earlier.id if self.earlier else self.outcome.new_server)
        if self.description is None:
            self.match = matcher.undescribed(self.backup, wanted.flavor, wanted.network, server)
        elif self.details is None:
            self.match = matcher.described(self.backup, self.description, server)
        else:
            flavor = self.description.flavor
            self.match = matcher.detailed(self.backup, flavor, self.details, server, floating=wanted.floating_ips)


def choose(series: Series, wanted: Wanted, can_read: Callable[[str], bool], outcome: Outcome) -> Item | None:
    """The backup to start from; without one, `outcome` has the reason. `can_read(zone)`: its copies can be read."""
    until_s = float("inf") if wanted.at_s is None else wanted.at_s
    candidates = [one for one in series.backups if int(one.taken_s) <= until_s]
    if why := why_left_out(series, wanted):
        outcome.end(FAILED if wanted.servers else LEFT_OUT, why)
        return None
    if not candidates:
        oldest = _moment(series.backups[-1].taken_s)
        outcome.end(
            FAILED if wanted.servers else SKIPPED, f"it has no backup from before --at; its first is of {oldest}"
        )
        return None
    if not any(backup.is_trusted for backup in candidates):
        outcome.end(
            FAILED,
            f"its backup claims to be of project {candidates[0].project}, and belongs to {series.project}: if only "
            "administrators are in the latter, name it with --admin-project",
        )
        return None
    if (point := recovery_point(series, candidates, wanted, can_read)) is None:
        reason = f"no active backup of it has a copy outside {wanted.zone} that this zone can read"
        reason += ", with all its disks" * any(backup.disk != "1/1" for backup in candidates)
        if other := recovery_point(series, candidates, replace(wanted, any_copy=True), can_read):
            why = _why_uncounted(series, other.root)
            reason += f"; --any-copy tries that of {_moment(other.root.created_s)}, which {why}"
        outcome.end(FAILED, reason)
        return None
    by_id = {backup.id: backup for backup in candidates}
    backup = by_id[point.root.id]
    if candidates[0].id not in {part.id for part in point.backups}:
        newer = candidates[0]
        why = _why_uncounted(series, newer) if newer.kept == "delay" or newer.shared else "can't be read here"
        why = "lacks a disk here" if newer.disk != "1/1" and not (newer.kept or newer.shared) else why
        why = "is deactivated" if newer.status == "deactivated" else why
        outcome.notes.append(f"its newer backup of {_moment(newer.taken_s)} {why}")
    # A tenant's own snapshot has no description. The last one before it serves, or else the first one after it.
    place = series.backups.index(backup)
    nearest = [*series.backups[place:], *reversed(series.backups[:place])]
    source, description = next(((one, found) for one in nearest if (found := one.description())), (backup, None))
    if source is not backup:
        outcome.notes.append(f"its name, flavor and networks come from its backup of {_moment(source.created_s)}")
    outcome.backup, outcome.name = backup.id, _fit_for_nova(source.name() or "") or f"restored-{series.server}"
    parts = [by_id[part.id] for part in point.backups]
    return Item(
        series,
        backup,
        description,
        outcome,
        details=source.details(),
        details_s=source.created_s,
        point=parts,
        had=source.volumes(),
    )


def newest_of_volumes(project: Iterable[Series], wanted: Wanted, can_read: Callable[[str], bool]) -> dict[str, Backup]:
    """Return the newest backup of each volume, among the recovery points of all servers, also of deleted ones.

    Older points count too, since a server may have detached the volume. Unasked, a retained copy is the last resort.
    """
    found: list[tuple[str, Backup]] = []
    for series in project:
        left, named = series.backups, replace(wanted, servers=[series.server])
        while left and (item := choose(replace(series, backups=left), named, can_read, Outcome("", "", ""))):
            with suppress(ServerError):
                found += held_by(item.point).items()
            left = [backup for backup in left if backup not in item.point]
    any_copy = wanted.any_copy or wanted.at_s is not None
    return dict(sorted(found, key=lambda pair: (any_copy or pair[1].kept != "delay", pair[1].taken_s)))


def add_volumes(item: Item, shared: Callable[[], Mapping[str, Backup]]) -> None:
    """Give the item its volumes, and its outcome the notes on them. Raises ServerError."""
    item.volumes, notes = planned_for(item.point, shared), item.outcome.notes
    backups = {volume.old.id: volume.backup for volume in item.volumes}
    for volume in item.had:
        backup = backups.get(volume.id)
        item.outcome.volumes.append(volume.row(backup.id if backup else None))
        if volume.omitted == "excluded":
            notes.append(f"its {volume.title} is not restored: it was excluded from the backups")
        elif backup and backup not in item.point:
            notes.append(f"its shared {volume.title} is from server {backup.server}, as of {_moment(backup.taken_s)}")
    for volume in item.lost_volumes:
        where = f"the recovery point of server {volume.saved_with}" if volume.saved_with else "its newest backup"
        notes.append(f"its {volume.title} is lost: {where} lacks it")
    for volume in item.later_volumes:
        notes.append(f"its {volume.title} is not restored: it was attached after this backup")
    if not item.volumes and (item.lost_volumes or (item.description and item.description.volumes)):
        earlier = (backup for backup in item.series.backups if backup.taken_s < item.backup.taken_s)
        if point := next((backup.point for backup in earlier if backup.is_of_volume), None):
            notes.append(f"an earlier backup has volumes: try --at {point}")


def recovery_point(
    series: Series, candidates: list[Backup], wanted: Wanted, can_read: Callable[[str], bool]
) -> RecoveryPoint[Backup] | None:
    """The one that the registry's report names, unless the operator asks for more."""
    with_retained = [structs.replace(backup, kept=None) for backup in candidates]
    if wanted.any_copy:
        return recovery_points.choose((structs.replace(backup, shared=[]) for backup in with_retained), can_read)
    if wanted.at_s is not None:
        return recovery_points.choose(with_retained, can_read)
    point = recovery_points.choose(candidates, can_read)
    return point or (recovery_points.choose(with_retained, can_read) if series.server in wanted.servers else None)


def _why_uncounted(series: Series, backup: Backup) -> str:
    is_retained = any(other.id == backup.id and other.kept == "delay" for other in series.backups)
    return "is deleted, and only retained" if is_retained else "has its copy in the lost zone's storage"


def why_left_out(series: Series, wanted: Wanted) -> str | None:
    if not series.has_nova_id():
        return "this is not the ID of a server of Nova"
    if wanted.servers and (series.server in wanted.servers or wanted.at_s is not None):
        return None
    deleted_s = series.deleted_s()
    if deleted_s is not None and (wanted.at_s is None or deleted_s <= wanted.at_s):
        return f"it was deleted on {_moment(deleted_s)}; name its ID to restore it anyway"
    if wanted.at_s is None and not wanted.any_copy and all(one.kept == "delay" for one in series.backups):
        return "all its backups were deleted; if it still ran, name its ID to restore it from a retained copy"
    return None


def settle(item: Item, found: Sequence[Existing], wanted: Wanted) -> bool:
    """Whether the servers that are `found` for the item leave nothing to build. Its outcome is then ended."""
    item.earlier = next((one for one in found if one.is_unfinished), None)
    server = item.earlier or min(found, key=lambda one: one.status == "ERROR", default=None)
    if server is None or (server.is_unfinished and server.status == "ERROR"):
        return False
    outcome = item.outcome
    if server.status == "ERROR":
        outcome.end(FAILED, f"its server {server.id} is in ERROR: repair it, or delete it and repeat the command")
    elif wanted.at_s is not None and server.image != item.backup.id and (server.image or server.status != "BUILD"):
        moment = _moment(item.backup.taken_s)
        outcome.end(FAILED, f"its server {server.id} is not from the backup of {moment}: to go back, delete it first")
    elif server.is_unfinished:
        return False
    else:
        outcome.end(EXISTS, "" if server.status in ("ACTIVE", "SHUTOFF") else f"it is {server.status}")
    outcome.new_server, outcome.backup, outcome.age_s = server.id, None, None
    outcome.notes.clear()
    outcome.volumes.clear()
    return True


def _fit_for_nova(name: str) -> str:
    """Nova refuses control characters, line breaks, and characters beyond U+FFFF."""

    def is_refused(character: str) -> bool:
        category = unicodedata.category(character)
        return category[0] == "C" or category in ("Zl", "Zp") or character > "\uffff"

    return "".join(" " if is_refused(one) else one for one in name).strip()


def _moment(time_s: float) -> str:
    return f"{datetime.fromtimestamp(time_s, UTC):%Y-%m-%d %H:%M:%S} UTC"


def losses(description: Description, details: Details | None) -> Iterable[str]:
    """What the server had, and does not get back."""
    yield from (f"its volume {volume} is lost: no backup holds it" for volume in description.volumes)
    if description.vtpm:
        yield "its vTPM state is lost: a disk that is sealed to the TPM stays locked"
    if description.flavor.ephemeral:
        yield "its ephemeral disk is lost: no backup holds it"
    if description.key and not (details and details.key_pair):
        yield f"it gets no key pair: its backup lacks the public key of {description.key!r}"
    if description.left_out:
        yield f"its description lacks {listed(description.left_out)}"
