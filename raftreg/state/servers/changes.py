"""Updates the rows of Nova servers when their backups or their zones change.

A server's last copy in a zone is retained until a newer recovery point has arrived.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from itertools import islice, takewhile

from raftreg.model import recovery_points
from raftreg.model.recovery_points import disk_of, holders, order, server_of, zone_of
from raftreg.model.server_description import is_partial, time_in
from raftreg.state import queries
from raftreg.state.context import Context, Refused
from raftreg.state.copies import periods
from raftreg.state.encoding.tables import View, pack, prefix_end, unpack_row
from raftreg.state.queries import get_zone, is_retired
from raftreg.state.schema import (
    Actor,
    CopyRef,
    DeleteImage,
    Image,
    Location,
)
from raftreg.state.servers import (
    deleted_backups,
    lineage,
    missing_owners,
    retained_copies,
    reuploads,
    rows,
    shared_volumes,
    standing,
    verdicts,
)
from raftreg.state.servers.rows import ALL, BY_AGE, GROUP_BYTES, GROUPS, HOURS, ROWS, WORK, Row
from raftreg.state.servers.verdicts import Group, are_siblings, protected_holders

# Older backups of a server leave its row, and remain ordinary images.
_BACKUPS_MAX = 256
# The most last copies of one server in one zone. The zone retains further ones without a record.
_LAST_MAX = 256
# If more servers depend on one server's backups, they are re-evaluated in steps.
_DEPENDENTS_MAX = 16
_STEP_SERVERS = 256
# A step also ends once it has summed this many backups of deleted servers.
_STEP_BACKUPS = 2048
_RETIRED = b"z"  # in place of a scope: the retained copies of a retired zone are to be removed
_RETIRED_OWNERS = b"y"  # likewise: its missing owners


def update_backups(ctx: Context, before: Image | None, image: Image | None) -> None:
    """Update the affected servers' lists of backups after `image` has replaced `before`. None means no image."""
    old = server_of(before)
    new = server_of(image)
    if before is not None and old is not None:
        row = rows.read(ctx.view, rows.key_of(old))
        if _drop_backup(row, before):  # else it is forgotten
            if image is not None and new == old:
                _add_backup(ctx.view, row, image)
            save_server(ctx, row)
    if image is not None and new is not None and new != old:
        row = rows.read(ctx.view, rows.key_of(new))
        _drop_backup(row, image)
        _add_backup(ctx.view, row, image)
        save_server(ctx, row)


def _drop_backup(row: Row, image: Image) -> bool:
    had = len(row.backups)
    row.backups = [number for number in row.backups if abs(number) != image["number"]]
    return len(row.backups) < had


def _add_backup(view: View, row: Row, image: Image) -> None:
    is_copied = any(zone != zone_of(image) for zone in holders(image))
    position = len(_newer(row.images(view), image))
    row.backups.insert(position, -image["number"] if is_copied else image["number"])
    del row.backups[_BACKUPS_MAX:]


def _newer(backups: Iterable[Image], image: Image) -> list[Image]:
    return list(takewhile(lambda backup: order(backup) > order(image), backups))


def record_deletion(ctx: Context, command: DeleteImage, image: Image) -> bool:
    """Record the copies that zones retain of a just deleted image, and update its server.

    Return whether the delete was a backup rotation: the command says so, or the server has a newer backup.
    """
    replicas = image["replication"]["zones"] if "replication" in image else {}
    # A copy that counts as missing may be on a disk that recovers. It is missing as a last copy too, until its zone
    # offers it.
    known: Image = {
        **image,
        "locations": [location for location in image["locations"] if location["status"] != "deleted"],
    }
    as_active: list[Location] = [location | {"status": "active"} for location in known["locations"]]
    copy: Image = {**image, "locations": as_active}
    zones = [zone for zone in protected_holders(copy) if not is_retired(ctx.view, zone)]
    for zone in zones:
        if periods.period_s(ctx, replicas[zone]):
            retained_copies.put(ctx, zone, copy, is_last=False)
    if (server := server_of(image)) is None:
        return False
    row = rows.read(ctx.view, rows.key_of(server))
    _drop_backup(row, image)
    reuploads.record_fingerprint(ctx, row.key, image)
    of_other_points = (other for other in row.images(ctx.view) if not are_siblings(image, other))
    newer = _newer(islice(of_other_points, 1), image)
    is_rotated = command.get("rotated") or newer
    is_on_purpose = not is_rotated and _could_be_read(ctx.view, command, image) and not _is_leftover(ctx, row, image)
    if image["size"] and not newer:
        # A restore revives old backups. Their delete doesn't give up a server that has had later ones.
        if order(image)[0] < (ctx.row(rows.UNENDED + row.key) or 0):
            is_on_purpose = False
        elif is_on_purpose:
            ctx.delete(rows.UNENDED + row.key)
        elif is_rotated or not row.backups:
            ctx.put(rows.UNENDED + row.key, pack(order(image)[0]))
    if is_on_purpose and not row.backups:
        release_last_copies(ctx, row, list(row.last))  # the last backup, on purpose
    elif zones:
        remaining = [] if is_rotated else [*row.recent(ctx.view, copied=True)]
        for zone in zones:
            if zone != zone_of(image) and not verdicts.successors(ctx.view, row, remaining, zone):
                _add_last(ctx, row, zone, known)
    save_server(ctx, row)
    return bool(is_rotated)


def _is_leftover(ctx: Context, row: Row, image: Image) -> bool:
    """Return whether deleting this backup only cleans up a recovery point that never got all its disks, while the
    server may still depend on an earlier one.

    Such a delete must not release the server's last copies. The first delete in a complete recovery point is recorded
    here, since that point looks incomplete at the later deletes. A deleted server has no leftovers: no later
    backup would ever replace its last copies.
    """
    _, count = disk_of(image)
    if count == 1 or order(image)[0] <= (ctx.row(rows.ENDED + row.key) or 0):
        return False
    point = verdicts.with_siblings(image, row.recent(ctx.view))
    if len(point) == count:
        ctx.put(rows.ENDED + row.key, pack(max(map(order, point))[0]))
        return False
    is_deleted = time_in(recovery_points.deletion_note(image), recovery_points.series(image)[1]) is not None
    if is_deleted:
        return False
    has_others = not all(are_siblings(image, other) for other in row.last_copies(ctx.view))
    return has_others or ctx.get(rows.UNENDED + row.key) is not None


def _add_last(ctx: Context, row: Row, zone: str, copy: Image) -> None:
    """Record a zone's copy of a deleted backup as a last copy of its server.

    A zone has up to `_LAST_MAX`. `save_server` releases the copies that this one replaces.
    """
    numbers = row.last.setdefault(zone, [])
    if len(numbers) < _LAST_MAX:
        retained_copies.put(ctx, zone, copy, is_last=True)
        numbers.append(copy["number"])


def record_retained_copy(ctx: Context, zone: str, copy: Image) -> None:
    """Record a zone's copy of a deleted image as retained, and as a last copy if its server still needs it."""
    number = copy["number"]
    server = server_of(copy)
    if (last := retained_copies.last_copy(ctx.view, zone, number)) is not None:
        retained_copies.put(ctx, zone, last | {"locations": copy["locations"]}, is_last=True)
        refresh_last_copy(ctx, zone, number)
        return
    named: CopyRef = {"uuid": copy["uuid"], "created_at": copy["created_at"]}
    if server is not None:
        named["backup_of"] = copy.get("backup_of") or {"server": server[0], "project": server[1]}
    is_last = standing.standing_of(ctx.view, zone, named)["standing"] == "unrecorded"
    retained_copies.put(ctx, zone, copy, is_last=False)
    if server is not None and is_last:
        row = rows.read(ctx.view, rows.key_of(server))
        _add_last(ctx, row, zone, copy)
        save_server(ctx, row)


def _could_be_read(view: View, command: DeleteImage, image: Image) -> bool:
    """Return whether a deleted backup had readable data, in a live zone or in the zone that deleted it.

    Deleting an empty or lost backup is only a clean-up, and must not release the server's last copies.
    """
    sender_zone = (command.get("actor") or {}).get("zone")
    for name in holders(image):
        if name == sender_zone:
            return True
        zone = get_zone(view, name)
        if zone and zone["live"]:
            return True
    return False


def release_last_copies(ctx: Context, row: Row, zones: list[str]) -> None:
    """End the protection of the server's last copies in these zones, so that they can expire."""
    for zone in zones:
        for number in row.last.pop(zone, ()):
            retained_copies.release(ctx, zone, number)


def _needed_last_copies(ctx: Context, row: Row, zone: str) -> list[int]:
    """Return the image numbers of the server's last copies that `zone` must still retain.

    A copy is needed until a newer recovery point has replaced it in that zone, or elsewhere if the rules no longer send
    backups to the zone. A partial point in the zone replaces only partial ones.
    """
    view = ctx.view
    if is_retired(view, zone):
        return []
    last = row.last_in(view, zone)
    if not last:
        return []
    newer = _newer(row.recent(view), last[-1])
    if standing.has_moved(_newer(newer, last[0]), zone):
        return []
    points = verdicts.successors(view, row, [*newer, *rows.intact(view, zone, last)], zone)
    complete = [point for point in points if not is_partial(point[0]["properties"])]

    def is_replaced(copy: Image) -> bool:
        successors = points if is_partial(copy["properties"]) else complete
        return bool(successors) and order(copy) < min(map(order, successors[0]))

    return [copy["number"] for copy in last if not is_replaced(copy)]


def save_server(ctx: Context, row: Row) -> None:
    """Save a server's row, and recompute whether it, and the servers whose shared volumes are in its backups, can be
    restored.
    """
    _save_alone(ctx, row)
    dependents = list(islice(shared_volumes.dependents(ctx.view, row.key), _DEPENDENTS_MAX + 1))
    for key in dependents[:_DEPENDENTS_MAX]:
        _save_alone(ctx, rows.read(ctx.view, key))
    if len(dependents) > _DEPENDENTS_MAX:
        _, (of_project, _) = rows.in_scopes(row.key)
        ctx.put(WORK + of_project, b"")


def _save_alone(ctx: Context, row: Row) -> None:
    """Recompute whether one server can be restored, release its replaced last copies, and update its row, its index
    rows and the report's totals.

    The row is deleted if the server no longer belongs in the report.
    """
    needed = {zone: _needed_last_copies(ctx, row, zone) for zone in row.last}
    for zone, numbers in row.last.items():
        for number in sorted({*numbers} - {*needed[zone]}):
            retained_copies.release(ctx, zone, number)
    row.last = {zone: numbers for zone, numbers in needed.items() if numbers}
    verdict = verdicts.evaluate(ctx.view, row) if row.is_listed else None
    place = b"" if verdict is None else verdict.place
    if row.place and place != row.place:
        _count(ctx, row, None)
    if verdict is not None and place != row.place:
        row.place = place
        _count(ctx, row, verdict.group)
    shared_volumes.set_holders(ctx, row.key, {*verdict.shares} if verdict else set())
    lineage.ANCESTORS.set_targets(ctx, row.key, lineage.claimed_ancestors(verdict) if verdict else set())
    deleted_backups.update(ctx, row, verdict)
    if verdict is None:
        for prefix in (ROWS, rows.FINDINGS, rows.MARKS, rows.ENDED):
            ctx.delete(prefix + row.key)
    else:
        ctx.put(ROWS + row.key, row.packed())


def _index_and_sum_keys(row: Row) -> tuple[list[bytes], list[bytes]]:
    """Return the server's row keys in the index of servers by recovery point age, and the keys of the report's totals
    that count it.
    """
    scopes = rows.in_scopes(row.key)
    made_s = int.from_bytes(row.place[GROUP_BYTES:], "big")
    sums = [GROUPS + scope + row.place[:GROUP_BYTES] for scope, _ in scopes]
    index = [BY_AGE + scope + row.place + end for scope, end in scopes]
    return index, [*sums, HOURS + (made_s // 3600).to_bytes(4, "big")]


def _count(ctx: Context, row: Row, group: Group | None) -> None:
    """Add the server to the index by age and to the totals of `group`. If `group` is None, remove the server from
    them.
    """
    index, sums = _index_and_sum_keys(row)
    for key in index:
        if group is None:
            ctx.delete(key)
        else:
            ctx.put(key, b"")
    for key in sums:
        if stored := ctx.row(key):
            count, *group_fields = stored
        else:
            count = 0
            group_fields = [*group] if key.startswith(GROUPS + ALL) and group else []
        count += -1 if group is None else 1
        if count:
            ctx.put(key, pack([count, *group_fields]))
        else:
            ctx.delete(key)


def refresh_last_copy(ctx: Context, zone: str, number: int, *, remove: bool = False) -> None:
    """If a zone's retained copy is a last copy, recompute whether its server can be restored. With `remove`, first
    delete the copy's record.
    """
    server = server_of(retained_copies.last_copy(ctx.view, zone, number))
    if remove:
        retained_copies.remove(ctx, zone, number)
    if server is not None:
        save_server(ctx, rows.read(ctx.view, rows.key_of(server)))


def removal_confirmed(ctx: Context, zone: str, number: int) -> None:
    refresh_last_copy(ctx, zone, number, remove=True)


def check_copies(ctx: Context, before: Image, image: Image, actor: Actor) -> None:
    """Refuse an update that removes or changes a protected replica: one of a backup, or with a retention period.

    Only the replica's own zone may do that, and on behalf of a user only if the replica is no longer active.
    """
    replicas = before["replication"]["zones"] if "replication" in before else {}
    for copy in before["locations"]:
        replica = replicas.get(copy["zone"] or "")
        is_entitled = copy["zone"] == actor.get("zone") and not (actor.get("project") and copy["status"] == "active")
        if replica is None or is_entitled or copy in image["locations"]:
            continue
        if periods.period_s(ctx, replica) or server_of(before):
            raise Refused(
                "forbidden",
                f"a replication rule protects the copy in zone {copy['zone']}; "
                "only `zonegw data remove` there ends that",
                key=copy["key"],
                zone=copy["zone"],
            )


# -- commands -----------------------------------------------------------------------------------------------------


def set_scrub_times(ctx: Context, zone: str, times: dict[str, int]) -> bool:
    """Record when the zone's scrub has last verified each data store. Return whether that has changed."""
    if times == rows.verified_in(ctx.view, zone):
        return False
    if times:
        ctx.put(rows.VERIFIED + zone.encode(), pack(times))
    else:
        ctx.delete(rows.VERIFIED + zone.encode())
    return True


def reevaluate_all(ctx: Context) -> None:
    """Have the leader recompute in the background whether each server can be restored."""
    if ctx.view.first_key(ROWS).startswith(ROWS):
        ctx.put(WORK + ALL, b"")


def epoch_begun(ctx: Context) -> None:
    """Mark the zones' copies as unverified at the start of an epoch, until each zone has compared them with the
    registry.

    The restored state may name copies that were removed since.
    """
    for name, zone in queries.zones(ctx.view).items():
        if zone["gateways"] and "retired" not in zone:
            ctx.put(
                rows.DOUBTS + name.encode(),
                pack(rows.health_report_of(ctx.view, name) | {"problem": rows.NOT_COMPARED}),
            )


def zone_retired(ctx: Context, zone: str) -> None:
    ctx.delete(rows.DOUBTS + zone.encode())
    ctx.delete(rows.RUNS + zone.encode())
    set_scrub_times(ctx, zone, {})
    ctx.put(WORK + ALL, b"")
    ctx.put(WORK + _RETIRED + zone.encode(), b"")
    if missing_owners.has_rows(ctx.view, zone):
        ctx.put(WORK + _RETIRED_OWNERS + zone.encode(), b"")


def has_work(view: View) -> bool:
    return view.first_key(WORK).startswith(WORK)


def run_work_step(ctx: Context) -> None:
    """Take one step of pending background work: recompute for a batch of servers whether they can be restored, or
    delete records of a retired zone's retained copies or missing owners.
    """
    job, position = next(ctx.view.scan(WORK, prefix_end(WORK)), (b"", b""))
    scope = job.removeprefix(WORK)
    if not scope:
        return
    prefix_of_zone = {_RETIRED: retained_copies.prefix, _RETIRED_OWNERS: missing_owners.prefix}.get(scope[:1])
    prefix = prefix_of_zone(scope[1:].decode()) if prefix_of_zone else BY_AGE + scope
    start = prefix + position
    end = prefix + b"\xff" * 64
    keys = [key.removeprefix(prefix) for key, _ in islice(ctx.view.scan(start, end), _STEP_SERVERS + 1)]
    summed = 0
    for done, rest in enumerate(keys):
        if done == _STEP_SERVERS or summed >= _STEP_BACKUPS:
            ctx.put(job, rest)
            return
        if prefix_of_zone:
            ctx.delete(prefix + rest)
        else:
            server = rows.key_in(scope, rest)
            _save_alone(ctx, rows.read(ctx.view, server))  # its dependents are in the same scope
            summed += deleted_backups.of_server(ctx.view, server).images
    ctx.delete(job)


def check_rows(view: View) -> None:
    """Assert that the servers' rows match their backups, and that the indexes and totals match these rows."""
    index: set[bytes] = set()
    sums: Counter[bytes] = Counter()
    last = set()
    servers = set()
    for key, _ in view.scan(ROWS, prefix_end(ROWS)):
        row = rows.read(view, key.removeprefix(ROWS))
        images = list(row.images(view))
        assert {rows.key_of(server_of(image) or ("", None)) for image in images} <= {row.key}, (
            "a server lists another server's backups"
        )
        assert images == sorted(images, key=order, reverse=True), "a server's backups are not in order"
        verdict = verdicts.evaluate(view, row)
        assert has_work(view) or verdict.place == row.place, "a server's state is not that of its backups"
        if not has_work(view):
            assert shared_volumes.holders(view, row.key) == {*verdict.shares}, (
                "a server's shared volumes are not indexed"
            )
            assert lineage.ANCESTORS.targets(view, row.key) == lineage.claimed_ancestors(verdict), (
                "a server's ancestors are not indexed"
            )
            deleted_backups.check_server(view, row, verdict)
        last |= {
            retained_copies.prefix(zone) + number.to_bytes(8, "big") for zone in row.last for number in row.last[zone]
        }
        servers.add(row.key)
        own_index, own_sums = _index_and_sum_keys(row)
        index.update(own_index)
        sums.update(own_sums)
    assert index == {key for key, _ in view.scan(BY_AGE, prefix_end(BY_AGE))}, "the index of servers is wrong"
    stored = {key: unpack_row(row)[0] for start in (GROUPS, HOURS) for key, row in view.scan(start, prefix_end(start))}
    assert sums == stored, "the sums of servers are wrong"
    assert last == set(retained_copies.last_keys(view)), "the last copies are not those of the servers"
    ended = {key.removeprefix(rows.ENDED) for key, _ in view.scan(rows.ENDED, prefix_end(rows.ENDED))}
    assert ended <= servers, "a removed server has left a row"
    deleted_backups.check_totals(view, servers)
    shared_volumes.check_rows(view, servers)
    lineage.ANCESTORS.check_rows(view, servers)
