"""A server's verdict: its state and its recovery point, from its backups, its last copies and its finding.

Verdicts are stored in the indexes. So below `recovery_points.LEVEL` they must stay those of release 0.3.0, which took
any image with data in another zone for a recovery point.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterator
from functools import partial
from itertools import chain, groupby, islice
from typing import NamedTuple, get_args

from raftreg.service import recovery_points, server_description
from raftreg.service.recovery_points import Backup, Server, backup_in, holders, order, zone_of
from raftreg.state import places
from raftreg.state.schema import ExemptState, Image, ServerState, ZoneFinding
from raftreg.state.servers.rows import GROUP_BYTES, SEARCHED_MAX, TIME_BYTES, Row, doubts_of
from raftreg.state.tables import View, hash16, pack

EXEMPT: tuple[ExemptState, ...] = get_args(ExemptState)


class Group(NamedTuple):
    """`state` is what the backups say; whether the zones are there is asked when it is reported."""

    zone: str | None
    state: ServerState | ExemptState
    holders: list[str]

    @property
    def key(self) -> bytes:
        return hash16(pack(tuple(self)))[:GROUP_BYTES]


class Verdict(NamedTuple):
    """`newest` is the newest backup, else the newest last copy. `point` has the images of the recovery point, with the
    root disk first. `finding` is that of the server's own zone."""

    server: Server
    group: Group
    newest: Image | None
    point: list[Image]
    finding: ZoneFinding | None

    @property
    def place(self) -> bytes:
        made_s = self.point[0]["created_at"] // 1_000_000 if self.point and self.group.state not in EXEMPT else 0
        return self.group.key + made_s.to_bytes(TIME_BYTES, "big")

    @property
    def deleted_s(self) -> float | None:
        note = self.newest and recovery_points.deletion_note(self.newest)
        return server_description.time_in(note, self.server[0])

    @property
    def lacks(self) -> set[str]:
        found = set[str](self.finding["lacks"] if self.finding else ())
        if self.newest is not None:
            found |= server_description.lacks(self.newest["properties"], self.newest["created_at"] / 1e6)
        return found

    @property
    def was_missed(self) -> bool:
        """Whether the last run has made no backup of it, and nothing else has since."""
        if self.finding is None or self.finding["result"] not in ("skipped", "failed", "unknown"):
            return False
        return self.newest is None or self.newest["created_at"] < self.finding["time"]


def keepers(image: Image) -> list[str]:
    """Return the holders whose copy a rule protects. A copy that a user has asked for ends with its image."""
    return [zone for zone in holders(image) if "replication" in image and zone in image["replication"]["zones"]]


def successors(view: View, level: int, images: list[Image], zone: str) -> list[Image]:
    """Return those of a server's backups that can take the place of another copy in the zone."""
    there = [image for image in images if zone in keepers(image)]
    if level < recovery_points.LEVEL:
        return there
    points = recovery_points.recovery_points(_backup(view, image) for image in there)
    usable = {backup.id for point in points if not point.flaw and zone in point.zones for backup in point.backups}
    return [image for image in there if image["uuid"] in usable]


def judge(view: View, level: int, row: Row, can_read: Callable[[str], bool] = bool) -> Verdict:
    """The row must be listed. `can_read(zone)`: whether that zone's copies count; by default all do."""
    last, finding = row.last_copies(view), row.finding
    if (newest := _newest(view, level, row, last)) is None:
        assert finding is not None, "nothing is left of the server"
        server: Server | None = finding["server"], finding["project"]
        zone: str | None = finding["zone"]
    else:
        server, zone = recovery_points.server_of(newest), zone_of(newest)
    assert server is not None, "the newest image is no backup"
    images: dict[str, Image] = {}
    chosen = recovery_points.choose(_copies(view, level, row, last, zone, images), can_read)
    point, zones = ([images[backup.id] for backup in chosen.backups], chosen.zones) if chosen else ([], [])
    usable = [at for at in zones if server[1] not in doubts_of(view, at)["owners"]]
    group = Group(zone, "behind", usable or zones)
    verdict = Verdict(server, group, newest, point, finding if finding and finding["zone"] == zone else None)
    state = _state(level, row, verdict, bool(usable))
    if level >= recovery_points.LEVEL and not usable and state != "owner_unknown":  # it would count as restorable
        return verdict._replace(group=Group(zone, state, []), point=[])
    return verdict._replace(group=group._replace(state=state))


def _newest(view: View, level: int, row: Row, last: dict[str, Image]) -> Image | None:
    first = None
    for image in chain(islice(row.images(view), SEARCHED_MAX), sorted(last.values(), key=order, reverse=True)):
        if level < recovery_points.LEVEL or backup_in(image).is_trusted:
            return image
        first = first or image
    return first


def _state(level: int, row: Row, verdict: Verdict, can_log_in: bool) -> ServerState | ExemptState:
    newest, result = verdict.newest, verdict.finding and verdict.finding["result"]
    if level >= recovery_points.LEVEL:
        if verdict.deleted_s or (result == "deleted" and not row.backups):
            return "deleted"
        if result == "excluded" or (result == "not_chosen" and newest is None):
            return "excluded"
    lacks = verdict.lacks if level >= recovery_points.LEVEL else set()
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
    if verdict.was_missed:
        return "backup_failed"
    if lacks & {"volumes", "vtpm"}:  # these last, so they must not hide a new failure
        return "volumes" if "volumes" in lacks else "vtpm"
    numbers = {image["number"] for image in verdict.point}
    is_current = newest["number"] in numbers and numbers.isdisjoint(row.last.values())
    return "safe" if is_current and newest["status"] == "active" and all(map(keepers, verdict.point)) else "behind"


def _copies(
    view: View, level: int, row: Row, last: dict[str, Image], zone: str | None, images: dict[str, Image]
) -> Iterator[Backup]:
    """Yield the backups with their copies outside the server's zone, the newest first, and note them in `images`."""
    intact = [image for at, image in last.items() if image["number"] not in doubts_of(view, at)["kept"]]
    if level < recovery_points.LEVEL:
        intact = [image for image in intact if places.is_beyond(view, image, zone)]
    intact.sort(key=order, reverse=True)
    for _, records in groupby(heapq.merge(row.images(view, copied=True), intact, key=order, reverse=True), order):
        image, *others = records  # each zone's last copy has a record of its own
        locations = [at for record in (image, *others) for at in record["locations"]]
        images[image["uuid"]] = whole = image | {"locations": locations}
        if level < recovery_points.LEVEL:
            backup = backup_in(whole)
            backup.status, backup.by_admin = "active", True
            apart = {at["zone"] for record in (image, *others) for at in places.separate(view, record, zone)}
        else:
            backup = _backup(view, whole)
            apart = {at["zone"] for at in places.outside(view, whole, zone) if zone_of(image) == zone}
        backup.copies = [at for at in backup.copies if at != zone and at in apart]
        yield backup


def _backup(view: View, image: Image) -> Backup:
    backup = backup_in(image)
    backup.shared = recovery_points.sharing_storage(image, partial(places.unless_retired, view))
    return backup
