"""The backups that the zone's gateway knows, by server."""

import re
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from typing import Literal

import msgspec

from raftreg.service import server_description
from zonegw.servers.cloud import GATEWAY, Cloud, seconds_of
from zonegw.servers.description import DELETED, Description, description_in
from zonegw.servers.work import ServerError

_TIME_MAX_S = 1 << 37  # a later one can't be printed


class Backup(msgspec.Struct):
    """A row of GET /zonegw/v1/backups."""

    id: str
    server: str
    project: str | None
    owner: str | None
    created_us: int
    status: str
    size: int
    virtual_size: int
    min_disk: int
    min_ram: int
    copies: list[str]
    kept: Literal["last", "delay"] | None
    properties: dict[str, str]

    @property
    def created_s(self) -> float:
        return self.created_us / 1e6

    def name(self) -> str | None:
        return server_description.name_of(self.properties, self.created_s)

    def description(self) -> Description | None:
        return description_in(self.properties, self.created_s)

    def server_deleted_s(self) -> float | None:
        """When the backup's server was deleted, if `zonegw server backup` has noted that."""
        server, _, time = self.properties.get(DELETED, "").rpartition(" ")
        with suppress(ValueError, OverflowError):
            return deleted_s if server == self.server and 0 < (deleted_s := seconds_of(time)) < _TIME_MAX_S else None
        return None


@dataclass(frozen=True)
class Series:
    """The backups of one server, the newest first."""

    project: str
    server: str
    backups: list[Backup]

    def name(self) -> str | None:
        return next(filter(None, (backup.name() for backup in self.backups)), None)

    def has_nova_id(self) -> bool:
        """Tenants can write any `instance_uuid`, and it goes into paths, queries and tags."""
        return re.fullmatch(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}", self.server) is not None


def listed(cloud: Cloud, zone: str) -> Iterator[Backup]:
    """The backups that were made in the zone."""
    after: dict[str, str] | None = {}
    while after is not None:
        if (page := cloud.find(GATEWAY, "zonegw/v1/backups", "GET", None, zone=zone, **after)) is None:
            raise ServerError("this zone's gateway is of an earlier release: upgrade it")
        yield from msgspec.convert(page["backups"], list[Backup])
        after = {"after": page["next"]} if page["next"] else None


def by_server(backups: Iterable[Backup], admin_projects: Collection[str]) -> list[Series]:
    """A backup counts for the project that owns it. Any tenant can make an image that claims to be a backup of another
    project's server, so that claim counts only for images of `admin_projects`."""
    found: dict[tuple[str, str], list[Backup]] = {}
    for backup in backups:
        project = backup.project if backup.owner in admin_projects else backup.owner
        found.setdefault((project or "", backup.server), []).append(backup)
    return [
        Series(*key, sorted(own, key=lambda one: one.created_us, reverse=True)) for key, own in sorted(found.items())
    ]
