"""The plan of a restore: for each server of the lost zone, the backup to start from, and all that is missing."""

import difflib
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import asdict
from functools import cache, partial
from itertools import groupby
from urllib.parse import quote

from raftreg.model.server_disks import was_quiesced
from raftreg.service.human_values import listed
from zonegw.errors import ConfigError
from zonegw.servers.adapters.inventory import FUTURE_DEFAULT
from zonegw.servers.cloud import GATEWAY, NEUTRON, NOVA, Cloud
from zonegw.servers.errors import ServerError
from zonegw.servers.jobs import FAILED, Outcome
from zonegw.servers.model import backups
from zonegw.servers.model.backups import Backup, Series
from zonegw.servers.model.description import RESTORED_FROM, UNFINISHED
from zonegw.servers.model.topology import FloatingIp, Group, Network, Resource, ServerGroup, Topology
from zonegw.servers.restore.matching import Map, Matcher
from zonegw.servers.restore.networks.counterparts import Twins
from zonegw.servers.restore.networks.creation import NOUNS
from zonegw.servers.restore.networks.missing_resources import NEW, Lacking, supply
from zonegw.servers.restore.newer_backups import LaterBackups, added_exposures
from zonegw.servers.restore.offers import Offers
from zonegw.servers.restore.point_selection import (
    EXISTS,
    LEFT_OUT,
    READY,
    Existing,
    Item,
    Wanted,
    add_volumes,
    choose,
    losses,
    newest_of_volumes,
    recovery_point,
    settle,
    why_left_out,
)
from zonegw.servers.restore.volume_plan import VolumeOffer
from zonegw.servers.volumes.cinder import image_of

__all__ = [
    "EXISTS",
    "LEFT_OUT",
    "READY",
    "Existing",
    "Item",
    "Plan",
    "Wanted",
    "choose",
    "losses",
    "settle",
    "without_effect",
]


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
        for backup in series.backups if wanted.names.volume_types else ():
            names["volume_types"].update(volume.type for volume in backup.volumes())
    for table, mapped in asdict(wanted.names).items():
        for name in sorted(mapped.keys() - names[table]):
            hint = "".join(f"; did you mean {one!r}?" for one in difflib.get_close_matches(name, names[table], 1))
            yield f"{name!r} in [{table}] of the map has no effect: no backup from {wanted.zone} has that name{hint}"
    if are_described and (wanted.flavor or wanted.network):
        yield "--flavor and --network have no effect, since all servers have descriptions: use --map"


def _successors(found: Sequence[Series]) -> dict[tuple[str, str], Series]:
    """By project and ID of a server: a later one that was restored from it, through another zone."""
    described = ((series, series.description()) for series in found)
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
        found = backups.by_server(cloud.gateway.list_backups(wanted.zone), self._providers)
        self._successors = _successors(found)
        self.remarks = list(without_effect(wanted, found))
        by_project = {project: list(series) for project, series in groupby(found, lambda series: series.project)}
        for project, series in groupby(self._chosen(found), lambda one: one.project):
            self._plan_project(project, list(series), by_project[project])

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
            found = [one for one in found if not why_left_out(one, self._wanted)] or found
        if len(found) > 1:
            which = listed([f"{one.server!r:.40} of {self._cloud.name_of(one.project)}" for one in found[:10]])
            raise ConfigError(f"{typed!r:.80} may be {which}: give an ID, or --project")
        if not found:
            raise ConfigError(f"no server {typed!r:.80} has a backup from {self._wanted.zone}: --dry-run lists all")
        return found[0]

    def _plan_project(self, project: str, chosen: list[Series], known: list[Series]) -> None:
        cloud, items, later_backups = self._cloud, [], LaterBackups(known, self._wanted.at_s)
        shared = cache(partial(newest_of_volumes, known, self._wanted, self._can_read))
        for series in chosen:
            self.outcomes.append(outcome := Outcome(series.server, series.name() or "", cloud.name_of(project)))
            if later := self._successor(series):
                outcome.end(LEFT_OUT, f"server {later.server} has replaced it; name its ID to restore it anyway")
            elif item := choose(series, self._wanted, self._can_read, outcome):
                outcome.age_s = max(0, int(cloud.now_s() - item.backup.taken_s))
                outcome.quiesced = was_quiesced(item.backup.properties, item.backup.created_s)
                try:
                    add_volumes(item, shared)
                except ServerError as error:
                    outcome.end(FAILED, str(error))
                    continue
                if item.details and series.deleted_s() is None:  # a deleted server never had the later rules
                    own, item.details = item.details, later_backups.applied_to(item.details, item.details_s)
                    item.later_exposures = list(added_exposures(own, item.details))
                items.append(item)
                if item.lacks_data(self._wanted):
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
            or not recovery_point(later, later.backups, wanted, self._can_read)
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
        on_volumes = [item for item in items if item.backup.is_of_volume]
        wanted = {key for item in on_volumes for key in (item.outcome.name, RESTORED_FROM + item.series.server)}
        for server in self._cloud.servers(tenant_id=project) if items else ():
            is_needed = server["image"] or wanted & {server["name"], *server["tags"]}
            image = image_of(self._cloud, server) if is_needed else None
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
        volumes = VolumeOffer(self._cloud, project)
        # If two servers had the same address, the later one gets it.
        items = sorted(items, key=lambda item: -item.backup.created_us)
        missing = self._supply(project, items, offer.topology, room) if wanted.create_networks else {}
        networks = (network for item in items if item.description for network in item.description.networks)
        matcher = Matcher(
            offer, wanted.names, self._providers, (old for network in networks for old in network.addresses)
        )
        for item in items:
            item.match_with(matcher, wanted)
            item.match.missing += missing.get(item.series.server, ())
            item.match.exposures += item.later_exposures
            item.outcome.floating_ips = [
                {"old": old.floating_ip_address, "new": None} for old, _ in item.match.wiring.floating
            ]
            if item.original:
                item.match.missing += volumes.match(item.volumes, wanted.names.volume_types)
                self._judge_beside_original(item)
            elif item.outcome.result != EXISTS:
                self._judge(item, room, volumes)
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

    def _judge(self, item: Item, room: Counter[tuple[str, str]], volumes: VolumeOffer) -> None:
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
        match.missing += (lacking := volumes.match(item.volumes, self._wanted.names.volume_types))
        short = _take_quota(room, needs)
        if item.volumes and not (lacking or is_drill):
            short += _take_quota(volumes.free_quota, volumes.needs(item.volumes))
        reasons = self._objections(item, match.missing + short)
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
