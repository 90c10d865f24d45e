"""Servers and their recovery points, for the registry, the gateways and `zonegw server`. All functions are pure.

A *backup* is an image with the data of one disk of a server. A *recovery point* is the set of backups that restores
the server, one for each disk. docs/design/server-recovery.md has the reasons for these rules.

Nova names the server in properties, which tenants can edit. So they are only a *claim*. The registry records what it
has accepted in the image's field `backup_of`, unless the properties say the same (`raftreg.state.servers.backups`).
"""

from __future__ import annotations

import datetime
import re
from bisect import insort
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Generic, Literal, TypeVar, cast

import msgspec

from raftreg.model import server_description, server_disks
from raftreg.model.server_description import DELETED, DESCRIBED

SERVER_CHARS_MAX = 255
ORDER = "os_glance_backup_order"
"""The image property that replaces the creation time when a server's backups are sorted.

A gateway or the registry sets it if a wrong clock would sort a new backup before an older one. Tenants can't set it.
"""
DISK = server_disks.DISK
ORDER_FORM = re.compile("[0-9]{1,18}")
DISK_FORM = re.compile("[1-9][0-9]?/[1-9][0-9]?")

Image = Mapping[str, Any]
"""An image as the registry and the gateways store it."""
Places = Mapping[str, Mapping[str, Any]]
"""The IDs of the storage behind each data store of a zone, by store; see `raftreg.state.copies.places`."""
Server = tuple[str, str | None]
"""A Nova server, identified by its ID and its project."""
Flaw = Literal["incomplete", "untrusted", "empty", "deactivated"]


def names_server(image: Image) -> bool:
    """Return whether the image is labelled as a server's backup or snapshot, even if it has no data or replication rule
    yet.

    `backup_of` decides if the image has it; otherwise the properties `instance_uuid` and `image_type` do.
    """
    if "backup_of" in image:
        return bool(image["backup_of"]["server"])
    return "instance_uuid" in image["properties"] and image["properties"].get("image_type") in ("backup", "snapshot")


def server_of(image: Image | None) -> Server | None:
    """Return the server of which the image is a backup."""
    if image is None:
        return None
    if (accepted := image.get("backup_of")) is None:
        return claimed_server(image)
    return (accepted["server"], accepted["project"]) if accepted["server"] else None


def claimed_server(image: Image) -> Server | None:
    """Return the server of which the image's properties claim that it is a backup, or None.

    An instance snapshot counts if a replication rule covers it. The snapshot of a volume-backed server may name no
    server; its own UUID then stands for the server.
    """
    if image["status"] not in ("active", "deactivated"):
        return None
    properties = image["properties"]
    server = properties.get("instance_uuid")
    kind = properties.get("image_type")
    if is_of_volumes(image):
        server = server or image["uuid"]
    elif kind != "backup" and not (kind == "snapshot" and "replication" in image):
        return None
    if not server or len(server) > SERVER_CHARS_MAX:
        return None
    # Nova shares an administrator's backup with the server's project.
    project = properties.get("owner_id")
    if project not in image["members"]:
        project = image["owner"]
    return server, project


def claimed_position(properties: Mapping[str, Any], created_us: int) -> dict[str, str]:
    """Read from a backup's properties its sort `order`, its recovery `point` and its `disk` number, as fields for
    `backup_of`.

    Fields without a valid property are left out.
    """
    fields = {"order": properties[ORDER]} if ORDER_FORM.fullmatch(properties.get(ORDER, "")) else {}
    disk = properties.get(DISK, "")
    point = properties.get(server_disks.POINT, "")
    if DISK_FORM.fullmatch(disk) and server_description.is_current(properties, created_us / 1e6):
        has_point = server_description.time_in(point, properties["instance_uuid"]) is not None
        if has_point or disk != "1/1":
            fields |= {"point": (point if has_point else properties[DESCRIBED]).rpartition(" ")[2], "disk": disk}
    return fields


def are_siblings(position: Mapping[str, Any], other: Mapping[str, Any]) -> bool:
    """Return whether two backups, given by their `backup_of` or `claimed_position`, are different disks of one recovery
    point.
    """
    return "point" in position and position["point"] == other.get("point") and position.get("disk") != other.get("disk")


def disk_of(image: Image) -> tuple[int, int]:
    """Return the backup's disk number, counted from 1, and the number of disks in its recovery point."""
    disk, _, count = image.get("backup_of", {}).get("disk", "1/1").partition("/")
    return int(disk), int(count)


def is_of_volumes(image: Image) -> bool:
    """Return whether the image has no data of its own, and only refers to volume snapshots in Cinder."""
    return not image["size"] and "block_device_mapping" in image["properties"]


def series(image: Image) -> tuple[str | None, str | None]:
    """Return (project, server), which identifies the series that a backup belongs to, even before it has data."""
    server, project = server_of(image) or (image["properties"].get("instance_uuid"), image["owner"])
    return project, server


def order(image: Image) -> tuple[int, int]:
    """Return the sort key that orders a server's backups from oldest to newest."""
    return int(image.get("backup_of", {}).get("order", image["created_at"])), image["number"] or 0


def deletion_note(image: Image) -> str:
    """Return the administrator's note in a backup that its server was deleted (property DELETED), or an empty string.

    Only the note in a server's newest backup counts.
    """
    return str(image.get("backup_of", {}).get("deleted", image["properties"].get(DELETED, "")))


def origin(image: Image) -> str | None:
    """Return the image's source zone for replication rules: its original home zone, even if that is now retired."""
    zone: str | None = image.get("replication", {}).get("origin", image["home_zone"])
    return zone


def zone_of(image: Image) -> str | None:
    """Return the zone in which the backup was made. It may be retired."""
    zone: str | None = image.get("replication", {}).get("origin") or image.get("lost_with") or image["home_zone"]
    return zone or next((location["zone"] for location in image["locations"]), None)


def holders(image: Image) -> list[str]:
    """Return the zones with an active copy of the image, without prefetched copies that may be dropped. An image of
    size 0 has none.
    """
    return sorted({location["zone"] for location in _dependable(image)}) if image["size"] else []


def _dependable(image: Image) -> list[Mapping[str, Any]]:
    """Return the active locations, without the prefetched copies that their zones may drop."""
    keeping = (image["home_zone"], *image.get("replication", {}).get("zones", ()))
    active = (copy for copy in image["locations"] if copy["zone"] and copy["status"] == "active")
    return [copy for copy in active if "prefetched" not in copy or copy["zone"] in keeping]


def zones_sharing_storage(zones: Mapping[str, Places]) -> list[str]:
    """Return the zones that have, or had, a data store in common with another one."""
    ids = {
        zone: {identity for place in own.values() for identity in place["ids"]} - {""} for zone, own in zones.items()
    }
    users = Counter(identity for own in ids.values() for identity in own)
    return [zone for zone, own in ids.items() if any(users[identity] > 1 for identity in own)]


def sharing_storage(image: Image, places_of: Callable[[str], Places]) -> list[str]:
    """Return the other zones whose copies of a backup all lie in storage of the backup's zone, and may be lost with
    it.
    """
    home = zone_of(image)
    active = _dependable(image)
    stores = {copy["store"] for copy in active if copy["zone"] == home}
    used = [place for store, place in places_of(home or "").items() if place["is_used"] or store in stores]
    ids = {identity for place in used for identity in place["ids"] if identity}
    apart = {
        copy["zone"] for copy in active if ids.isdisjoint(places_of(copy["zone"]).get(copy["store"], {}).get("ids", ()))
    }
    return [zone for zone in holders(image) if zone != home and zone not in apart]


class Backup(msgspec.Struct, kw_only=True):
    """One disk's backup, with the attributes that decide whether it can be used for a restore.

    `copies` are the zones with its data; `shared` are those among them whose copy is in storage of the backup's own
    zone. `kept` is set for a deleted backup: `last` for a last copy, `delay` for a copy in its retention period.
    `by_admin` means that the registry saw an administrator make it for another project.
    """

    id: str
    server: str
    project: str | None
    owner: str | None
    created_us: int
    status: str
    size: int
    copies: list[str]
    kept: Literal["last", "delay"] | None = None
    shared: list[str] = []
    by_admin: bool = False
    order: tuple[int, int] = (0, 0)
    point: str | None = None
    disk: str = "1/1"

    @property
    def created_s(self) -> float:
        return self.created_us / 1e6

    @property
    def taken_us(self) -> int:
        """The time of the disk's snapshot if that is known, otherwise the image's creation time. A volume may be
        uploaded hours after its snapshot.
        """
        snapshot_s = server_description.time_in(f"{self.server} {self.point}", self.server)
        return min(self.created_us, int(snapshot_s) * 1_000_000) if snapshot_s else self.created_us

    @property
    def taken_s(self) -> float:
        return self.taken_us / 1e6

    @property
    def is_trusted(self) -> bool:
        """Whether the backup belongs to the server's project, or was made by an administrator.

        Any tenant can make an image that claims to be a backup of another project's server.
        """
        return self.by_admin or self.owner == self.project


B = TypeVar("B", bound=Backup)
Stored = TypeVar("Stored", bound=Image)


def as_claimed(image: Stored) -> Stored:
    """Return the image with `backup_of` derived from its properties, for a backup that the registry has yet to accept.

    Without that, the backup of one of several disks would look like a backup of the whole server.
    """
    project, server = series(image)
    claimed = {"server": server, "project": project, **claimed_position(image["properties"], image["created_at"])}
    return cast(Stored, {**image, "backup_of": image.get("backup_of") or claimed})


def backup_in(image: Image) -> Backup:
    """Convert a stored image to a `Backup`. The image must be the backup of a server."""
    server = server_of(image)
    accepted = image.get("backup_of", {})
    assert server is not None, f"image {image['uuid']} is not a backup"
    return Backup(
        id=image["uuid"],
        server=server[0],
        project=server[1],
        owner=image["owner"],
        created_us=image["created_at"],
        status=image["status"],
        size=image["size"] or 0,
        copies=holders(image),
        by_admin="admin" in accepted,
        order=order(image),
        point=accepted.get("point"),
        disk=accepted.get("disk", "1/1"),
    )


def backup_claimed_by(document: Mapping[str, Any]) -> Backup:
    """Convert an image of the Images API, even one without data yet, to a `Backup` for backup rotation. `copies` stays
    empty.
    """
    created_us = int(datetime.datetime.fromisoformat(document["created_at"]).timestamp()) * 1_000_000
    claim = claimed_position(document, created_us)
    return Backup(
        id=document["id"],
        server=document["instance_uuid"],
        project=document["owner"],
        owner=document["owner"],
        created_us=created_us,
        status=document["status"],
        size=document["size"] or 0,
        copies=[],
        order=(int(claim.get("order", created_us)), 0),
        point=claim.get("point"),
        disk=claim.get("disk", "1/1"),
    )


def newest_first(backups: Iterable[B]) -> list[B]:
    """Return the backups in a stable sort, newest first: by `order`, then by creation time.

    The creation time decides for backups that were reported without an `order`.
    """
    return sorted(backups, key=lambda backup: (backup.order, backup.created_us), reverse=True)


@dataclass(frozen=True, slots=True)
class RecoveryPoint(Generic[B]):
    """The backups of a server's disks that were made together, ordered by disk. The root disk is the first."""

    backups: list[B]

    @property
    def root(self) -> B:
        return self.backups[0]

    @property
    def taken_s(self) -> float:
        """The time of the oldest disk's data, from which the recovery point's age counts."""
        return min(backup.taken_s for backup in self.backups)

    @property
    def flaw(self) -> Flaw | None:
        """The reason why this recovery point can't restore its server, wherever its data are, or None."""
        count = len(self.backups)
        if [backup.disk for backup in self.backups] != [f"{disk + 1}/{count}" for disk in range(count)]:
            return "incomplete"
        if not all(backup.is_trusted for backup in self.backups):
            return "untrusted"
        if not all(backup.size for backup in self.backups):
            return "empty"
        return None if all(backup.status == "active" for backup in self.backups) else "deactivated"

    @property
    def zones(self) -> list[str]:
        """The zones from which this recovery point can be restored: those with a copy of every disk.

        Copies in storage that is shared with the backup's own zone are ignored. So are copies in their retention
        period, which may be removed at any time.
        """
        counted = ({*backup.copies} - {*backup.shared} if backup.kept != "delay" else set() for backup in self.backups)
        return sorted(set.intersection(*counted))


def recovery_points(backups: Iterable[B]) -> Iterator[RecoveryPoint[B]]:
    """Group one server's backups, given newest first, into recovery points: newest first, but incomplete points last.

    `backups` is consumed only as far as needed. If a point has two backups of one disk, the older one starts another
    point.
    """
    begun: dict[tuple[str, str], list[list[B]]] = {}
    for backup in backups:
        groups = begun.setdefault((backup.point or backup.id, backup.disk.partition("/")[2]), [])
        group = next((group for group in groups if all(part.disk != backup.disk for part in group)), [])
        if not group:
            groups.append(group)
        insort(group, backup, key=lambda part: int(part.disk.partition("/")[0]))
        if RecoveryPoint(group).flaw != "incomplete":
            groups.remove(group)
            yield RecoveryPoint(group)
    yield from (RecoveryPoint(group) for groups in begun.values() for group in groups)


def complete_points(images: Iterable[Stored]) -> list[list[Stored]]:
    """Return the recovery points that have all their disks among `images`: one server's backups, newest first."""
    by_id = {image["uuid"]: image for image in images}
    points = recovery_points(map(backup_in, by_id.values()))
    return [[by_id[backup.id] for backup in point.backups] for point in points if point.flaw != "incomplete"]


def choose(backups: Iterable[B], can_read: Callable[[str], bool]) -> RecoveryPoint[B] | None:
    """Return the newest recovery point that can restore a server from a zone that `can_read` accepts, or None.

    `backups` are those that were made in the server's zone, the newest first.
    """
    points = recovery_points(backup for backup in backups if any(map(can_read, RecoveryPoint([backup]).zones)))
    return next((point for point in points if not point.flaw and any(map(can_read, point.zones))), None)
