"""The backups that the zone's gateway knows, by server."""

import re
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime

import msgspec

from raftreg.model import recovery_points, server_description, server_disks
from raftreg.model.holds import holds_in
from zonegw.servers.model.description import Description, description_in
from zonegw.servers.model.details import Details, details_in
from zonegw.servers.model.volumes import Volume

BEFORE_ROLLBACK = "before-rollback"
"""The type of the backup in which a rollback saves the present state."""
AFTER_ROLLBACK = "after-rollback"
"""The type of the backup with which a rollback ends, so that the newest recovery point has the chosen state."""


class Backup(recovery_points.Backup, kw_only=True):
    """The image of one disk, as the gateway lists it at GET /zonegw/v1/backups."""

    project: str | None = None
    owner: str | None = None
    virtual_size: int
    min_disk: int
    min_ram: int
    properties: dict[str, str]
    zone: str = ""
    """The zone in which the backup was made."""

    @property
    def kind(self) -> str:
        """The backup's type."""
        return self.properties.get("backup_type", "")

    @property
    def holds(self) -> dict[str, str]:
        """The time at which each of the backup's holds began, by holder. A deleted backup has none."""
        return {} if self.kept else holds_in(self.properties)

    @property
    def is_root(self) -> bool:
        """Whether this is the first disk of its recovery point, whose ID is also the point's."""
        return self.disk.startswith("1/")

    def shares_point_with(self, other: "Backup") -> bool:
        """Return whether both backups belong to the same recovery point."""
        return self.id == other.id or (bool(self.point) and (self.server, self.point) == (other.server, other.point))

    def name(self) -> str | None:
        return server_description.name_of(self.properties, self.created_s)

    def description(self) -> Description | None:
        return description_in(self.properties, self.created_s)

    def details(self) -> Details | None:
        details = details_in(self.properties, self.description())
        return None if details is None or details.only_volumes else details

    def volumes(self) -> list[Volume]:
        """Return all volumes of the server if this is a root disk that was saved with --volumes, else none."""
        return (details_in(self.properties, self.description()) or Details()).volumes

    @property
    def is_of_volume(self) -> bool:
        return bool(self.point and self.properties.get(server_disks.DISK_ID))

    def server_deleted_s(self) -> float | None:
        """Return when the backup's server was deleted, if `zonegw server backup` has noted that."""
        return server_description.time_in(self.properties.get(server_description.DELETED), self.server)


@dataclass(frozen=True)
class Series:
    """The backups of one server, the newest first. They may include those that it inherits (see `lineage`)."""

    project: str
    server: str
    backups: list[Backup]

    def name(self) -> str | None:
        return next(filter(None, (backup.name() for backup in self.backups)), None)

    @property
    def own_backups(self) -> list[Backup]:
        return [backup for backup in self.backups if backup.server == self.server]

    @property
    def is_volume(self) -> bool:
        """Whether these are the backups of an unattached volume, whose ID is in `server`."""
        description = self.description()
        return description is not None and description.unattached

    def ancestors(self) -> list[str]:
        """Return the IDs of the servers from which this server was restored."""
        root = next((backup for backup in self.own_backups if backup.description()), None)
        return server_description.ancestors_in(root.properties, root.created_s) if root else []

    def newest(self) -> Backup:
        """Return the newest own undeleted backup, else the newest last copy, else the newest retained copy."""
        return min(self.own_backups or self.backups, key=lambda backup: (None, "last", "delay").index(backup.kept))

    def description(self) -> Description | None:
        """Return the newest description. Only the backups of root disks have one."""
        return next(filter(None, (backup.description() for backup in self.backups)), None)

    def deleted_s(self) -> float | None:
        return self.newest().server_deleted_s() if self.own_backups else None

    def has_nova_id(self) -> bool:
        """Return whether the server's ID is a UUID. Tenants can write any, and it goes into paths, queries and tags."""
        return is_nova_id(self.server)


def images_of_volumes(point: Sequence[Backup]) -> dict[str, Backup] | None:
    """Return the backups of a complete recovery point by the IDs of their volumes, or None if its list doesn't fit.

    They are paired by their order, since two volumes of a point may have the same disk ID.
    """
    root = point[0]
    saved = [volume for volume in root.volumes() if not volume.omitted]
    images = point if root.is_of_volume else point[1:]
    if [volume.is_root for volume in saved] != [backup is root for backup in images]:
        return None
    return {volume.id: backup for volume, backup in zip(saved, images, strict=True)}


def is_nova_id(text: str) -> bool:
    return re.fullmatch(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}", text) is not None


def by_server(backups: Iterable[Backup], admin_projects: Collection[str]) -> list[Series]:
    """Group backups into series. An untrusted backup counts for its owner; `admin_projects` are trusted."""
    found: dict[tuple[str, str], list[Backup]] = {}
    for listed_backup in recovery_points.newest_first(backups):
        by_admin = listed_backup.by_admin or listed_backup.owner in admin_projects
        backup = msgspec.structs.replace(listed_backup, by_admin=by_admin)
        project = backup.project if backup.is_trusted else backup.owner
        found.setdefault((project or "", backup.server), []).append(backup)
    return [Series(*key, own) for key, own in sorted(found.items())]


def format_time(time_s: float) -> str:
    return f"{datetime.fromtimestamp(time_s, UTC):%Y-%m-%d %H:%M:%S} UTC"


def format_at(time_s: float) -> str:
    """Return the time as a value for --at that needs no quotes."""
    return f"{datetime.fromtimestamp(time_s, UTC):%Y-%m-%dT%H:%M:%SZ}"
