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
from zonegw.servers.backups import Backup, Series, is_nova_id
from zonegw.servers.cloud import GATEWAY, NEUTRON, NOVA, Cloud
from zonegw.servers.description import RESTORED_FROM, UNFINISHED, Description
from zonegw.servers.details import Details
from zonegw.servers.later import LaterBackups, added_exposures
from zonegw.servers.matching import Map, Match, Matcher
from zonegw.servers.networks.creating import NOUNS
from zonegw.servers.networks.inventory import FUTURE_DEFAULT
from zonegw.servers.networks.lacking import NEW, Lacking, supply
from zonegw.servers.networks.topology import FloatingIp, Group, Network, Resource, ServerGroup, Topology
from zonegw.servers.networks.twins import Twins
from zonegw.servers.offers import Offers
from zonegw.servers.work import FAILED, SKIPPED, Outcome, ServerError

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
    ID of an ancestor that still exists in this zone."""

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

    @property
    def ancestors(self) -> list[str]:
        """The IDs of the servers from which the lost one was itself restored."""
        return list(filter(is_nova_id, self.description.ancestors if self.description else ()))[:_ANCESTORS_MAX]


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
    return Item(series, backup, description, outcome, details=source.details(), details_s=source.created_s)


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
        for details in filter(None, map(Backup.details, series.backups if wanted.names != Map() else ())):
            for resource in details.resources:
                names.get(f"{resource.kind}s".replace(" ", "_"), set()).update((resource.name, resource.id))
    for table, mapped in asdict(wanted.names).items():
        for name in sorted(mapped.keys() - names[table]):
            hint = "".join(f"; did you mean {one!r}?" for one in difflib.get_close_matches(name, names[table], 1))
            yield f"{name!r} in [{table}] of the map has no effect: no backup from {wanted.zone} has that name{hint}"
    if are_described and (wanted.flavor or wanted.network):
        yield "--flavor and --network have no effect, since all servers have descriptions: use --map"


def _successors(found: Sequence[Series]) -> dict[tuple[str, str], Series]:
    """By project and ID of a server: a later one that was restored from it, through another zone."""
    described = ((series, series.newest().description()) for series in found)
    return {(series.project, key): series for series, said in described if said for key in said.ancestors}


def _take_quota(room: Counter[tuple[str, str]], needs: Counter[tuple[str, str]]) -> list[str]:
    """Return what is missing; if nothing is, `room` shrinks."""
    if not (short := [key for key in room if needs[key] > max(0, room[key])]):
        room.subtract({key: needs[key] for key in room})
    return [
        f"quota of {listed([name for _, name in keys])} in {service}"
        for service, keys in groupby(short, lambda key: key[0])
    ]


def _quota_for(resources: Iterable[Resource]) -> Counter[tuple[str, str]]:
    needs: Counter[tuple[str, str]] = Counter()
    for new in (resource for resource in resources if resource.id.startswith(NEW) or resource.id == FUTURE_DEFAULT):
        needs[(NOVA, "server_groups") if isinstance(new, ServerGroup) else (NEUTRON, NOUNS.get(type(new), "port"))] += 1
        needs[NEUTRON, "security_group_rule"] += len(new.rules) if isinstance(new, Group) else 0
    return needs


class Plan:
    """Reads the backups and the zone, and changes nothing. Raises ConfigError and ServerError.

    `outcomes` has all chosen servers, `items` those that can be started. `remarks` are about the options.
    With `create_networks`, it plans as if `lacking` existed, unless the zone `is_prepared`: then that is missing.
    """

    def __init__(self, cloud: Cloud, wanted: Wanted, *, is_prepared: bool = False) -> None:
        self._is_prepared, self._providers = is_prepared, [cloud.project, *wanted.admin_projects]
        self._cloud, self._wanted, self._offers = cloud, wanted, Offers(cloud)
        self.is_alive = cache(self._is_alive)
        self.outcomes: list[Outcome] = []
        self.items: list[Item] = []
        self.existing: list[Item] = []
        """The servers that are there already, and are to have floating IPs."""
        self.lacking: dict[str, tuple[Topology, Lacking]] = {}
        """By project: its topology with the planned resources, and those."""
        self.incomplete: list[Outcome] = []
        """Of the servers whose volumes or vTPM state no backup holds, also if they are restored already."""
        if wanted.is_drill and wanted.zone == cloud.zone:
            raise ConfigError(
                f"a drill in {cloud.zone} itself would try no copy: log in to the zone that has the copies"
            )
        if wanted.availability_zone:
            self._check_availability_zone(wanted.availability_zone)
        found = backups.by_server(backups.listed(cloud, wanted.zone), self._providers)
        self._successors = _successors(found)
        self.remarks = list(without_effect(wanted, found))
        by_project = {project: list(series) for project, series in groupby(found, lambda series: series.project)}
        for project, series in groupby(self._chosen(found), lambda one: one.project):
            self._plan_project(project, list(series), LaterBackups(by_project[project], wanted.at_s))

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

    def _plan_project(self, project: str, chosen: list[Series], later_backups: LaterBackups) -> None:
        cloud, items = self._cloud, []
        for series in chosen:
            self.outcomes.append(outcome := Outcome(series.server, series.name() or "", cloud.name_of(project)))
            if later := self._successor(series):
                outcome.end(LEFT_OUT, f"server {later.server} has replaced it; name its ID to restore it anyway")
            elif item := choose(series, self._wanted, self._can_read, outcome):
                outcome.age_s = max(0, int(cloud.now_s() - item.backup.created_s))
                if item.details and series.deleted_s() is None:  # a deleted server never had the later rules
                    own, item.details = item.details, later_backups.applied_to(item.details, item.details_s)
                    item.later_exposures = list(added_exposures(own, item.details))
                items.append(item)
                if item.description and item.description.has_data_elsewhere():
                    self.incomplete.append(outcome)
        try:
            if problem := cloud.why_unusable(project):
                was = next((one.description.project for one in items if one.description), None)
                raise ServerError(problem + (f"; its name was {was!r:.80}" if was else ""))
            to_build = items if self._wanted.is_drill else self._not_there(project, items)
            existing = [item for item in items if item.outcome.result == EXISTS]
            if items := to_build + existing * (self._wanted.floating_ips or self._wanted.create_networks):
                self._match(project, items)
        except ServerError as error:
            for item in items:
                item.outcome.end(FAILED, str(error))
        self.items += [item for item in items if item.outcome.result == READY]

    def _successor(self, series: Series) -> Series | None:
        later, wanted = self._successors.get((series.project, series.server)), self._wanted
        if (
            later is None
            or series.server in wanted.servers
            or not _recovery_point(later, later.backups, wanted, self._can_read)
        ):
            return None
        return (
            later
            if series.backups[0].created_s < later.backups[-1].created_s <= (wanted.at_s or float("inf"))
            else None
        )

    def _not_there(self, project: str, items: list[Item]) -> list[Item]:
        """A server is there if one of its project has its tag or ID, or its name and one of its backups as image."""
        known: dict[object, list[Existing]] = {}
        for server in self._cloud.servers(tenant_id=project) if items else ():
            image = (server["image"] or {}).get("id")
            brief = Existing(server["id"], server["status"], image, UNFINISHED in server["tags"])
            for key in (server["id"], *server["tags"], (server["name"], image)):
                known.setdefault(key, []).append(brief)
            if self._wanted.zone == self._cloud.zone:
                known.setdefault(RESTORED_FROM + server["id"], []).append(brief)
        to_build = []
        for item in items:
            keys = [RESTORED_FROM + item.series.server, *((item.outcome.name, one.id) for one in item.series.backups)]
            if settle(item, [server for key in keys for server in known.get(key, ())], self._wanted):
                continue
            originals = [
                server for old in item.ancestors for key in (old, RESTORED_FROM + old) for server in known.get(key, ())
            ]
            item.original = originals[0].id if originals and not item.earlier else None
            to_build.append(item)
        return to_build

    def _match(self, project: str, items: list[Item]) -> None:
        wanted, offer = self._wanted, self._offers.of(project)
        room = Counter[tuple[str, str]]() if wanted.is_drill else self._offers.room(project)
        # If two servers had the same address, the later one gets it.
        items = sorted(items, key=lambda item: -item.backup.created_us)
        missing = self._supply(project, items, offer.topology, room) if wanted.create_networks else {}
        networks = (network for item in items if item.description for network in item.description.networks)
        matcher = Matcher(
            offer, wanted.names, self._providers, (old for network in networks for old in network.addresses)
        )
        for item in items:
            description, server = item.description, item.earlier.id if item.earlier else item.outcome.new_server
            server = item.original or server  # whose ports and host will be free
            if description is None:
                item.match = matcher.undescribed(item.backup, wanted.flavor, wanted.network, server)
            elif item.details is None:
                item.match = matcher.described(item.backup, description, server)
            else:
                item.match = matcher.detailed(
                    item.backup, description.flavor, item.details, server, floating=wanted.floating_ips
                )
            item.match.missing += missing.get(item.series.server, ())
            item.match.exposures += item.later_exposures
            item.outcome.floating_ips = [
                {"old": old.floating_ip_address, "new": None} for old, _ in item.match.wiring.floating
            ]
            if item.original:
                self._judge_beside_original(item)
            elif item.outcome.result != EXISTS:
                self._judge(item, room)
            elif wanted.floating_ips and item.details and item.details.topology().all(FloatingIp):
                self._judge_existing(item)

    def _supply(
        self, project: str, items: list[Item], target: Topology, room: Counter[tuple[str, str]]
    ) -> dict[str, list[str]]:
        """Return what remains missing for each server. The newest backup also gives what no server uses."""
        lacking, missing = Lacking(), dict[str, list[str]]()
        detailed = [(item.series.server, item.details) for item in items if item.details]
        parts = [("", details, details.topology()) for _, details in detailed[: not self._wanted.servers]]
        short: list[str] = []
        for server, details, part in parts + [(server, details, details.used()) for server, details in detailed]:
            seen = Topology(target) if self._is_prepared else target
            found = supply(part, Twins(details.topology(), seen, self._wanted.names.by_kind(), self._providers))
            if self._is_prepared:  # the matcher names missing networks and groups
                found.missing += [new.title for new in found.resources if not isinstance(new, Network | Group)]
            else:
                short += _take_quota(room, _quota_for(found.resources))
            missing[server] = found.missing + short * bool(details.ports or details.server_group)
            lacking.resources += [new for new in found.resources if new not in lacking.resources]
            lacking.missing += found.missing + short
        self.lacking[project] = target, lacking
        return missing

    def _objections(self, item: Item, missing: Iterable[str]) -> list[str]:
        """Return the reasons against the server. Exposures that the operator accepts become notes."""
        reasons = [f"missing: {text}"] if (text := "; ".join(dict.fromkeys(missing))) else []
        item.outcome.exposures = list(dict.fromkeys(item.match.exposures))
        if exposures := "; ".join(item.outcome.exposures):
            is_accepted = self._wanted.accept_exposure or self._wanted.is_drill
            (item.outcome.notes if is_accepted else reasons).append(f"more exposed than before: {exposures}")
        return reasons

    def _judge(self, item: Item, room: Counter[tuple[str, str]]) -> None:
        outcome, match, is_drill = item.outcome, item.match, self._wanted.is_drill
        outcome.notes += dict.fromkeys(
            [*(losses(item.description, item.details) if item.description else ()), *match.notes]
        )
        outcome.flavor, outcome.networks = (match.flavor or {}).get("name"), match.labels
        needs = _quota_for(pair[1] for pair in (*match.wiring.ports, *match.wiring.floating))
        if match.flavor and (item.earlier is None or item.earlier.status == "ERROR"):
            needs.update(
                {(NOVA, "instances"): 1, (NOVA, "cores"): match.flavor["vcpus"], (NOVA, "ram"): match.flavor["ram"]}
            )
        if is_drill and match.flavor:
            outcome.notes += [f"a restore would miss: {missing}" for missing in dict.fromkeys(match.missing)]
            match.missing = []
        reasons = self._objections(item, match.missing + _take_quota(room, needs))
        is_refused = match.missing or (match.exposures and not (self._wanted.accept_exposure or is_drill))
        outcome.end(FAILED if is_refused else READY, "; ".join(reasons))

    def _judge_beside_original(self, item: Item) -> None:
        """The operator must know all other obstacles before deleting the original."""
        advice = "delete that server and repeat the command, or keep it instead"
        if reasons := self._objections(item, item.match.missing):
            advice = f"before you delete it, see to this: {'; '.join(reasons)}"
        item.outcome.floating_ips = []
        problem = f"its original {item.original} still exists here, without the data from {self._wanted.zone}"
        item.outcome.end(FAILED, f"{problem}: {advice}")

    def _judge_existing(self, item: Item) -> None:
        wiring = item.match.wiring
        detached = ["one of its restored ports"] * any(not new.device for _, new in wiring.ports)
        if reasons := self._objections(item, wiring.missing + detached):
            item.outcome.end(FAILED, f"it is there already, but gets no floating IP: {'; '.join(reasons)}")
        else:
            self.existing.append(item)
