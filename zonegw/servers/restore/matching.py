"""Chooses a server's flavor, ports and groups in this zone, and notes how they differ from its old ones.

A name matches exactly one resource, or is reported as missing. The operator's map replaces names.
"""

import math
import re
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import dataclass, field

from raftreg.service.human_values import listed
from zonegw.servers.adapters.neutron_records import Backend
from zonegw.servers.adapters.nova_records import NovaFlavor
from zonegw.servers.model.backups import Backup
from zonegw.servers.model.description import Description, Flavor
from zonegw.servers.model.description import Network as OldNetwork
from zonegw.servers.model.details import Details, KeyPair, assumed
from zonegw.servers.model.topology import FloatingIp, Network, Port, ServerGroup, Topology
from zonegw.servers.model.volumes import GIB
from zonegw.servers.restore.networks.comparison import Comparison
from zonegw.servers.restore.networks.counterparts import Counterparts
from zonegw.servers.restore.networks.ports import PortPlanner, Wiring, plan_floating_ips
from zonegw.servers.restore.options import NameMap

# The host names that Nova accepts, by microversion.
_HOSTNAMES = {"2.90": r"[a-zA-Z0-9][a-zA-Z0-9-]{0,61}[a-zA-Z0-9]", "2.94": r"[a-zA-Z0-9._-]{1,255}"}
_NO_DETAILS = (
    "its backup lacks MAC addresses, port settings, firewall rules, routers, key pair, server group, lock and host name"
)


@dataclass
class Offer:
    """The resources that one project may use in this zone.

    `hosts` counts the working compute hosts, and `key_pairs` are the operator's own.
    """

    flavors: list[NovaFlavor]
    topology: Topology
    hosts: int
    key_pairs: dict[str, KeyPair]
    nova_supports: Callable[[str], bool]
    shows_allocation: bool = False
    backend: Backend = field(default_factory=Backend)


@dataclass
class Match:
    """The resources that one server gets in this zone, and what it lacks. `labels` name its ports in the report."""

    target: Topology = field(default_factory=Topology)
    flavor: NovaFlavor | None = None
    wiring: Wiring = field(default_factory=Wiring)
    labels: list[str] = field(default_factory=list)
    server_group: str | None = None
    hostname: str | None = None
    key_pair: KeyPair | None = None
    missing: list[str] = field(default_factory=list)
    exposures: list[str] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)


class Matcher:
    """Chooses flavors, ports and groups for the servers of one project. `addresses` are all their old addresses.

    A method's `server_id` names an existing server whose ports and place in its group may be reused.
    """

    def __init__(self, offer: Offer, names: NameMap, admin_projects: Collection[str], addresses: Iterable[str]) -> None:
        self._offer = offer
        self._map = names
        self._admin_projects = admin_projects
        self._ports = PortPlanner(offer.topology, addresses, offer.backend, shows_allocation=offer.shows_allocation)
        self._new_members: Counter[str] = Counter()

    def match_details(
        self, backup: Backup, flavor: Flavor, details: Details, server_id: str | None, *, floating: bool
    ) -> Match:
        """Match a server whose backup has details, and compare its new ports with the old. `floating` also plans its
        floating IPs.
        """
        match = Match(self._offer.topology, notes=list(details.remarks))
        self._choose_flavor(match, backup, flavor)
        if match.flavor:
            match.notes += _extra_spec_notes(details.extra_specs, match.flavor.extra_specs)
        counterparts = self._plan_ports(match, details, self._map, server_id)
        for old, new in match.wiring.ports:
            comparison = Comparison(old, new, counterparts)
            match.missing += comparison.missing()
            match.exposures += comparison.exposures()
            if not match.wiring.missing:
                match.notes += comparison.notes()
        if floating:
            plan_floating_ips(match.wiring, counterparts)
        if lost := _lost_floating_ips(match, counterparts.source):
            condition = "" if floating else " without --floating-ips"
            match.notes.append(f"it gets no floating IP{condition}; it had {listed(lost)}")
        if details.server_group:
            group = match.wiring.require_counterpart(counterparts, ServerGroup, details.server_group)
            if group:
                self._join_group(match, counterparts.source.table(ServerGroup)[details.server_group], group, server_id)
        self._choose_hostname(match, details.hostname or "")
        self._choose_key_pair(match, details.key_pair)
        match.missing += match.wiring.missing
        return match

    def match_description(self, backup: Backup, description: Description, server_id: str | None) -> Match:
        """Match a server whose backup has a description, but no details."""
        match = Match(self._offer.topology, notes=[_NO_DETAILS])
        self._choose_flavor(match, backup, description.flavor)
        self._plan_ports(match, assumed(description, backup.server), self._map, server_id)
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

    def match_undescribed(
        self, backup: Backup, flavor: str | None, network: str | None, server_id: str | None
    ) -> Match:
        """Match a server that no backup describes, with the flavor and network that the operator has named, if any."""
        match = Match(self._offer.topology)
        if flavor is not None:
            self._look_up_flavor(match, flavor, by_id=True)
            self._reject_small_flavor(match, backup)
        elif fitting := [offered for offered in self._offer.flavors if _fits(offered, backup)]:
            match.flavor = min(fitting, key=_flavor_cost)
        else:
            match.missing.append(f"a flavor with {_describe_needs(backup)}")
        if network:
            made_up = Description(Flavor("", 0, 0, 0), networks=[OldNetwork(network, True, [])])
            self._plan_ports(match, assumed(made_up, backup.server), NameMap(networks={network: network}), server_id)
            match.missing += match.wiring.missing
        how = "that of --flavor" if flavor else "the smallest that fits"
        where = "--network" if network else "no network"
        match.notes.append(f"no backup describes it: its name is made up, its flavor is {how}, and it has {where}")
        return match

    def _choose_flavor(self, match: Match, backup: Backup, old: Flavor) -> None:
        name = self._map.flavors.get(old.name, old.name)
        self._look_up_flavor(match, name, by_id=old.name in self._map.flavors)
        if match.flavor is None:
            alike = [flavor.name for flavor in self._offer.flavors if _sizes(flavor) == _sizes(old)]
            hint = f", like {listed(alike[:3])}" if alike else ""
            match.missing[-1] += f" ({old.sizes()}{hint})"
        elif _sizes(match.flavor) != _sizes(old):
            match.notes.append(f"its flavor had {old.sizes()}, and has {Flavor('', *_sizes(match.flavor)).sizes()}")
        self._reject_small_flavor(match, backup)

    def _look_up_flavor(self, match: Match, name: str, *, by_id: bool) -> None:
        """Give the match the only flavor of this name, or report it as missing. With `by_id`, `name` may be an ID."""
        flavors = [flavor for flavor in self._offer.flavors if flavor.name == name]
        if by_id and not flavors:
            flavors = [flavor for flavor in self._offer.flavors if flavor.id == name]
        if len(flavors) == 1:
            match.flavor = flavors[0]
        elif flavors:
            match.missing.append(f"the choice among {len(flavors)} flavors {name!r}")
        else:
            match.missing.append(f"flavor {name!r}")

    @staticmethod
    def _reject_small_flavor(match: Match, backup: Backup) -> None:
        if match.flavor is not None and not _fits(match.flavor, backup):
            match.missing.append(f"a flavor with {_describe_needs(backup)}, which {match.flavor.name!r} lacks")
            match.flavor = None

    def _plan_ports(self, match: Match, details: Details, names: NameMap, server_id: str | None) -> Counterparts:
        """Plan the server's ports, and return the lookup from its old resources to this zone's."""
        counterparts = Counterparts(details.topology(), match.target, names.by_kind(), self._admin_projects)
        match.wiring = self._ports.plan_ports(
            [counterparts.source.table(Port)[key] for key in details.ports], counterparts, server_id
        )
        match.notes += match.wiring.notes
        for old, new in match.wiring.ports:
            network = match.target.table(Network)[new.network_id]
            name = network.name or network.identity
            known = " ".join(address for address in new.addresses if "/" not in address)
            match.labels.append(f"{name}={known}" if known else name)
            if lost := [address for address in old.addresses if address not in new.addresses]:
                match.notes.append(f"it does not keep the address {listed(lost)} in {name!r}")
        needed = [reference for key in details.ports for reference in counterparts.source.table(Port)[key].references()]
        if details.server_group:
            needed.append((ServerGroup, details.server_group))
        for kind, key in needed:
            resource = counterparts.source.table(kind)[key]
            if counterparts.map_entry(resource) == "":
                match.notes.append(f"the map leaves out its {resource.title}")
        return counterparts

    def _join_group(self, match: Match, old: ServerGroup, group: ServerGroup, server_id: str | None) -> None:
        match.server_group = group.id
        if server_id not in group.members:
            self._new_members[group.id] += 1
        if (old.policy, old.rules) != (group.policy, group.rules):
            match.notes.append(f"its {group.title} has another policy or other rules than before")
        capacity = self._offer.hosts * group.rules.get("max_server_per_host", 1)
        if group.policy == "anti-affinity" and len(group.members) + self._new_members[group.id] > capacity:
            match.missing.append(f"a further compute host for {group.title}")

    def _choose_hostname(self, match: Match, hostname: str) -> None:
        patterns = [pattern for version, pattern in _HOSTNAMES.items() if self._offer.nova_supports(version)]
        if any(re.fullmatch(pattern, hostname) for pattern in patterns):
            match.hostname = hostname
        elif hostname:
            match.notes.append(f"this Nova derives its host name from its name; it was {hostname!r}")

    def _choose_key_pair(self, match: Match, pair: KeyPair | None) -> None:
        match.key_pair = pair
        if pair and self._offer.key_pairs.get(pair.name, pair) != pair:
            match.notes.append(f"its key pair gets another name: this login has its own pair {pair.name!r}")


def _extra_spec_notes(old: dict[str, str], new: dict[str, str]) -> Iterator[str]:
    for verb, specs in (("lacks", old.items() - new.items()), ("adds", new.items() - old.items())):
        if pairs := sorted(f"{key}={value}" for key, value in specs):
            yield f"its flavor {verb} the extra specs {listed(pairs)}"


def _lost_floating_ips(match: Match, source: Topology) -> list[str]:
    """Return the server's old floating addresses that it neither keeps nor gets a replacement for."""
    replaced = {old.floating_ip_address for old, _ in match.wiring.floating}
    kept = {ip.floating_ip_address for _, port in match.wiring.ports for ip in match.target.floating_ips(port)}
    return sorted({old.floating_ip_address for old in source.all(FloatingIp)} - replaced - kept)


def _sizes(flavor: Flavor | NovaFlavor) -> tuple[int, int, int]:
    return flavor.vcpus, flavor.ram, flavor.disk


def _flavor_cost(flavor: NovaFlavor) -> tuple[bool, int, int, int, str]:
    """Return a sort key that puts small, plain flavors first. Extra specs may ask for a GPU, or for special hosts."""
    return bool(flavor.extra_specs), flavor.disk, flavor.ram, flavor.vcpus, flavor.id


def _disk_gib(backup: Backup) -> int:
    """Return the disk size that a flavor needs for the backup. Only administrators may boot an image with size 0."""
    if backup.is_of_volume:
        return 0
    return max(1, backup.min_disk, math.ceil(max(backup.size, backup.virtual_size) / GIB))


def _fits(flavor: NovaFlavor, backup: Backup) -> bool:
    return flavor.disk >= _disk_gib(backup) and flavor.ram >= backup.min_ram


def _describe_needs(backup: Backup) -> str:
    return f"{_disk_gib(backup)} GiB of disk" + (f" and {backup.min_ram} MiB of memory" if backup.min_ram else "")
