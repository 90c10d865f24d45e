"""Finds the flavor, networks and security groups of a description among those that its project may use in this zone.

A name matches exactly one thing, or is reported as missing. The operator's map replaces names.
"""

import math
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from ipaddress import ip_address, ip_network
from pathlib import Path

from raftreg.service import mistakes, settings, typed_files
from raftreg.service.typed_values import listed
from zonegw.errors import ConfigError
from zonegw.servers.backups import Backup
from zonegw.servers.cloud import Document
from zonegw.servers.description import Description, Flavor, Network

_GIB = 1 << 30


@dataclass(frozen=True)
class Map:
    """Names in the lost zone, each with a name or ID in this one. "" leaves a network or a group out."""

    flavors: dict[str, str] = field(default_factory=dict)
    networks: dict[str, str] = field(default_factory=dict)
    security_groups: dict[str, str] = field(default_factory=dict)


def read_map(file: Path) -> Map:
    """Raises ConfigError, and warns through `raftreg.service.mistakes`."""
    with settings.in_toml(file):
        tables = settings.read_toml(file)
        if not any(tables.values()):
            raise ConfigError(mistakes.at(file, None, "the map has no names: fill it in, or leave --map out"))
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
            typed_files.check_value(f"{table}.{name}", name)
            typed_files.check_value(f"{table}.{name}", value)
            yield name, value
        else:
            raise ConfigError(f"{table}.{name} must be a name or ID in double quotes, not {value!r:.60}")


@dataclass
class Offer:
    """What one project may use, as Nova and Neutron list it. `others` are further networks, which only the map can
    choose. `ranges` has the subnets of its own networks, `taken` their addresses in use with the server of each."""

    flavors: list[Document]
    own: list[Document] = field(default_factory=list)
    shared: list[Document] = field(default_factory=list)
    others: list[Document] = field(default_factory=list)
    groups: list[Document] = field(default_factory=list)
    ranges: dict[str, list[str]] = field(default_factory=dict)
    taken: dict[tuple[str, str], str] = field(default_factory=dict)


@dataclass
class Match:
    """What to ask Nova for. `networks` are as in its request; `labels` name them for people."""

    flavor: Document | None = None
    networks: list[Document] = field(default_factory=list)
    labels: list[str] = field(default_factory=list)
    groups: list[str] = field(default_factory=list)
    missing: list[str] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)


class Matcher:
    """Matches the servers of one project, and gives no address to two of them."""

    def __init__(self, offer: Offer, names: Map) -> None:
        self._offer, self._map = offer, names

    def described(self, backup: Backup, description: Description, server: str) -> Match:
        """`server` is the ID of the new server if it exists, and else any that no other has."""
        match = Match()
        self._flavor(match, backup, description.flavor)
        for network in description.networks:
            self._network(match, network, server)
        if match.networks:
            self._groups(match, description.groups)
        return match

    def undescribed(self, backup: Backup, flavor: str | None, network: str | None) -> Match:
        """For a backup without a description: the flavor and the network that the operator has named, if any."""
        match, offer = Match(), self._offer
        if flavor is not None:
            match.flavor = _one(match, "flavor", flavor, offer.flavors, by_id=True)
            self._check_fit(match, backup)
        elif fitting := [one for one in offer.flavors if _fits(one, backup)]:
            # Extra specs may ask for a GPU, or for special hosts.
            match.flavor = min(fitting, key=lambda one: (bool(one.get("extra_specs")), *_sizes(one)[::-1], one["id"]))
        else:
            match.missing.append(f"a flavor with {_needs(backup)}")
        if network is not None and (found := _one(match, "network", network, offer.own + offer.shared, by_id=True)):
            match.networks, match.labels = [{"uuid": found["id"]}], [found["name"]]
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

    def _network(self, match: Match, old: Network, server: str) -> None:
        offer, is_mapped = self._offer, old.name in self._map.networks
        if is_mapped and not self._map.networks[old.name]:
            return
        # A server of a private network must not come up in a shared one that has the same name.
        among = offer.own + offer.shared if is_mapped else offer.own if old.is_own else offer.shared
        name = self._map.networks.get(old.name, old.name)
        among = [one for one in offer.others if is_mapped and one["id"] == name] or among
        kind = "network" if is_mapped or old.is_own else "shared network"
        if (network := _one(match, kind, name, among, by_id=is_mapped)) is None:
            return
        kept = next((one for one in old.addresses if self._takes(network["id"], one, server)), None)
        match.networks.append({"uuid": network["id"]} | ({"fixed_ip": kept} if kept else {}))
        match.labels.append(f"{network['name']}={kept}" if kept else network["name"])
        if others := [one for one in old.addresses if one != kept]:
            match.notes.append(f"it can't ask for {listed(others)} in {network['name']!r}")

    def _takes(self, network: str, address: str, server: str) -> bool:
        """Reserve the address, if the project may choose it and it is free."""
        with suppress(ValueError):
            if any(ip_address(address) in ip_network(one) for one in self._offer.ranges.get(network, ())):
                return self._offer.taken.setdefault((network, address), server) == server
        return False

    def _groups(self, match: Match, old: Sequence[str]) -> None:
        mapped = self._map.security_groups
        wanted = {mapped.get(name, name): name in mapped for name in old if mapped.get(name) != ""}
        for name, is_mapped in wanted.items():
            if name == "default":  # Neutron creates it when it is first needed
                match.groups.append(name)
            elif group := _one(match, "security group", name, self._offer.groups, by_id=is_mapped):
                match.groups.append(group["id"])
        if not wanted:
            match.notes.append("it has no security group, so Nova gives it `default` where ports have security")
        elif len(match.networks) > 1 and len(wanted) > 1:
            match.notes.append("each of its interfaces gets all of its security groups")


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
    return max(1, backup.min_disk, math.ceil(max(backup.size, backup.virtual_size) / _GIB))


def _fits(flavor: Document, backup: Backup) -> bool:
    return bool(flavor["disk"] >= _disk_gib(backup) and flavor["ram"] >= backup.min_ram)


def _needs(backup: Backup) -> str:
    return f"{_disk_gib(backup)} GiB of disk" + (f" and {backup.min_ram} MiB of memory" if backup.min_ram else "")
