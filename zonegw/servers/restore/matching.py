"""Decides what a server gets among all that its project may use in this zone, and how that differs from what it had.

A name matches exactly one thing, or is reported as missing. The operator's map replaces names.
"""

import math
import re
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from raftreg.service import handwritten_files, mistakes, settings
from raftreg.service.human_values import listed
from zonegw.errors import ConfigError
from zonegw.servers.cloud import Document
from zonegw.servers.model.backups import Backup
from zonegw.servers.model.description import Description, Flavor
from zonegw.servers.model.description import Network as OldNetwork
from zonegw.servers.model.details import Details, KeyPair, assumed
from zonegw.servers.model.topology import FloatingIp, Group, Network, Port, Resource, ServerGroup, Topology
from zonegw.servers.restore.networks.comparison import Comparison
from zonegw.servers.restore.networks.counterparts import Twins
from zonegw.servers.restore.networks.ports import PortPlanner, Wiring, plan_floating_ips

_GIB = 1 << 30
_HOSTNAMES = {"2.90": r"[a-zA-Z0-9][a-zA-Z0-9-]{0,61}[a-zA-Z0-9]", "2.94": r"[a-zA-Z0-9._-]{1,255}"}
_NO_DETAILS = (
    "its backup lacks MAC addresses, port settings, firewall rules, routers, key pair, server group, lock and host name"
)


@dataclass(frozen=True)
class Map:
    """Names or IDs in the lost zone, each with a name or ID in this one. "" leaves a network or a group out,
    and gives a volume the default type."""

    flavors: dict[str, str] = field(default_factory=dict)
    networks: dict[str, str] = field(default_factory=dict)
    security_groups: dict[str, str] = field(default_factory=dict)
    server_groups: dict[str, str] = field(default_factory=dict)
    volume_types: dict[str, str] = field(default_factory=dict)

    def by_kind(self) -> dict[type[Resource], dict[str, str]]:
        return {Network: self.networks, Group: self.security_groups, ServerGroup: self.server_groups}


def read_map(file: Path) -> Map:
    """Raises ConfigError, and warns through `raftreg.service.mistakes`."""
    with settings.in_toml(file):
        tables = settings.read_toml(file)
        if not any(tables.values()):
            raise ConfigError(
                mistakes.with_location(file, None, "the map has no names: fill it in, or leave --map out")
            )
        for table, names in tables.items():
            if isinstance(names, dict):
                pairs = list(_pairs(table, names))
                tables[table] = dict(pairs)
                if twice := [name for name, value in pairs if tables[table][name] != value]:
                    raise ConfigError(f"{table}.{twice[0]} stands twice: remove one of the lines")
        return settings.read(Map, tables, file.parent)


def _pairs(table: str, names: Document, before: str = "") -> Iterable[tuple[str, str]]:
    """TOML reads `m1.small = "x"` as a table in a table."""
    for part, value in names.items():
        name = before + part
        if isinstance(value, dict) and value:
            yield from _pairs(table, value, f"{name}.")
        elif isinstance(value, str):
            handwritten_files.check_value(f"{table}.{name}", name)
            handwritten_files.check_value(f"{table}.{name}", value)
            yield name, value
        else:
            raise ConfigError(f"{table}.{name} must be a name or ID in double quotes, not {value!r:.60}")


@dataclass
class Offer:
    """What one project may use. `hosts` counts the compute hosts that work. `key_pairs` are the operator's own."""

    flavors: list[Document]
    topology: Topology
    hosts: int
    key_pairs: dict[str, KeyPair]
    has_nova: Callable[[str], bool]
    shows_allocation: bool = False


@dataclass
class Match:
    """What to ask Neutron and Nova for. `labels` name the ports for people."""

    target: Topology = field(default_factory=Topology)
    flavor: Document | None = None
    wiring: Wiring = field(default_factory=Wiring)
    labels: list[str] = field(default_factory=list)
    server_group: str | None = None
    hostname: str | None = None
    key_pair: KeyPair | None = None
    missing: list[str] = field(default_factory=list)
    exposures: list[str] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)


class Matcher:
    """Matches the servers of one project, which had the `addresses`. `providers` are the administrators' projects.

    The methods' `server` is the ID of the new server, if it exists.
    """

    def __init__(self, offer: Offer, names: Map, providers: Collection[str], addresses: Iterable[str]) -> None:
        self._offer, self._map, self._providers = offer, names, providers
        self._ports, self._joining = (
            PortPlanner(offer.topology, addresses, shows_allocation=offer.shows_allocation),
            Counter[str](),
        )

    def detailed(
        self, backup: Backup, flavor: Flavor, details: Details, server: str | None, *, floating: bool
    ) -> Match:
        match = Match(self._offer.topology, notes=list(details.remarks))
        self._flavor(match, backup, flavor)
        specs = (match.flavor or {}).get("extra_specs", details.extra_specs)
        for verb, first, second in (("lacks", details.extra_specs, specs), ("adds", specs, details.extra_specs)):
            if differing := sorted(f"{key}={value}" for key, value in first.items() - second.items()):
                match.notes.append(f"its flavor {verb} the extra specs {listed(differing)}")
        twins = self._wire(match, details, self._map, server)
        for old, new in match.wiring.ports:
            comparison = Comparison(old, new, twins)
            match.missing += comparison.missing()
            match.exposures += comparison.exposures()
            match.notes += () if match.wiring.missing else comparison.losses()
        if floating:
            plan_floating_ips(match.wiring, twins)
        given = {old.floating_ip_address for old, _ in match.wiring.floating}
        given |= {kept.floating_ip_address for _, new in match.wiring.ports for kept in match.target.floating_ips(new)}
        if lost := sorted({old.floating_ip_address for old in twins.source.all(FloatingIp)} - given):
            match.notes.append(
                f"it gets no floating IP{' without --floating-ips' * (not floating)}; it had {listed(lost)}"
            )
        if details.server_group and (group := match.wiring.twin(twins, ServerGroup, details.server_group)):
            self._join(match, twins.source.table(ServerGroup)[details.server_group], group, server)
        self._names(match, details)
        match.missing += match.wiring.missing
        return match

    def described(self, backup: Backup, description: Description, server: str | None) -> Match:
        """For a backup without details."""
        match = Match(self._offer.topology, notes=[_NO_DETAILS])
        self._flavor(match, backup, description.flavor)
        self._wire(match, assumed(description, backup.server), self._map, server)
        match.missing += match.wiring.missing
        secured = [new.port_security_enabled for _, new in match.wiring.ports]
        if description.details:
            match.exposures.append(
                "its firewall can't be compared: its details are too large, edited or of a later release"
            )
        if description.groups and secured and not any(secured):
            match.exposures.append("it had security groups, and none of its networks has port security")
        elif description.groups and len(secured) > 1:
            match.notes.append("each of its interfaces with port security gets all of its security groups")
        elif not description.groups and any(secured):
            match.notes.append("it has no security group, so it gets `default` where ports have security")
        if description.floating:
            match.notes.append(f"it gets no floating IP; it had {listed(description.floating)}")
        return match

    def undescribed(self, backup: Backup, flavor: str | None, network: str | None, server: str | None) -> Match:
        """For a backup without a description: the flavor and the network that the operator has named, if any."""
        match, offer = Match(self._offer.topology), self._offer
        if flavor is not None:
            match.flavor = _one(match, "flavor", flavor, offer.flavors, by_id=True)
            self._check_fit(match, backup)
        elif fitting := [one for one in offer.flavors if _fits(one, backup)]:
            # Extra specs may ask for a GPU, or for special hosts.
            match.flavor = min(fitting, key=lambda one: (bool(one.get("extra_specs")), *_sizes(one)[::-1], one["id"]))
        else:
            match.missing.append(f"a flavor with {_needs(backup)}")
        if network:
            wish = Description(Flavor("", 0, 0, 0), networks=[OldNetwork(network, True, [])])
            self._wire(match, assumed(wish, backup.server), Map(networks={network: network}), server)
            match.missing += match.wiring.missing
        how = "that of --flavor" if flavor else "the smallest that fits"
        where = "--network" if network else "no network"
        match.notes.append(f"no backup describes it: its name is made up, its flavor is {how}, and it has {where}")
        return match

    def _flavor(self, match: Match, backup: Backup, old: Flavor) -> None:
        name = self._map.flavors.get(old.name, old.name)
        match.flavor = _one(match, "flavor", name, self._offer.flavors, by_id=old.name in self._map.flavors)
        if match.flavor is None:
            alike = [one["name"] for one in self._offer.flavors if _sizes(one) == (old.vcpus, old.ram, old.disk)]
            match.missing[-1] += f" ({old.sizes()}{f', like {listed(alike[:3])}' if alike else ''})"
        elif _sizes(match.flavor) != (old.vcpus, old.ram, old.disk):
            match.notes.append(f"its flavor had {old.sizes()}, and has {Flavor('', *_sizes(match.flavor)).sizes()}")
        self._check_fit(match, backup)

    @staticmethod
    def _check_fit(match: Match, backup: Backup) -> None:
        if match.flavor is not None and not _fits(match.flavor, backup):
            match.missing.append(f"a flavor with {_needs(backup)}, which {match.flavor['name']!r} lacks")
            match.flavor = None

    def _wire(self, match: Match, details: Details, names: Map, server: str | None) -> Twins:
        twins = Twins(details.topology(), match.target, names.by_kind(), self._providers)
        match.wiring = self._ports.wire([twins.source.table(Port)[key] for key in details.ports], twins, server)
        for old, new in match.wiring.ports:
            network = match.target.table(Network)[new.network_id]
            name = network.name or network.identity
            known = " ".join(address for address in new.addresses if "/" not in address)
            match.labels.append(f"{name}={known}" if known else name)
            if lost := [address for address in old.addresses if address not in new.addresses]:
                match.notes.append(f"it does not keep the address {listed(lost)} in {name!r}")
        needed = [reference for key in details.ports for reference in twins.source.table(Port)[key].references()]
        needed += [(ServerGroup, details.server_group)] if details.server_group else []
        for kind, key in needed:
            if twins.mapped(resource := twins.source.table(kind)[key]) == "":
                match.notes.append(f"the map leaves out its {resource.title}")
        return twins

    def _join(self, match: Match, old: ServerGroup, group: ServerGroup, server: str | None) -> None:
        match.server_group = group.id
        self._joining[group.id] += server not in group.members
        if (old.policy, old.rules) != (group.policy, group.rules):
            match.notes.append(f"its {group.title} has another policy or other rules than before")
        places = self._offer.hosts * group.rules.get("max_server_per_host", 1)
        if group.policy == "anti-affinity" and len(group.members) + self._joining[group.id] > places:
            match.missing.append(f"a further compute host for {group.title}")

    def _names(self, match: Match, details: Details) -> None:
        offer, hostname = self._offer, details.hostname or ""
        if any(offer.has_nova(version) and re.fullmatch(form, hostname) for version, form in _HOSTNAMES.items()):
            match.hostname = hostname
        elif hostname:
            match.notes.append(f"this Nova derives its host name from its name; it was {hostname!r}")
        match.key_pair = pair = details.key_pair
        if pair and offer.key_pairs.get(pair.name, pair) != pair:
            match.notes.append(f"its key pair gets another name: this login has its own pair {pair.name!r}")


def _one(match: Match, kind: str, name: str, among: Sequence[Document], *, by_id: bool) -> Document | None:
    found = [one for one in among if one["name"] == name] or [one for one in among if by_id and one["id"] == name]
    if len(found) == 1:
        return found[0]
    match.missing.append(f"the choice among {len(found)} {kind}s {name!r}" if found else f"{kind} {name!r}")
    return None


def _sizes(flavor: Document) -> tuple[int, int, int]:
    return flavor["vcpus"], flavor["ram"], flavor["disk"]


def _disk_gib(backup: Backup) -> int:
    """Nova lets only administrators boot an image with a flavor whose disk is 0."""
    if backup.is_of_volume:
        return 0
    return max(1, backup.min_disk, math.ceil(max(backup.size, backup.virtual_size) / _GIB))


def _fits(flavor: Document, backup: Backup) -> bool:
    return bool(flavor["disk"] >= _disk_gib(backup) and flavor["ram"] >= backup.min_ram)


def _needs(backup: Backup) -> str:
    return f"{_disk_gib(backup)} GiB of disk" + (f" and {backup.min_ram} MiB of memory" if backup.min_ram else "")
