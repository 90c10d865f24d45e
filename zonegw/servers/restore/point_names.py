"""Resolves --point, and refuses a value of --at that would silently select another point than the operator means.

A recovery point's ID is that of the backup of its root disk.
"""

from collections.abc import Iterable, Sequence
from dataclasses import replace

from raftreg.model import recovery_points
from zonegw.servers.adapters.gateway import DeletedPoint
from zonegw.servers.errors import ServerError
from zonegw.servers.model.backups import Backup, format_at
from zonegw.servers.restore.options import RestoreOptions

_MINUTE_S = 60


def point_option(root: recovery_points.Backup) -> str:
    """Return the options that select exactly the recovery point with this root disk, and show its time."""
    return f"--at {format_at(root.taken_s)} --point {root.id}"


def resolve_point(options: RestoreOptions, backups: Sequence[Backup]) -> RestoreOptions:
    """Return the options with the time of the point that --point names among `backups`, if it is given.

    Raises ServerError if there is no such point, or --at has another time.
    """
    if options.point is None:
        return options
    named = next((backup for backup in backups if backup.id == options.point), None)
    if named is None:
        raise ServerError(
            f"it has no recovery point {options.point}, which may be deleted or another server's: choose one from "
            "`zonegw server points`"
        )
    root = next((backup for backup in backups if backup.is_root and backup.shares_point_with(named)), named)
    if root is not named:
        raise ServerError(
            f"{named.id} is the backup of only one volume: use `zonegw server restore-volume`, or for all disks "
            f"--point {root.id}"
        )
    if options.at_s not in (None, int(root.taken_s)):
        raise ServerError(f"its recovery point {root.id} is of {format_at(root.taken_s)}: leave --at out")
    return replace(options, at_s=int(root.taken_s))


def check_time(at_s: float, usable: Sequence[Backup], deleted: Iterable[DeletedPoint], *, is_strict: bool) -> None:
    """Raise ServerError if --at has the time of a deleted point, or only the minute of an existing one.

    `usable` are the backups that the command could read, newest first. With `is_strict`, any time is refused whose last
    point is deleted.
    """
    roots = [backup for backup in usable if backup.is_root]
    earlier = next((root for root in roots if int(root.taken_s) <= at_s), None)
    later = next((root for root in reversed(roots) if int(root.taken_s) > at_s), None)
    if earlier and int(earlier.taken_s) == int(at_s):
        return
    choices = " or ".join(f"`{point_option(root)}`" for root in (earlier, later) if root)
    advice = f"choose {choices}, or see `zonegw server points`" if choices else "see `zonegw server points`"
    after_s = int(earlier.taken_s) if earlier else 0
    times_s = [point.taken_us // 1_000_000 for point in deleted if point.id not in {root.id for root in roots}]
    skipped_s = max((time_s for time_s in times_s if after_s < time_s <= at_s), default=None)
    if skipped_s is not None and (is_strict or skipped_s == int(at_s)):
        raise ServerError(f"--at names its recovery point of {format_at(skipped_s)}, which is deleted: {advice}")
    if later and at_s % _MINUTE_S == 0 and later.taken_s < at_s + _MINUTE_S:
        raise ServerError(f"--at lacks the seconds of its recovery point of {format_at(later.taken_s)}: {advice}")
