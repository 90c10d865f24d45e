"""Creates and verifies backups of a peer, which may be running. `raftreg.backup.file` describes the format.

A backup is written under a temporary name, and gets its own when all of it is on disk, so a file with the final name is
complete.
"""

from __future__ import annotations

import gc
import importlib.metadata
import os
import shutil
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import BinaryIO

from raftreg.archive.directory import Directory
from raftreg.backup.file import VERSION, Backup, BackupError, BackupWriter, Label, Progress, no_progress, read_label
from raftreg.backup.folder import Folder
from raftreg.config import MIB, Limits, PeerConfig
from raftreg.raft.engine import payload_of
from raftreg.raft.membership import present_identity
from raftreg.state.encoding.tables import DamagedRecord, read_head
from raftreg.state.history import archived
from raftreg.state.integrity.scrub import checked_rows
from raftreg.state.machine import UnknownEntry, decode_entry
from raftreg.storage.durable import sync_directory
from raftreg.storage.records import LogEntry
from raftreg.storage.snapshot_file import write_snapshot
from raftreg.storage.store import Store
from raftreg.stored_peer import in_use, opened_at

__all__ = ["Backup", "BackupError", "Label", "NoRoom", "NothingYet", "create", "create_at", "partial_of", "verify"]

# The least factor by which a backup is smaller than the pages of the database; images of users compress ten times and
# more. A backup that turns out larger is stopped by the same reserve while it is written.
_SHRINKS_AT_LEAST = 4
# A peer writes its applied state with a checkpoint, about a second after the entry.
_UNTIL_COMMITTED_MAX_S = 3.0
_POLL_PERIOD_S = 0.1
# Bytes between two checks of the free space: far below any reserve.
_SPACE_CHECK_BYTES = 8 * MIB


class NoRoom(BackupError):
    """The target disk has too little space; the partial backup was deleted."""


def create(
    settings: PeerConfig,
    file: Path,
    *,
    now_us: int | None = None,
    current_us: int = 0,
    progress: Progress = no_progress,
    on_complete: Callable[[Label], None] = lambda _label: None,
) -> Label:
    """Write a backup of a peer, which may be running, to `file`, and return its label (its metadata).

    The backup has the time of its last write, or `current_us` if that is later: a time at which the peer is known to
    have had every acknowledged write. So the backup of an idle registry is not mistaken for an old one.

    Copying the state pins pages of the database, so it is aborted after `snapshot_reader_max_s`. `progress` counts
    rows, then archive files. `on_complete` is called when the file is complete, and again if the command is killed at
    that point and repeated.

    Raises BackupError, StoreError, OSError (including TimeoutError); no partial file is left.
    """
    wait_until_committed(settings.data_dir, settings.name, settings.limits)
    return create_at(
        settings.data_dir,
        settings.name,
        settings.limits,
        file,
        now_us=now_us,
        current_us=current_us,
        progress=progress,
        on_complete=on_complete,
    )


def wait_until_committed(data_dir: Path, name: str, limits: Limits) -> None:
    """Wait until a running peer has applied its currently newest log entry, and has written the result to disk.

    Call it before a backup, because a restore renumbers the images of all entries that the backup doesn't know to be
    committed. It gives up after a few seconds, as when there is no quorum. Don't call it in the peer's own
    process (see `in_use`).
    """
    if not in_use(data_dir):
        return
    deadline = time.monotonic() + _UNTIL_COMMITTED_MAX_S
    newest = 0
    while time.monotonic() < deadline:
        with opened_at(data_dir, name, limits.map_size_bytes) as store:
            last = store.last_log_entry()
            newest = newest or (last.log_index if last is not None else 0)
            if read_head(store.view()).applied >= newest:
                return
        time.sleep(_POLL_PERIOD_S)


def create_at(
    data_dir: Path,
    name: str,
    limits: Limits,
    file: Path,
    *,
    now_us: int | None = None,
    current_us: int = 0,
    progress: Progress = no_progress,
    folder: Folder | None = None,
    on_complete: Callable[[Label], None] = lambda _label: None,
) -> Label:
    """Write a backup of the peer in `data_dir` to `file`, and return its label. Unlike `create`, this needs no
    configuration and does not wait for commits.

    With a `folder`, the archive files are stored there, and remain after a failure.
    """
    partial = partial_of(file)
    if file.exists():
        if partial.exists() and partial.samefile(file):
            label = read_label(file)
            on_complete(label)
            partial.unlink()  # the last step of an earlier, interrupted run
            return label
        raise BackupError(f"{file} exists already; a backup is never overwritten. Choose another name")
    if not file.parent.is_dir():
        raise BackupError(f"{file.parent} is not a directory; make it, or choose another one")
    space = _FreeSpace(partial.parent, limits.disk_reserve_bytes)
    present = folder.present() if folder else set()
    watch = _Watch(limits.snapshot_reader_max_s)
    try:
        with open(os.open(partial, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "wb") as output:
            writer = BackupWriter(output, limits.snapshot_chunk_bytes)
            with opened_at(data_dir, name, limits.map_size_bytes) as store:
                label = _label(name, store, now_us if now_us is not None else time.time_ns() // 1000, current_us)
                needed = _archive_files(store)
                state_bytes = store.used_bytes() // _SHRINKS_AT_LEAST
                archive_bytes = sum(needed[file_name] for file_name in needed.keys() - present)
                space.expect(state_bytes + archive_bytes)
                _write(output, writer, store, label, space, watch, progress)
            start = output.tell()
            source = Directory(data_dir)
            names = _with_progress(sorted({*needed, *source.names()}), progress)  # the log may need more files
            if folder is None:
                saved = _write_archive(writer, names, source, space)
            else:
                saved = [
                    file_name
                    for file_name in names
                    if folder.keep(file_name, needed.get(file_name), source, space.expect)
                ]
                folder.sync()
                for file_name in saved:
                    writer.write_archived(file_name, b"")
                label = replace(label, archive_beside=len(saved))
            if missing := needed.keys() - saved:
                with opened_at(data_dir, name, limits.map_size_bytes) as store:
                    missing &= _archive_files(store).keys()  # the others have expired meanwhile
            label = replace(label, archive_bytes=output.tell() - start, archive_missing=len(missing))
            writer.finish(label)
        _publish(partial, file)
        on_complete(label)
    except DamagedRecord as damage:
        raise BackupError(f"{name} is corrupt ({damage}): take the backup from another peer") from damage
    finally:
        with suppress(FileNotFoundError):
            partial.unlink()
    return label


def partial_of(file: Path) -> Path:
    """Return the temporary path under which the backup `file` is written."""
    return file.with_name(f".{file.name}.partial")


def _publish(partial: Path, file: Path) -> None:
    """Give a complete backup its final name, by a hard link if possible. The temporary name is deleted later, so that a
    repeated command recognizes its own file.
    """
    try:
        file.hardlink_to(partial)
    except FileExistsError:
        raise BackupError(f"{file} was created meanwhile; a backup is never overwritten. Choose another name") from None
    except OSError:
        partial.rename(file)  # this file system has no hard links
    sync_directory(file.parent)


class NothingYet(BackupError):
    """There is nothing to back up, because the peer has not applied any entry yet."""


class _FreeSpace:
    """Checks that a backup leaves `reserve` bytes free on its disk, which a peer may share."""

    def __init__(self, directory: Path, reserve: int) -> None:
        self._directory = directory
        self._reserve = reserve
        self._checked_at = 0

    def expect(self, size: int) -> None:
        """Check that `size` more bytes fit on the disk without using the reserve, and raise NoRoom otherwise."""
        free = shutil.disk_usage(self._directory).free
        if free < size + self._reserve:
            raise NoRoom(
                f"{self._directory} has {free} bytes free; the backup needs about {size} more, and {self._reserve} "
                "are kept free (at least limits.disk_reserve_bytes): free some space, or choose another disk"
            )

    def follow(self, written: int) -> None:
        """Check the free space each time the total `written` has grown by `_SPACE_CHECK_BYTES`. Raises NoRoom."""
        if written - self._checked_at >= _SPACE_CHECK_BYTES:
            self._checked_at = written
            self.expect(_SPACE_CHECK_BYTES)


class _Watch:
    """Stops a backup that takes too long."""

    def __init__(self, reader_max_s: float) -> None:
        self._reader_max_s = reader_max_s
        self._deadline = time.monotonic() + reader_max_s

    def check(self) -> None:
        if time.monotonic() > self._deadline:
            raise TimeoutError(
                f"the backup took more than {self._reader_max_s} s, the longest time that it may pin pages of the "
                "database; use a faster disk, or raise limits.snapshot_reader_max_s"
            )


def _label(name: str, store: Store, now_us: int, current_us: int) -> Label:
    identity = store.identity
    head = read_head(store.view())
    if store.loss is not None:
        raise BackupError(f"{store.loss}: put the right file back, or take the backup from another peer")
    if head.applied < 2:
        raise NothingYet(f"{name} has not applied any entry yet: there is nothing to back up")
    last = store.last_log_entry()
    assert last is not None
    committed = max(head.applied, store.commit_index())
    last_write_us = _last_write_us(head.time_us, store.log_after(head.applied), committed)
    return Label(
        version=VERSION,
        cluster_id=identity.cluster_id,
        epoch=identity.epoch,
        generation=identity.membership_generation,
        voters=present_identity(store).peers,
        peer=identity.peer,
        release=importlib.metadata.version("raftreg"),
        created_us=min(max(last_write_us, current_us), now_us),
        log_index=head.applied,
        log_last=last[1],
        revision=head.revision,
        next_id=head.next_id,
        images=head.images,
        log_committed=committed,
        written_us=now_us,
    )


def _last_write_us(state_us: int, log: Iterable[LogEntry], committed: int) -> int:
    """Return the time of the last committed write in a state and the `log` after it, which is read to its end."""
    last_us = state_us
    for entry in log:
        if entry.log_index <= committed and (payload := payload_of(entry.command)):
            with suppress(UnknownEntry):
                last_us, _ = decode_entry(payload)
    return last_us


def _write(
    file: BinaryIO,
    writer: BackupWriter,
    store: Store,
    label: Label,
    space: _FreeSpace,
    watch: _Watch,
    progress: Progress,
) -> None:
    total = store.state_rows()

    def after_log_chunk() -> None:
        space.follow(file.tell())
        watch.check()

    def after_chunk(rows: int) -> None:
        after_log_chunk()
        progress(rows, total)

    collects = gc.isenabled()
    gc.disable()  # rows are many and hold no cycles
    try:
        write_snapshot(store.begin_read(), label.log_index, writer, after_chunk, checked_rows)
        writer.write_log(store.log_after(label.log_index), after_log_chunk)
    finally:
        if collects:
            gc.enable()


def _archive_files(store: Store) -> dict[str, int]:
    return {file.name: file.size for file in archived.files(store.view()) if file.images}


def _with_progress(names: list[str], progress: Progress) -> Iterator[str]:
    for done, name in enumerate(names, 1):
        progress(done, len(names))
        yield name


def _write_archive(writer: BackupWriter, names: Iterable[str], directory: Directory, space: _FreeSpace) -> list[str]:
    """Copy archive files into the backup, skipping missing and corrupt ones. Return the names of the copied files."""
    copied = []
    for name in names:
        try:
            data = directory.read(name)
        except OSError:
            continue  # a lost history is no reason to leave the live images without a backup
        space.expect(len(data))
        writer.write_archived(name, data)
        copied.append(name)
    return copied


def verify(path: Path, progress: Progress = no_progress) -> tuple[Label, int]:
    """Read and verify a whole backup, and return its label and its number of rows. `progress` counts bytes.

    A backup of 0.6.0 or earlier gets the time of its last write, since nothing shows that its peer was current.
    Archive files that are stored outside it are verified by `raftreg.backup.folder.files_beside`. Raises BackupError,
    OSError.
    """
    with Backup(path, progress) as backup:
        rows = sum(len(chunk) for chunk in backup.rows())
        label = backup.label
        last_write_us = _last_write_us(backup.state_us, backup.log(), label.log_committed)
        for _ in backup.archived():
            pass
    if not label.written_us:
        label = replace(label, created_us=min(last_write_us, label.created_us), written_us=label.created_us)
    return label, rows
