"""Finds the age of a peer's newest backup, and whether the registry has a recent backup.

`raftreg backup create` runs in another process, often from cron, so it records the time in a file in the peer's
directory.
"""

from __future__ import annotations

import os
import time
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from raftreg.storage.identity import DATA, store_path

# Weekly backups suffice. The alert RegistryNoBackup, the dashboard and the console have this number too.
RECENT_DAYS = 8
_NOTE = "last-backup"


def record_backup(data_dir: Path, cluster_id: str, created_us: int) -> None:
    """Record the time of a backup's state in the peer's data directory, unless a newer backup is recorded. The peer can
    read the file even if root has written it. Raises OSError.
    """
    if any(created_us < recorded_us <= time.time() * 1e6 for recorded_us in _recorded_us(data_dir, cluster_id)):
        return
    unfinished = data_dir / f".{_NOTE}.new"
    unfinished.unlink(missing_ok=True)
    with open(os.open(unfinished, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w", encoding="ascii") as file:
        if os.geteuid() == 0:
            owner = (store_path(data_dir) / DATA).stat()
            os.fchown(file.fileno(), owner.st_uid, owner.st_gid)
        file.write(f"{cluster_id} {created_us}\n")
    unfinished.replace(data_dir / _NOTE)


def _recorded_us(data_dir: Path, cluster_id: str) -> list[int]:
    """Return the time that `record_backup` has stored for this cluster, in a list that is empty without one."""
    with suppress(OSError, ValueError):
        noted_cluster, created_us = (data_dir / _NOTE).read_text(encoding="ascii").split()
        if noted_cluster == cluster_id:
            return [int(created_us)]
    return []


def age_s(data_dir: Path, cluster_id: str, schedule: Mapping[str, Any] | None) -> float | None:
    """Return the age in seconds of a peer's newest backup, scheduled or manual, or None if none is known. `schedule` is
    the result of `BackupKeeper.status`.
    """
    times_us: list[int] = [schedule["last"]["created_us"]] if schedule and schedule["last"] else []
    times_us += _recorded_us(data_dir, cluster_id)
    return max(0.0, time.time() - max(times_us) / 1e6) if times_us else None


def has_recent(statuses: Iterable[Mapping[str, Any]]) -> bool | None:
    """Return whether any of the peers with these statuses has a recent backup. Return None if that is unknown, because
    a voter's status is missing, or its schedule has only just started.
    """
    voters = set[str]()
    without = set[str]()
    for status in statuses:
        if (age := status["backup_age_s"]) is not None and age <= RECENT_DAYS * 86_400:
            return True
        voters.update(status["voters"]["names"])
        schedule = status["backup"]
        is_starting = schedule and not (schedule["last"] or schedule["trouble"])
        if not is_starting:
            without.add(status["name"])
    return False if voters and voters <= without else None
