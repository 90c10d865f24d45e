"""One scheduled backup, in a process of its own: `python -m raftreg.backup.run JOB`. `raftreg.backup.schedule` starts
it.

Only this process touches the target directory, so that a disk or network file system that hangs does not block the
peer. It reports events on stdout, one JSON map per line:

    {"event": "found", "file", "created_us", "bytes"}     the newest backup that existed before
    {"event": "not_due"}                                  that one is younger than the period; nothing was done
    {"event": "nothing_yet"}                              the peer has not applied any entry yet
    {"event": "working"}                                  sent periodically, since a large archive takes long
    {"event": "copied"}                                   pages of the database are no longer pinned
    {"event": "done", "file", "created_us", "bytes", "seconds"}
    {"event": "lacks", "count"}                           archive files that were missing or corrupt
    {"event": "removed", "count"}
    {"event": "failed", "reason", "message"}              reason: one of REASONS
"""

from __future__ import annotations

import errno
import json
import os
import shutil
import sys
import threading
import time
from collections.abc import Callable
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any

from raftreg.backup import create as backup
from raftreg.backup import retention as backup_retention
from raftreg.backup.create import BackupError, NoRoom, NothingYet, wait_until_committed
from raftreg.backup.file import Unreadable
from raftreg.backup.folder import Folder
from raftreg.backup.retention import ScheduledBackup
from raftreg.config import Limits
from raftreg.storage.errors import StoreError
from raftreg.storage.identity import DATA, store_path

REASONS = ("no_room", "too_slow", "unreadable", "stale", "other", "died")
NO_ROOM, TOO_SLOW, UNREADABLE, STALE, OTHER, DIED = REASONS
STALENESS_MAX_S = 30.0
"""A peer that no quorum has confirmed for longer is stale, as in the alert RegistryPeerLagging. Elections take less."""
_NICENESS = 10  # clients come first
_NO_SPACE_ERRORS = (errno.ENOSPC, errno.EDQUOT)


class Stale(BackupError):
    """The peer may lack acknowledged writes, and has nothing that its last backup lacks."""


@dataclass(frozen=True)
class Job:
    """The settings of one scheduled backup run: source, target directory, period and retention.

    `current_us` is the latest time at which the peer is known to have had every acknowledged write, or None if it has
    had no leader since its start. The backup's file is named after it. With `yields_space`, the directory is on the
    database's disk, and backups leave as much free space as the database takes, for its growth and for snapshots.
    """

    data_dir: str
    cluster_id: str
    peer: str
    directory: str
    every_s: float
    keep: int
    keep_daily: int
    limits: dict[str, Any]
    current_us: int | None = None
    yields_space: bool = False

    def to_json(self) -> str:
        return json.dumps(asdict(self))

    @classmethod
    def from_json(cls, text: str) -> Job:
        return cls(**json.loads(text))


EmitEvent = Callable[..., None]


def run(job: Job, emit: EmitEvent, now_us: int) -> None:
    """Make a backup if one is due, verify it, then delete expired backups. Reports progress by `emit(event, **facts)`.

    Raises BackupError, StoreError, OSError. The last backup is never deleted before the new one is verified.
    """
    directory = Path(job.directory)
    directory.mkdir(mode=0o700, exist_ok=True)
    backup_retention.remove_partial(directory, job.cluster_id, job.peer)
    before = backup_retention.list_own_backups(directory, job.cluster_id, job.peer)
    # A backup that is dated in the future does not delay the next one.
    past = [kept for kept in before if kept.created_us <= now_us]
    if past:
        emit("found", **_facts(past[-1]))
    if past and now_us < past[-1].created_us + job.every_s * 1_000_000:
        emit("not_due")
        return
    last = past[-1] if past else None
    current_us = _time_of_state(job, last, now_us)
    folder = Folder(directory, job.cluster_id, job.peer, last, now_us)
    if job.yields_space:
        job = _make_room(job, past[:-1])
    made = _make(job, folder, emit, now_us, current_us)
    expired = backup_retention.expired(before, made, keep=job.keep, keep_daily=job.keep_daily)
    emit("removed", count=backup_retention.remove(expired))
    folder.collect_garbage()


def _make_room(job: Job, older: list[ScheduledBackup]) -> Job:
    """Delete `older` backups, the oldest first, until the next one leaves room for the database. Return the job with a
    disk reserve that includes this room.
    """
    database_bytes = (store_path(Path(job.data_dir)) / DATA).stat().st_blocks * 512
    reserve_bytes = job.limits["disk_reserve_bytes"] + database_bytes
    for kept in older:
        if shutil.disk_usage(job.directory).free < reserve_bytes + database_bytes:
            backup_retention.remove([kept])
    return replace(job, limits=job.limits | {"disk_reserve_bytes": reserve_bytes})


def _time_of_state(job: Job, last: ScheduledBackup | None, now_us: int) -> int:
    """Return the time of the next backup. Raises Stale.

    A partitioned or lagging peer saves its state once. Further backups would only displace older ones.
    """
    remedy = "`raftreg status` shows why. Backups continue when it has caught up"
    if job.current_us is None:
        raise Stale(f"{job.peer} has not caught up with a leader since its start, or was rolled back; {remedy}")
    stale_s = (now_us - job.current_us) / 1e6
    is_saved = last is not None and (job.current_us - last.created_us) / 1e6 < STALENESS_MAX_S
    if stale_s > STALENESS_MAX_S and is_saved:
        raise Stale(f"{job.peer} may lack the writes of the last {stale_s:.0f} s; {remedy}")
    return min(job.current_us, now_us)


def _make(job: Job, folder: Folder, emit: EmitEvent, now_us: int, current_us: int) -> ScheduledBackup:
    started = time.monotonic()
    file = Path(job.directory) / backup_retention.file_name(job.cluster_id, job.peer, current_us)
    data_dir = Path(job.data_dir)
    limits = Limits(**job.limits)
    wait_until_committed(data_dir, job.peer, limits)
    reported_at = started

    def progress(_done: int, _total: int) -> None:
        nonlocal reported_at
        if time.monotonic() - reported_at > limits.snapshot_reader_max_s / 4:
            reported_at = time.monotonic()
            emit("working")

    backup.create_at(
        data_dir,
        job.peer,
        limits,
        file,
        now_us=now_us,
        current_us=current_us,
        progress=progress,
        folder=folder,
    )
    emit("copied")
    try:
        label, _ = backup.verify(file, progress)
    except BackupError as error:
        file.unlink()
        raise Unreadable(f"the backup was not read back as it was written: {error}") from error
    made = ScheduledBackup(file, label.created_us, file.stat().st_size)
    emit("done", **_facts(made), seconds=time.monotonic() - started)
    if label.archive_missing:
        emit("lacks", count=label.archive_missing)
    return made


def _facts(kept: ScheduledBackup) -> dict[str, Any]:
    return {"file": str(kept.file), "created_us": kept.created_us, "bytes": kept.size_bytes}


def reason_of(error: Exception) -> str:
    """Classify a backup's error as one of `REASONS`, for metrics."""
    if isinstance(error, NoRoom) or (isinstance(error, OSError) and error.errno in _NO_SPACE_ERRORS):
        return NO_ROOM
    if isinstance(error, TimeoutError):
        return TOO_SLOW
    if isinstance(error, Stale):
        return STALE
    return UNREADABLE if isinstance(error, Unreadable) else OTHER


def _print_event(event: str, **facts: Any) -> None:
    print(json.dumps({"event": event, **facts}), flush=True)


def _end_with_peer() -> None:
    """End this process when the peer closes its standard input, which even a killed peer does.

    Otherwise it would keep the database open against `raftreg recover`, and meet a restarted peer's backup.
    """
    os.read(sys.stdin.fileno(), 1)
    os._exit(1)


def main(text: str) -> int:
    threading.Thread(target=_end_with_peer, daemon=True).start()
    os.nice(_NICENESS)
    try:
        run(Job.from_json(text), _print_event, time.time_ns() // 1000)
    except NothingYet:
        _print_event("nothing_yet")
    except (StoreError, OSError) as error:
        _print_event("failed", reason=reason_of(error), message=str(error))
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1]))
