"""The plan of a restore: for each server of the lost zone, the backup to start from, and all that is missing."""

import difflib
import unicodedata
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import asdict, dataclass, field, replace
from datetime import UTC, datetime
from functools import cache
from itertools import groupby
from urllib.parse import quote

from msgspec import structs

from raftreg.service import recovery_points
from raftreg.service.recovery_points import RecoveryPoint
from raftreg.service.typed_values import listed
from zonegw.errors import ConfigError
from zonegw.servers import backups
from zonegw.servers.backups import Backup, Series
from zonegw.servers.cloud import GATEWAY, NOVA, Cloud
from zonegw.servers.description import RESTORED_FROM, UNFINISHED, Description
from zonegw.servers.matching import Map, Match, Matcher
from zonegw.servers.offers import Offers
from zonegw.servers.work import FAILED, SKIPPED, Outcome, ServerError

READY, EXISTS, LEFT_OUT = "ready", "there already", "left out"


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
    that an earlier run has begun."""

    series: Series
    backup: Backup
    description: Description | None
    outcome: Outcome
    match: Match = field(default_factory=Match)
    earlier: Existing | None = None


def choose(series: Series, wanted: Wanted, can_read: Callable[[str], bool], outcome: Outcome) -> Item | None:
    """The backup to start from; without one, `outcome` has the reason. `can_read(zone)`: its copies can be read."""
    until_s = float("inf") if wanted.at_s is None else wanted.at_s
    candidates = [one for one in series.backups if int(one.created_s) <= until_s]
    if why := _why_left_out(series, wanted):
        outcome.end(FAILED if wanted.servers else LEFT_OUT, why)
        return None
    if not candidates:
        oldest = _moment(series.backups[-1].created_s)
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
    if (point := _recovery_point(series, candidates, wanted, can_read)) is None:
        reason = f"no active backup of it has a copy outside {wanted.zone} that this zone can read"
        if other := _recovery_point(series, candidates, replace(wanted, any_copy=True), can_read):
            why = _why_uncounted(series, other.root)
            reason += f"; --any-copy tries that of {_moment(other.root.created_s)}, which {why}"
        outcome.end(FAILED, reason)
        return None
    backup = next(backup for backup in candidates if backup.id == point.root.id)
    if candidates[0].id not in {part.id for part in point.backups}:
        newer = candidates[0]
        why = _why_uncounted(series, newer) if newer.kept == "delay" or newer.shared else "can't be read here"
        why = "is deactivated" if newer.status == "deactivated" else why
        outcome.notes.append(f"its newer backup of {_moment(newer.created_s)} {why}")
    # A tenant's own snapshot has no description. The last one before it serves, or else the first one after it.
    place = series.backups.index(backup)
    nearest = [*series.backups[place:], *reversed(series.backups[:place])]
    source, description = next(((one, found) for one in nearest if (found := one.description())), (backup, None))
    if source is not backup:
        outcome.notes.append(f"its name, flavor and networks come from its backup of {_moment(source.created_s)}")
    outcome.backup, outcome.name = backup.id, _fit_for_nova(source.name() or "") or f"restored-{series.server}"
    return Item(series, backup, description, outcome)


def _recovery_point(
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


def _why_left_out(series: Series, wanted: Wanted) -> str | None:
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
    elif wanted.at_s is not None and server.image != item.backup.id:
        moment = _moment(item.backup.created_s)
        outcome.end(FAILED, f"its server {server.id} is not from the backup of {moment}: to go back, delete it first")
    elif server.is_unfinished:
        return False
    else:
        outcome.end(EXISTS, "" if server.status in ("ACTIVE", "SHUTOFF") else f"it is {server.status}")
    outcome.new_server, outcome.backup, outcome.age_s = server.id, None, None
    outcome.notes.clear()
    return True


def _fit_for_nova(name: str) -> str:
    """Nova refuses control characters, line breaks, and characters beyond U+FFFF."""

    def is_refused(character: str) -> bool:
        category = unicodedata.category(character)
        return category[0] == "C" or category in ("Zl", "Zp") or character > "\uffff"

    return "".join(" " if is_refused(one) else one for one in name).strip()


def _moment(time_s: float) -> str:
    return f"{datetime.fromtimestamp(time_s, UTC):%Y-%m-%d %H:%M} UTC"


def losses(description: Description) -> Iterable[str]:
    """What the server had, and does not get back."""
    yield from (f"its volume {volume} is lost: no backup holds it" for volume in description.volumes)
    if description.vtpm:
        yield "its vTPM state is lost: a disk that is sealed to the TPM stays locked"
    if description.flavor.ephemeral:
        yield "its ephemeral disk is lost: no backup holds it"
    if description.floating:
        yield f"it gets no floating address; it had {listed(description.floating)}"
    if description.left_out:
        yield f"its description lacks {listed(description.left_out)}"


def without_effect(wanted: Wanted, found: Sequence[Series]) -> Iterable[str]:
    """Remarks on the options and the names of the map that apply to none of the zone's servers."""
    names: dict[str, set[str]] = {table: set() for table in asdict(wanted.names)}
    are_described = True
    for series in found:
        descriptions = list(filter(None, (one.description() for one in series.backups)))
        are_described &= bool(descriptions)
        for one in descriptions:
            names["flavors"].add(one.flavor.name)
            names["networks"].update(network.name for network in one.networks)
            names["security_groups"].update(one.groups)
    for table, mapped in asdict(wanted.names).items():
        for name in sorted(mapped.keys() - names[table]):
            hint = "".join(f"; did you mean {one!r}?" for one in difflib.get_close_matches(name, names[table], 1))
            yield f"{name!r} in [{table}] of the map has no effect: no backup from {wanted.zone} has that name{hint}"
    if are_described and (wanted.flavor or wanted.network):
        yield "--flavor and --network have no effect, since all servers have descriptions: use --map"


class Plan:
    """Reads the backups and the zone, and changes nothing. Raises ConfigError and ServerError.

    `outcomes` has all chosen servers, `items` those that can be started. `remarks` are about the options.
    """

    def __init__(self, cloud: Cloud, wanted: Wanted) -> None:
        self._cloud, self._wanted, self._offers = cloud, wanted, Offers(cloud)
        self.is_alive = cache(self._is_alive)
        self.outcomes: list[Outcome] = []
        self.items: list[Item] = []
        self.incomplete: list[Outcome] = []
        """Of the servers whose volumes or vTPM state no backup holds, also if they are restored already."""
        if wanted.is_drill and wanted.zone == cloud.zone:
            raise ConfigError(
                f"a drill in {cloud.zone} itself would try no copy: log in to the zone that has the copies"
            )
        if wanted.availability_zone:
            self._check_availability_zone(wanted.availability_zone)
        found = backups.by_server(backups.listed(cloud, wanted.zone), [cloud.project, *wanted.admin_projects])
        self.remarks = list(without_effect(wanted, found))
        for project, series in groupby(self._chosen(found), lambda one: one.project):
            self._plan_project(project, list(series))

    def _check_availability_zone(self, typed: str) -> None:
        zones = self._cloud.ask(NOVA, "GET", "os-availability-zone")["availabilityZoneInfo"]
        names = sorted(one["zoneName"] for one in zones if one["zoneState"]["available"])
        if typed.partition(":")[0] not in names:  # Nova also takes ZONE:HOST
            raise ConfigError(f"Nova has no availability zone {typed!r:.80}: it has {listed(names) or 'none'}")

    def _is_alive(self, zone: str) -> bool:
        return bool(self._cloud.ask(GATEWAY, "GET", f"zonegw/v1/zones/{quote(zone, safe='')}")["alive"])

    def _can_read(self, zone: str) -> bool:
        """A drill must show what is left without the zone, so its own copies never count."""
        return zone == self._cloud.zone or (zone != self._wanted.zone and self.is_alive(zone))

    def _chosen(self, found: list[Series]) -> list[Series]:
        cloud, wanted = self._cloud, self._wanted
        if not found:
            raise ConfigError(f"{cloud.zone} knows no backup from a zone {wanted.zone!r:.80}: see `raftreg zone list`")
        found = [one for one in found if not wanted.projects or one.project in wanted.projects]
        if without := sorted(set(wanted.projects) - {one.project for one in found}):
            raise ConfigError(f"project {cloud.name_of(without[0])} has no backup from {wanted.zone}")
        named = [self._named(found, typed) for typed in wanted.servers]
        return [one for one in found if not named or any(one is other for other in named)]

    def _named(self, among: list[Series], typed: str) -> Series:
        found = [one for one in among if one.server == typed] or [one for one in among if one.name() == typed]
        if len(found) > 1:  # such as a deleted server, and its successor
            found = [one for one in found if not _why_left_out(one, self._wanted)] or found
        if len(found) > 1:
            which = listed([f"{one.server!r:.40} of {self._cloud.name_of(one.project)}" for one in found[:10]])
            raise ConfigError(f"{typed!r:.80} may be {which}: give an ID, or --project")
        if not found:
            raise ConfigError(f"no server {typed!r:.80} has a backup from {self._wanted.zone}: --dry-run lists all")
        return found[0]

    def _plan_project(self, project: str, chosen: list[Series]) -> None:
        cloud, items = self._cloud, []
        for series in chosen:
            self.outcomes.append(outcome := Outcome(series.server, series.name() or "", cloud.name_of(project)))
            if item := choose(series, self._wanted, self._can_read, outcome):
                outcome.age_s = max(0, int(cloud.now_s() - item.backup.created_s))
                items.append(item)
                if item.description and item.description.has_data_elsewhere():
                    self.incomplete.append(outcome)
        try:
            if problem := cloud.why_unusable(project):
                was = next((one.description.project for one in items if one.description), None)
                raise ServerError(problem + (f"; its name was {was!r:.80}" if was else ""))
            if items := items if self._wanted.is_drill else self._not_there(project, items):
                self._match(project, items)
        except ServerError as error:
            for item in items:
                item.outcome.end(FAILED, str(error))
        self.items += [item for item in items if item.outcome.result == READY]

    def _not_there(self, project: str, items: list[Item]) -> list[Item]:
        """A server is there if one of its project has its tag or ID, or its name and one of its backups as image."""
        known: dict[object, list[Existing]] = {}
        for server in self._cloud.servers(tenant_id=project) if items else ():
            image = (server["image"] or {}).get("id")
            brief = Existing(server["id"], server["status"], image, UNFINISHED in server["tags"])
            for key in (*server["tags"], (server["name"], image)):
                known.setdefault(key, []).append(brief)
            if self._wanted.zone == self._cloud.zone:
                known.setdefault(RESTORED_FROM + server["id"], []).append(brief)
        to_build = []
        for item in items:
            keys = [RESTORED_FROM + item.series.server, *((item.outcome.name, one.id) for one in item.series.backups)]
            if not settle(item, [server for key in keys for server in known.get(key, ())], self._wanted):
                to_build.append(item)
        return to_build

    def _match(self, project: str, items: list[Item]) -> None:
        wanted = self._wanted
        with_networks = bool(wanted.network) or any(one.description and one.description.networks for one in items)
        matcher = Matcher(self._offers.of(project, with_networks=with_networks), wanted.names)
        room = Counter[str]() if wanted.is_drill else self._offers.room(project)
        # If two servers had the same address, the later one gets it.
        for item in sorted(items, key=lambda one: -one.backup.created_us):
            outcome, description = item.outcome, item.description
            if description is None:
                item.match = match = matcher.undescribed(item.backup, wanted.flavor, wanted.network)
            else:
                server = item.earlier.id if item.earlier else item.series.server
                item.match = match = matcher.described(item.backup, description, server)
                outcome.notes += losses(description)
            outcome.notes += match.notes
            outcome.flavor, outcome.networks = (match.flavor or {}).get("name"), match.labels
            if match.flavor is None or (match.missing and not wanted.is_drill):
                outcome.end(FAILED, f"missing: {'; '.join(match.missing)}")
                continue
            outcome.notes += [f"a restore would miss: {one}" for one in match.missing]
            outcome.end(READY)
            if item.earlier is None or item.earlier.status == "ERROR":
                needs = {"instances": 1, "cores": match.flavor["vcpus"], "ram": match.flavor["ram"]}
                if short := [name for name in room if room[name] < needs[name]]:
                    outcome.reason = f"missing: quota of {listed(short)} in Nova"
                else:
                    room.subtract({name: needs[name] for name in room})
