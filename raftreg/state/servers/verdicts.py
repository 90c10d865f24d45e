"""Evaluates a server: derives its *verdict* (state and recovery point) from its backups, last copies and backup run.

Verdicts are stored in the indexes, so a change of these rules needs a feature level.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from itertools import chain, groupby, islice
from typing import NamedTuple, get_args

from raftreg.model import recovery_points, server_description, server_disks
from raftreg.model.recovery_points import Backup, Server, backup_in, disk_of, holders, order, zone_of
from raftreg.state.copies import places
from raftreg.state.encoding.tables import View, hash16, pack
from raftreg.state.schema import ExemptState, Image, ServerState, ZoneFinding
from raftreg.state.servers import missing_owners, rows
from raftreg.state.servers.rows import GROUP_BYTES, TIME_BYTES, Row

EXEMPT: tuple[ExemptState, ...] = get_args(ExemptState)


class Group(NamedTuple):
    """The attributes by which the recovery report groups servers: their zone, their state (such as `safe`), and the
    zones with their recovery point.

    `state` does not consider whether the zones are reachable; the report checks that when it is made.
    """

    zone: str | None
    state: ServerState | ExemptState
    holders: list[str]

    @property
    def key(self) -> bytes:
        return hash16(pack(tuple(self)))[:GROUP_BYTES]


class Verdict(NamedTuple):
    """The assessment of whether a server can be restored: its state (in `group`), and the recovery point to use.

    - `newest` is the newest backup, or else the newest last copy.
    - `point` has the images of the recovery point, with the root disk first.
    - `finding` is the result of the last backup run in the server's own zone.
    - `latest` has `newest` and the other disks of its recovery point, as far as they exist.
    - `taken_us` is the time from which the recovery point's age counts.
    - `awaited` is another server whose backups should hold a shared volume, but don't.
    - `nova_refusal` is why Nova would refuse to download the recovery point's root disk.
    """

    server: Server
    group: Group
    newest: Image | None
    point: list[Image]
    finding: ZoneFinding | None
    latest: list[Image]
    taken_us: int
    awaited: str | None = None
    nova_refusal: str | None = None

    @property
    def shares(self) -> dict[bytes, tuple[str, str]]:
        """The other servers whose backups hold shared volumes of this recovery point, as {server key: (ID, disks)}."""
        root = self.point[0] if self.point else None
        if root is None or not server_description.is_current(root["properties"], root["created_at"] / 1e6):
            return {}
        held = server_disks.shares_in(root["properties"])
        return {rows.key_of((server, self.server[1])): (server, disks) for server, disks in held.items()}

    @property
    def is_unfinished(self) -> bool:
        """Whether the newest recovery point lacks a disk."""
        return self.newest is not None and len(self.latest) < disk_of(self.newest)[1]

    @property
    def place(self) -> bytes:
        made_s = self.taken_us // 1_000_000 if self.point and self.group.state not in EXEMPT else 0
        return self.group.key + made_s.to_bytes(TIME_BYTES, "big")

    @property
    def deleted_s(self) -> float | None:
        note = recovery_points.deletion_note(self.newest) if self.newest else None
        return server_description.time_in(note, self.server[0])

    @property
    def lacks(self) -> set[str]:
        lacking = set[str](self.finding["lacks"] if self.finding else ())
        if root := next((image for image in (*self.latest, *self.point) if disk_of(image)[0] == 1), None):
            lacking |= server_description.lacks(root["properties"], root["created_at"] / 1e6)
        return lacking

    @property
    def was_missed(self) -> bool:
        """Whether the last backup run skipped the server, failed for it or didn't find it, and no complete backup was
        made since.
        """
        if self.finding is None or self.finding["result"] not in ("skipped", "failed", "unknown"):
            return False
        return self.newest is None or self.is_unfinished or self.newest["created_at"] < self.finding["time"]


def protected_holders(image: Image) -> list[str]:
    """Return the zones whose copy of the image a replication rule protects. Other copies are deleted with the image."""
    return [zone for zone in holders(image) if "replication" in image and zone in image["replication"]["zones"]]


def successors(view: View, row: Row, images: list[Image], zone: str) -> list[list[Image]]:
    """Return the recovery points among `images`, a server's backups, that can replace older copies in the zone.

    A point must be restorable there. If it contains a last copy, having all disks is enough; otherwise a server with
    only unusable points would retain all of them.
    """

    def is_usable(point: list[Image]) -> bool:
        if any(map(row.is_last, point)):
            return True
        whole = recovery_points.RecoveryPoint([_backup(view, image) for image in point])
        return not whole.flaw and zone in whole.zones

    in_zone = sorted((image for image in images if zone in protected_holders(image)), key=order, reverse=True)
    return list(filter(is_usable, recovery_points.complete_points(in_zone)))


def evaluate(view: View, row: Row, can_read: Callable[[str], bool] = bool) -> Verdict:
    """Assess whether a server can be restored, including its volumes that other servers' backups hold. Return its state
    and its recovery point.

    `row.is_listed` must be true. `can_read(zone)` returns whether that zone's copies count; by default all do.
    """
    verdict = alone = _evaluate_alone(view, row, can_read)
    if alone.group.state not in ("safe", "behind"):
        return alone
    for key, (server, disks) in alone.shares.items():
        other = rows.read(view, key)
        holder = _evaluate_alone(view, other, can_read) if other.has_data else None
        zones = [zone for zone in verdict.group.holders if holder and _is_restorable(holder, alone.group.zone, zone)]
        if not (holder and zones and server_disks.holds((image["properties"] for image in holder.point), disks)):
            return alone._replace(group=alone.group._replace(state="volumes"), awaited=server)
        group = verdict.group._replace(holders=zones)
        verdict = verdict._replace(group=group, taken_us=min(verdict.taken_us, holder.taken_us))
    return verdict


def _is_restorable(verdict: Verdict, source: str | None, target: str) -> bool:
    group = verdict.group
    is_restored = group.state not in ("deleted", "drill_failed", "owner_unknown") and not verdict.nova_refusal
    return is_restored and group.zone == source and target in group.holders


def _evaluate_alone(view: View, row: Row, can_read: Callable[[str], bool]) -> Verdict:
    last = row.last_copies(view)
    finding = row.finding
    if (newest := _newest(view, row, last)) is None:
        assert finding is not None, "nothing is left of the server"
        server: Server | None = finding["server"], finding["project"]
        zone: str | None = finding["zone"]
    else:
        server = recovery_points.server_of(newest)
        zone = zone_of(newest)
    assert server is not None, "the server's newest image is not a backup"
    images: dict[str, Image] = {}
    chosen = recovery_points.choose(_copies(view, row, zone, images), can_read)
    point = [images[backup.id] for backup in chosen.backups] if chosen else []
    zones = chosen.zones if chosen else []
    usable = [holder for holder in zones if missing_owners.can_log_in(view, holder, server[1])]
    group = Group(zone, "behind", usable or zones)
    finding = finding if finding and finding["zone"] == zone else None
    latest = with_siblings(newest, chain(row.recent(view), last)) if newest else []
    taken_us = min(backup.taken_us for backup in chosen.backups) if chosen else 0
    verdict = Verdict(server, group, newest, point, finding, latest, taken_us, nova_refusal=_refusal(point))
    state = _state(row, verdict, bool(usable))
    if not usable and state != "owner_unknown":  # it would count as restorable
        return verdict._replace(group=Group(zone, state, []), point=[])
    return verdict._replace(group=group._replace(state=state))


def _refusal(point: list[Image]) -> str | None:
    if not point:
        return None
    return point[0]["properties"].get(server_disks.NOVA_REFUSAL)


def with_siblings(image: Image, others: Iterable[Image]) -> list[Image]:
    """Return a backup and the other disks of its recovery point, by disk. `others` is consumed only as far as
    needed.
    """
    by_disk = {disk_of(image): image}
    siblings = (other for other in others if are_siblings(image, other) and disk_of(other) not in by_disk)
    for sibling in islice(siblings, disk_of(image)[1] - 1):
        by_disk[disk_of(sibling)] = sibling
    return [by_disk[disk] for disk in sorted(by_disk)]


def are_siblings(image: Image, other: Image) -> bool:
    return recovery_points.are_siblings(image.get("backup_of", {}), other.get("backup_of", {}))


def _newest(view: View, row: Row, last: list[Image]) -> Image | None:
    first = None
    for image in chain(row.recent(view), last):
        if backup_in(image).is_trusted:
            return image
        first = first or image
    return first


def _state(row: Row, verdict: Verdict, can_log_in: bool) -> ServerState | ExemptState:
    newest = verdict.newest
    result = verdict.finding["result"] if verdict.finding else None
    if verdict.deleted_s or (result == "deleted" and not row.backups):
        return "deleted"
    if result == "excluded" or (result == "not_chosen" and newest is None):
        return "excluded"
    lacks = verdict.lacks
    if newest is None:
        return "volumes" if "volumes" in lacks and result in ("pending", "skipped") else "no_backup"
    if recovery_points.is_of_volumes(newest):
        return "volumes"
    if row.backups and not ("replication" in newest and newest["replication"]["rules"]):
        return "no_rule"
    if verdict.point and not can_log_in:
        return "owner_unknown"
    if row.drill and row.drill.failure:
        return "drill_failed"
    if verdict.was_missed or verdict.nova_refusal:
        return "backup_failed"
    if lacks & {"volumes", "vtpm"}:  # these states are permanent, so they must not hide a new failure
        return "volumes" if "volumes" in lacks else "vtpm"
    numbers = {image["number"] for image in verdict.point}
    is_current = newest["number"] in numbers and not any(map(row.is_last, verdict.point))
    return (
        "safe"
        if is_current and newest["status"] == "active" and all(map(protected_holders, verdict.point))
        else "behind"
    )


def _copies(view: View, row: Row, zone: str | None, images: dict[str, Image]) -> Iterator[Backup]:
    """Yield the server's replicated backups and last copies, newest first, each with its copies outside `zone`.

    The image of each yielded backup is added to `images` under its UUID.
    """
    intact = [image for holder in row.last for image in rows.intact(view, holder, row.last_in(view, holder))]
    intact.sort(key=order, reverse=True)
    newest_first = heapq.merge(row.images(view, copied=True), intact, key=order, reverse=True)
    for _, records in groupby(newest_first, order):
        image, *others = records  # each zone's last copy has a record of its own
        locations = [copy for record in (image, *others) for copy in record["locations"]]
        whole = image | {"locations": locations}
        images[image["uuid"]] = whole
        backup = _backup(view, whole)
        apart = {copy["zone"] for copy in places.independent_remote_copies(view, whole, zone) if zone_of(image) == zone}
        backup.copies = [holder for holder in backup.copies if holder != zone and holder in apart]
        yield backup


def _backup(view: View, image: Image) -> Backup:
    backup = backup_in(image)
    backup.shared = recovery_points.sharing_storage(image, partial(places.places_unless_retired, view))
    return backup
