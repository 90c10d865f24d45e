"""The retention policy for a peer's scheduled backups. Files that this peer has not made are never deleted.

A file belongs to the peer when both its name (cluster, peer, time) and its label say so. A file whose label cannot be
read is never deleted either.
"""

from __future__ import annotations

import datetime
import os
import re
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

from raftreg.backup.file import BackupError, read_label
from raftreg.storage.durable import sync_directory

_SUFFIX = ".backup"
_STAMP = re.compile(r"\d{8}T\d{6}\.\d{6}Z")


@dataclass(frozen=True)
class ScheduledBackup:
    """A complete scheduled backup of this peer; `created_us` is the time of its state, in µs since 1970."""

    file: Path
    created_us: int
    size_bytes: int

    @property
    def day(self) -> datetime.date:
        return _utc(self.created_us).date()


def file_name(cluster_id: str, peer: str, created_us: int) -> str:
    """Return the file name of a scheduled backup. It includes cluster and peer, because peers may share a directory."""
    return f"{cluster_id}-{peer}-{_utc(created_us):%Y%m%dT%H%M%S.%fZ}{_SUFFIX}"


def list_own_backups(directory: Path, cluster_id: str, peer: str) -> list[ScheduledBackup]:
    """Return a peer's scheduled backups in a directory, oldest first. Raises OSError."""
    found = []
    with os.scandir(directory) as entries:
        files = [directory / entry.name for entry in entries if _is_name(entry.name, cluster_id, peer)]
    for file in files:
        try:
            label = read_label(file)
        except (BackupError, FileNotFoundError):
            continue
        if (label.cluster_id, label.peer) == (cluster_id, peer):
            found.append(ScheduledBackup(file, label.created_us, file.stat().st_size))
    return sorted(found, key=lambda kept: kept.created_us)


def remove_partial(directory: Path, cluster_id: str, peer: str) -> int:
    """Delete the partial backups that this peer's killed backup processes left, and return their number. Raises
    OSError.
    """
    with os.scandir(directory) as entries:
        names = [entry.name for entry in entries]
    partial = [
        name
        for name in names
        if name.startswith(".")
        and name.endswith(".partial")
        and _is_name(name.removeprefix(".").removesuffix(".partial"), cluster_id, peer)
    ]
    for name in partial:
        (directory / name).unlink(missing_ok=True)
    return len(partial)


def expired(
    backups: Iterable[ScheduledBackup], made: ScheduledBackup, *, keep: int, keep_daily: int
) -> list[ScheduledBackup]:
    """Return the backups to delete, oldest first. The new, verified backup `made` is kept, as are the `keep` newest and
    the newest of each of the last `keep_daily` days that have one.

    Backups that are dated after `made` are counted separately. The clock was wrong then or is now, and neither kind may
    displace the other.
    """
    newest_first = sorted({*backups, made}, key=lambda kept: kept.created_us, reverse=True)
    future = [backup for backup in newest_first if backup.created_us > made.created_us]
    past = newest_first[len(future) :]
    stay = {made, *_kept(past, keep, keep_daily), *_kept(future, keep, keep_daily)}
    return [backup for backup in reversed(newest_first) if backup not in stay]


def _kept(newest_first: list[ScheduledBackup], keep: int, keep_daily: int) -> list[ScheduledBackup]:
    newest_by_day: dict[datetime.date, ScheduledBackup] = {}
    for backup in newest_first:
        newest_by_day.setdefault(backup.day, backup)
    return [*newest_first[:keep], *list(newest_by_day.values())[:keep_daily]]


def remove(backups: Iterable[ScheduledBackup]) -> int:
    """Delete the files of these backups, and return their number. Raises OSError."""
    count = 0
    for backup in backups:
        backup.file.unlink(missing_ok=True)
        count += 1
        sync_directory(backup.file.parent)
    return count


def _is_name(name: str, cluster_id: str, peer: str) -> bool:
    start = f"{cluster_id}-{peer}-"
    if not (name.startswith(start) and name.endswith(_SUFFIX)):
        return False
    return _STAMP.fullmatch(name.removeprefix(start).removesuffix(_SUFFIX)) is not None


def _utc(time_us: int) -> datetime.datetime:
    return datetime.datetime(1970, 1, 1, tzinfo=datetime.UTC) + datetime.timedelta(microseconds=time_us)
