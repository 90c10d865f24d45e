"""The options of a restore, including the operator's map of names."""

import difflib
import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path

from raftreg.service import handwritten_files, mistakes, settings
from zonegw.errors import ConfigError
from zonegw.servers.model.backups import Backup, Series
from zonegw.servers.model.topology import Group, Network, Resource, ServerGroup


@dataclass(frozen=True)
class NameMap:
    """The file of --map: names or IDs in the lost zone, each with its replacement in this zone.

    An empty replacement leaves out a network or group, and gives a volume the default type.
    """

    flavors: dict[str, str] = field(default_factory=dict)
    networks: dict[str, str] = field(default_factory=dict)
    security_groups: dict[str, str] = field(default_factory=dict)
    server_groups: dict[str, str] = field(default_factory=dict)
    volume_types: dict[str, str] = field(default_factory=dict)

    def by_kind(self) -> dict[type[Resource], dict[str, str]]:
        return {Network: self.networks, Group: self.security_groups, ServerGroup: self.server_groups}


@dataclass(frozen=True)
class RestoreOptions:
    """The operator's choice of what to restore from `zone`, and how.

    `flavor` and `network` apply only to servers that no backup describes.
    """

    zone: str
    servers: Sequence[str] = ()
    projects: Sequence[str] = ()
    at_s: float | None = None
    names: NameMap = field(default_factory=NameMap)
    flavor: str | None = None
    network: str | None = None
    admin_projects: Sequence[str] = ()
    availability_zone: str | None = None
    is_drill: bool = False
    any_copy: bool = False
    create_networks: bool = False
    floating_ips: bool = False
    accept_exposure: bool = False
    excluded_projects: Sequence[str] = ()
    is_beside: bool = False
    """Whether the only server in `servers` is restored as a copy beside its original, with `flavor` and `network`."""
    new_name: str | None = None
    point: str | None = None
    """The ID of the only recovery point that may be used. `point_names.resolve_point` sets `at_s` to its time."""

    def has_project(self, project: str) -> bool:
        return not self.projects or project in self.projects

    @property
    def until_s(self) -> float:
        """The time of --at, or infinity without that option."""
        return math.inf if self.at_s is None else self.at_s

    @property
    def allows_exposure(self) -> bool:
        """Whether a server may be built although this zone allows it more traffic. A drill attaches no network."""
        return self.accept_exposure or self.is_drill


def read_map(file: Path) -> NameMap:
    """Read the file of --map. Raises ConfigError, and warns through `raftreg.service.mistakes`."""
    with settings.in_toml(file):
        tables = settings.read_toml(file)
        if not any(tables.values()):
            raise ConfigError(
                mistakes.with_location(file, None, "the map has no names: fill it in, or leave --map out")
            )
        for table, names in tables.items():
            if isinstance(names, dict):
                pairs = list(_flatten(table, names))
                tables[table] = dict(pairs)
                if duplicates := [name for name, value in pairs if tables[table][name] != value]:
                    raise ConfigError(f"{table}.{duplicates[0]} appears twice: remove one of the lines")
        return settings.read(NameMap, tables, file.parent)


def _flatten(table: str, names: Mapping[str, object], prefix: str = "") -> Iterator[tuple[str, str]]:
    """Yield each dotted name in a table of the map with its value. TOML reads `m1.small = "x"` as a nested table."""
    for part, value in names.items():
        name = prefix + part
        if isinstance(value, dict) and value:
            yield from _flatten(table, value, f"{name}.")
        elif isinstance(value, str):
            handwritten_files.check_value(f"{table}.{name}", name)
            handwritten_files.check_value(f"{table}.{name}", value)
            yield name, value
        else:
            raise ConfigError(f"{table}.{name} must be a name or ID in double quotes, not {value!r:.60}")


def unused_option_remarks(options: RestoreOptions, all_series: Sequence[Series]) -> Iterator[str]:
    """Yield remarks on the map's names, and on --flavor and --network, if they apply to none of the servers."""
    if options.names != NameMap():
        known = _mappable_names([backup for series in all_series for backup in series.backups])
        for table, mapped in asdict(options.names).items():
            for name in sorted(mapped.keys() - known[table]):
                remark = f"{name!r} in [{table}] of the map has no effect: no backup from {options.zone} has that name"
                similar = difflib.get_close_matches(name, known[table], 1)
                yield f"{remark}; did you mean {similar[0]!r}?" if similar else remark
    if (
        (options.flavor or options.network)
        and not options.is_beside
        and all(series.description() for series in all_series)
    ):
        yield "--flavor and --network have no effect, since all servers have descriptions: use --map"


def _mappable_names(backups: Sequence[Backup]) -> dict[str, set[str]]:
    """Return the names and IDs that the backups record, for each table of the map."""
    names: dict[str, set[str]] = {table: set() for table in asdict(NameMap())}
    for backup in backups:
        if description := backup.description():
            names["flavors"].add(description.flavor.name)
            names["networks"].update(network.name for network in description.networks)
            names["security_groups"].update(description.groups)
        if details := backup.details():
            for resource in details.resources:
                table = f"{resource.kind}s".replace(" ", "_")
                if table in names:
                    names[table] |= {resource.name, resource.id}
        names["volume_types"].update(volume.type for volume in backup.volumes())
    return names
