"""Finds the history of the one server or volume that an everyday command names. Functions raise ConfigError."""

import re
from collections.abc import Sequence
from itertools import groupby
from typing import TypeVar

from raftreg.service.human_values import listed
from zonegw.errors import ConfigError
from zonegw.servers.adapters.cloud import Cloud
from zonegw.servers.adapters.nova_records import Server
from zonegw.servers.model.backups import Backup, Series, by_server, is_nova_id
from zonegw.servers.model.lineage import Lineage, follows
from zonegw.servers.model.volume_history import VolumeHistory, volume_histories
from zonegw.servers.restore.options import RestoreOptions

T = TypeVar("T")
_NAMESAKES_SHOWN_MAX = 10


def only_match(cloud: Cloud, name: str, matches: Sequence[tuple[str, str, T]]) -> T:
    """Return the object of the only match. Each match has an ID, a project and the object."""
    if len(matches) > 1:
        shown = matches[:_NAMESAKES_SHOWN_MAX]
        titles = [f"{key!r:.40} of {cloud.keystone.project_name(project)}" for key, project, _ in shown]
        advice = "give an ID, or --project" if len({project for _, project, _ in matches}) > 1 else "give an ID"
        raise ConfigError(f"{name!r:.80} may be {listed(titles)}: {advice}")
    return matches[0][2]


def find_existing(cloud: Cloud, options: RestoreOptions) -> Server | None:
    """Return the server in this zone's Nova that the options name, or None."""
    (name,) = options.servers
    servers = cloud.nova.list_servers(uuid=name) if is_nova_id(name) else []
    # Nova takes the name for a regular expression, in its database's dialect.
    servers = servers or cloud.nova.list_servers(name=re.sub("[^A-Za-z0-9]+", ".+", name))
    named = [server for server in servers if name in (server.id, server.name) and options.has_project(server.project)]
    return only_match(cloud, name, [(server.id, server.project, server) for server in named]) if named else None


def find_history(cloud: Cloud, options: RestoreOptions, existing: Server | None) -> tuple[Series, list[Series]]:
    """Return the named server's backups, with those that it inherits, and all series of its project.

    Without an `existing` server, the name is looked up in the backups.
    """
    (name,) = options.servers
    own, relatives = cloud.gateway.list_with_relatives(options.zone, existing.ancestors if existing else ())
    all_series = by_server(own + relatives, [cloud.project, *options.admin_projects])
    if not (own or existing):
        raise ConfigError(f"{cloud.zone} knows no backup from a zone {options.zone!r:.80}: check the login and --from")
    if existing:
        history = Lineage(existing.project, all_series, {existing.id: existing.ancestors}).history(existing.id)
        if not history.backups:
            raise ConfigError(
                f"server {existing.id} has no backup from {options.zone} that {cloud.zone} may list. A restricted zone "
                "lists only its own projects (`zonegw status`). For an earlier server of that name, give its ID from "
                "`raftreg server list`"
            )
    else:
        servers = (series for series in all_series if options.has_project(series.project) and not series.is_volume)
        named = [
            series
            for series in servers
            if name in (series.server, series.name()) and series.newest().zone == options.zone
        ]
        if not named:
            raise ConfigError(
                f"no server {name!r:.80} has a backup from {options.zone}: see `raftreg server list`, and --from"
            )
        matches = [(series.server, series.project, series) for series in without_replaced(named)]
        series = only_match(cloud, name, matches)
        history = Lineage(series.project, all_series).history(series.server)
    return history, [series for series in all_series if series.project == history.project]


def find_server_history(cloud: Cloud, options: RestoreOptions) -> tuple[Series, list[Series]]:
    """Return what `find_history` does. In the backups' own zone, an existing server has priority over deleted ones."""
    return find_history(cloud, options, find_existing(cloud, options) if options.zone == cloud.zone else None)


def without_replaced(namesakes: list[Series]) -> list[Series]:
    """Leave out the servers that a restored server in the list has replaced."""

    def is_replaced(series: Series) -> bool:
        heirs = (heir for heir in namesakes if heir.project == series.project and series.server in heir.ancestors())
        return any(follows(heir, series) for heir in heirs)

    return [series for series in namesakes if not is_replaced(series)]


def find_volume_history(cloud: Cloud, options: RestoreOptions, name: str) -> VolumeHistory:
    """Return the history of the volume that has this ID, or had this name in its last backup."""
    own, relatives = cloud.gateway.list_with_relatives(options.zone)
    all_series = by_server(own + relatives, [cloud.project, *options.admin_projects])
    matches = []
    for project, series in groupby(all_series, lambda series: series.project):
        for history in volume_histories(series) if options.has_project(project) else ():
            is_of_zone = any(sighting.source.zone == options.zone for sighting in history.sightings)
            if is_of_zone and (name in history.ids or name == history.volume.name):
                matches.append((history.volume.id, project, history))
    if not matches:
        raise ConfigError(f"no backup from {options.zone} has a volume {name!r:.80}: see `zonegw server points SERVER`")
    return only_match(cloud, name, matches)


def find_volume_backup(cloud: Cloud, options: RestoreOptions, history: VolumeHistory) -> Backup:
    """Return the volume's backup that --point names, by its own ID or by that of its server's recovery point."""
    backups = [*history.backups]
    if options.point not in {backup.id for backup in backups}:
        backups, _ = cloud.gateway.list_with_relatives(options.zone)
    named = next((backup for backup in backups if backup.id == options.point), None)
    found = next(filter(named.shares_point_with, history.backups), None) if named else None
    if found is None or options.at_s not in (None, int(found.taken_s)):
        raise ConfigError(f"{history.volume.title} has no such backup: choose one from `zonegw server points --volume`")
    return found
