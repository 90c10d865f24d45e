"""Chooses the recovery point of one server, and notes what a restore from it lacks."""

import unicodedata
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import replace

from msgspec import structs

from raftreg.model import recovery_points
from raftreg.model.recovery_points import RecoveryPoint
from raftreg.model.server_disks import DISK_ID
from raftreg.service.human_values import listed
from zonegw.servers.errors import ServerError
from zonegw.servers.jobs import FAILED, SKIPPED, Outcome
from zonegw.servers.model.backups import BEFORE_ROLLBACK, Backup, Series, format_time
from zonegw.servers.model.rollbacks import result_in
from zonegw.servers.model.volumes import failed_among
from zonegw.servers.restore.options import RestoreOptions
from zonegw.servers.restore.server_plan import LEFT_OUT, ServerPlan
from zonegw.servers.restore.volume_plan import backups_by_volume, plan_volumes

CanRead = Callable[[str], bool]
"""A function that returns whether the restore can read the copies in the named zone."""


def readable_zones(here: str, source: str, is_alive: Callable[[str], bool]) -> CanRead:
    """Return which zones' copies count. A remote source zone's never do: a drill must work without it."""
    return lambda zone: zone == here or (zone != source and is_alive(zone))


def choose_point(series: Series, options: RestoreOptions, can_read: CanRead, outcome: Outcome) -> ServerPlan | None:
    """Choose the server's recovery point, and return a new plan for it. If there is none, end `outcome` instead."""
    if reason := why_left_out(series, options):
        outcome.end(FAILED if options.servers else LEFT_OUT, reason)
        return None
    candidates = [backup for backup in series.backups if int(backup.taken_s) <= options.until_s]
    if named := next((backup for backup in candidates if backup.id == options.point), None):
        earlier = [backup for backup in candidates if int(backup.taken_s) < int(named.taken_s)]
        candidates = [*filter(named.shares_point_with, candidates), *earlier]
    if not candidates:
        reason = f"it has no backup from before --at; its first is of {format_time(series.backups[-1].taken_s)}"
        outcome.end(FAILED if options.servers else SKIPPED, reason)
        return None
    if not any(backup.is_trusted for backup in candidates):
        outcome.end(
            FAILED,
            f"its backup claims to be of project {candidates[0].project}, and belongs to {series.project}: if only "
            "administrators are in the latter, name it with --admin-project",
        )
        return None
    point = recovery_point(series, candidates, options, can_read)
    if point is None:
        outcome.end(FAILED, _why_no_point(series, candidates, options, can_read))
        return None
    newest = candidates[0]
    if options.point and options.point != point.root.id:
        outcome.end(FAILED, f"its recovery point {options.point} {_why_unusable(series, newest)}")
        return None
    if newest.id not in {backup.id for backup in point.backups}:
        outcome.notes.append(f"its newer backup of {format_time(newest.taken_s)} {_why_unusable(series, newest)}")
    target_id = None if options.point or options.at_s is not None else _rolled_back_to(point, candidates)
    chosen = _readable_point(target_id, candidates, options, can_read)
    if chosen and target_id != point.root.id:
        outcome.notes.append(
            f"a rollback has replaced its state of {format_time(point.taken_s)} with that of "
            f"{format_time(chosen.taken_s)}: to restore the replaced state, give --point {point.root.id}"
        )
        point = chosen
    while not chosen and (older := _point_with_failed_volumes(point, series, options, can_read)):
        titles = listed([volume.title for volume in failed_among(point.root.volumes())])
        time = format_time(point.taken_s)
        outcome.notes.append(f"its newer backup lacks its {titles}: to restore that backup anyway, give --at {time!r}")
        point = older
    by_id = {backup.id: backup for backup in candidates}
    root = by_id[point.root.id]
    disks = [by_id[backup.id] for backup in point.backups]
    described = _nearest_described(series, root)
    if described is not root:
        time = format_time(described.created_s)
        outcome.notes.append(f"its name, flavor and networks come from its backup of {time}")
    if root.server != series.server:
        outcome.notes.append(
            f"its backup is of the related server {root.server} in {root.zone}, as of {format_time(root.taken_s)}"
        )
    if options.at_s is None and not chosen and (target_id or root.kind == BEFORE_ROLLBACK):
        outcome.notes.append("its backup has the state that a rollback has replaced: --at chooses an earlier one")
    outcome.backup = root.id
    outcome.name = _valid_server_name(described.name() or "") or f"restored-{series.server}"
    return ServerPlan(
        series,
        root,
        described.description(),
        outcome,
        point=disks,
        details=described.details(),
        details_s=described.created_s,
        old_volumes=described.volumes(),
    )


def recovery_point(
    series: Series, candidates: list[Backup], options: RestoreOptions, can_read: CanRead
) -> RecoveryPoint[Backup] | None:
    """Return the newest readable recovery point among the candidates, by the rules of the registry's report.

    Retained copies also count with --at or --any-copy, and as a last resort for a server that is named by its ID.
    --any-copy adds the copies in the lost zone's storage.
    """
    with_retained = [structs.replace(backup, kept=None) for backup in candidates]
    if options.any_copy:
        return recovery_points.choose((structs.replace(backup, shared=[]) for backup in with_retained), can_read)
    if options.at_s is not None:
        return recovery_points.choose(with_retained, can_read)
    point = recovery_points.choose(candidates, can_read)
    if point is None and series.server in options.servers:
        return recovery_points.choose(with_retained, can_read)
    return point


def _rolled_back_to(point: RecoveryPoint[Backup], candidates: list[Backup]) -> str | None:
    """Return the ID of the recovery point to which the server was last rolled back after `point`, or None.

    The backup with which a rollback ends may fail, and takes time to reach another zone. Until then, the newest
    readable point has the rejected state.
    """
    for backup in candidates:
        if result := result_in(backup.properties):
            return result.target
        if backup.id == point.root.id:
            break
    return None


def _readable_point(
    root_id: str | None, candidates: list[Backup], options: RestoreOptions, can_read: CanRead
) -> RecoveryPoint[Backup] | None:
    """Return the recovery point with this ID if it can be read, also from retained copies."""
    target = next((backup for backup in candidates if backup.id == root_id), None)
    if target is None:
        return None
    disks = [structs.replace(backup, kept=None) for backup in candidates if target.shares_point_with(backup)]
    if options.any_copy:
        disks = [structs.replace(backup, shared=[]) for backup in disks]
    return recovery_points.choose(disks, can_read)


def _point_with_failed_volumes(
    point: RecoveryPoint[Backup], series: Series, options: RestoreOptions, can_read: CanRead
) -> RecoveryPoint[Backup] | None:
    """Return the newest older point that has a volume which `point` failed to save, and failed for none that it saved.

    Disks of different nights don't fit together, so the whole server is restored from the older point. Return None if
    there is no such point, or --at names `point` exactly.
    """
    failed = _failed_disks(point.root)
    if not failed or options.at_s == int(point.taken_s):
        return None
    saved = {backup.properties.get(DISK_ID) for backup in point.backups}
    older = [backup for backup in series.backups if backup.taken_s < point.taken_s]
    better = {backup.point for backup in older if backup.is_of_volume and backup.properties[DISK_ID] in failed}
    better -= {backup.point for backup in older if _failed_disks(backup) & saved}
    return recovery_point(series, [backup for backup in older if backup.point in better], options, can_read)


def _failed_disks(root: Backup) -> set[str]:
    return {volume.disk_id for volume in failed_among(root.volumes())}


def why_left_out(series: Series, options: RestoreOptions) -> str | None:
    """Return why the restore leaves out this server, such as that it was deleted, or None if it is included."""
    if not series.has_nova_id():
        return "this is not the ID of a server of Nova"
    if series.project in options.excluded_projects and not options.servers:
        return "--exclude-project names its project"
    if options.servers and (series.server in options.servers or options.at_s is not None):
        return None
    deleted_s = series.deleted_s()
    if deleted_s is not None and deleted_s <= options.until_s:
        return f"it was deleted on {format_time(deleted_s)}; name its ID to restore it anyway"
    if options.at_s is None and not options.any_copy and all(backup.kept == "delay" for backup in series.own_backups):
        return "all its backups were deleted; if it still ran, name its ID to restore it from a retained copy"
    return None


def _why_no_point(series: Series, candidates: list[Backup], options: RestoreOptions, can_read: CanRead) -> str:
    reason = f"no active backup of it has a copy outside {options.zone} that this zone can read"
    if any(backup.disk != "1/1" for backup in candidates):
        reason += ", with all its disks"
    if point := recovery_point(series, candidates, replace(options, any_copy=True), can_read):
        time = format_time(point.root.created_s)
        reason += f"; --any-copy tries that of {time}, which {_why_needs_any_copy(series, point.root)}"
    return reason


def _why_unusable(series: Series, backup: Backup) -> str:
    if backup.status == "deactivated":
        return "is deactivated"
    if backup.kept == "delay" or backup.shared:
        return _why_needs_any_copy(series, backup)
    return "lacks a disk here" if backup.disk != "1/1" and not backup.kept else "can't be read here"


def _why_needs_any_copy(series: Series, backup: Backup) -> str:
    is_retained = any(other.id == backup.id and other.kept == "delay" for other in series.backups)
    return "is deleted, and only retained" if is_retained else "has its copy in the lost zone's storage"


def _nearest_described(series: Series, root: Backup) -> Backup:
    """Return the backup whose description applies to `root`, since a tenant's own snapshot has none.

    That is the last described backup up to `root`, else the first after it, else `root` itself.
    """
    position = series.backups.index(root)
    nearest_first = [*series.backups[position:], *reversed(series.backups[:position])]
    return next((backup for backup in nearest_first if backup.description()), root)


def newest_volume_backups(project: Iterable[Series], options: RestoreOptions, can_read: CanRead) -> dict[str, Backup]:
    """Return the newest backup of each volume by its ID, among the recovery points of all servers, even deleted ones.

    Older points count too, since a server may have detached the volume. Without --at or --any-copy, a retained copy is
    the last resort.
    """
    pairs: list[tuple[str, Backup]] = []
    for series in project:
        for point in _readable_points(series, options, can_read):
            with suppress(ServerError):
                pairs += backups_by_volume(point).items()
    allows_retained = options.any_copy or options.at_s is not None
    return dict(sorted(pairs, key=lambda pair: (allows_retained or pair[1].kept != "delay", pair[1].taken_s)))


def _readable_points(series: Series, options: RestoreOptions, can_read: CanRead) -> Iterator[list[Backup]]:
    options = replace(options, servers=[series.server], point=None)
    while series.backups:
        plan = choose_point(series, options, can_read, Outcome("", "", ""))
        if plan is None:
            return
        yield plan.point
        series = replace(series, backups=[backup for backup in series.backups if backup not in plan.point])


def add_volumes(plan: ServerPlan, newest_backups: Callable[[], Mapping[str, Backup]]) -> None:
    """Add the server's volumes to its plan and outcome, with notes on the missing ones. Raises ServerError."""
    plan.volumes = plan_volumes(plan.point, newest_backups)
    notes = plan.outcome.notes
    backups = {volume.old.id: volume.backup for volume in plan.volumes}
    for volume in plan.old_volumes:
        backup = backups.get(volume.id)
        plan.outcome.volumes.append(volume.row(backup.id if backup else None))
        if volume.omitted == "excluded":
            notes.append(f"its {volume.title} is not restored: it was excluded from the backups")
        elif backup and backup not in plan.point:
            time = format_time(backup.taken_s)
            notes.append(f"its shared {volume.title} is from server {backup.server}, as of {time}")
    for volume in plan.lost_volumes:
        where = f"the recovery point of server {volume.saved_with}" if volume.saved_with else "its newest backup"
        notes.append(f"its {volume.title} is lost: {where} lacks it")
    for volume in plan.later_volumes:
        notes.append(f"its {volume.title} is not restored with it: it was attached after this backup")
    had_volumes = plan.lost_volumes or (plan.description and plan.description.volumes)
    if had_volumes and not plan.volumes:
        earlier = (backup for backup in plan.series.backups if backup.taken_s < plan.backup.taken_s)
        if point := next((backup.point for backup in earlier if backup.is_of_volume), None):
            notes.append(f"an earlier backup has volumes: try --at {point}")


def _valid_server_name(name: str) -> str:
    """Replace what Nova refuses in a name with spaces: control characters, line breaks, and all beyond U+FFFF."""

    def is_refused(character: str) -> bool:
        category = unicodedata.category(character)
        return category[0] == "C" or category in ("Zl", "Zp") or character > "\uffff"

    return "".join(" " if is_refused(character) else character for character in name).strip()
