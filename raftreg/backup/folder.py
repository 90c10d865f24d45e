"""The folder `CLUSTER-PEER.archive` beside scheduled backups, which holds the archive files that they refer to.

A peer changes only its own folder, so peers that share a directory need no lock. Their folders share files by hard
links. A name has the digest of its content, so a reader takes a file from any folder.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

from raftreg.archive.directory import Directory, Files
from raftreg.backup.file import BackupError, Progress, Unreadable, names_beside, no_progress, read_label
from raftreg.backup.retention import ScheduledBackup

# Every file is verified once in this time. Verifying all of them for each backup would take too long.
_READ_AGAIN_US = 7 * 24 * 3600 * 1_000_000


def folder_name(cluster_id: str, peer: str) -> str:
    return f"{cluster_id}-{peer}.archive"


def _folders(*directories: Path) -> list[Files]:
    return [Files(path) for directory in dict.fromkeys(directories) for path in sorted(directory.glob("*.archive"))]


def _read_if_intact(folder: Files, name: str) -> bytes | None:
    try:
        return folder.read(name)
    except OSError:
        return None


def files_beside(backup: Path, progress: Progress = no_progress) -> Iterator[tuple[str, bytes | None]]:
    """Yield the name and verified content of each archive file that is stored beside a backup. The content is None if
    there is no intact copy. Raises BackupError, OSError.
    """
    names = names_beside(backup)
    folders = _folders(backup.parent.resolve(), backup.resolve().parent)
    for done, name in enumerate(names, 1):
        yield name, next((data for folder in folders if (data := _read_if_intact(folder, name))), None)
        progress(done, len(names))


class Folder:
    """Updates a peer's folder of archive files during one scheduled backup. `last` is the previous backup. Methods
    raise OSError.
    """

    def __init__(self, directory: Path, cluster_id: str, peer: str, last: ScheduledBackup | None, now_us: int) -> None:
        self._directory = directory
        self._owner = (cluster_id, peer)
        self._files = Files(directory / folder_name(cluster_id, peer))
        self._others = [other for other in _folders(directory) if other.path != self._files.path]
        self._trusted: set[str] = set()
        if last is not None:
            with suppress(BackupError, OSError):
                self._trusted = {name for name in names_beside(last.file) if not _is_due(name, last.created_us, now_us)}

    def present(self) -> set[str]:
        """Return the names of the archive files that are already in this or another peer's backup folder. They are
        reused or hard-linked, so they probably need no more space.
        """
        names = set(self._files.names())
        for other in self._others:
            with suppress(OSError):
                names.update(other.names())
        return names

    def keep(self, name: str, size: int | None, source: Directory, expect_room: Callable[[int], None]) -> bool:
        """Make sure that the folder has an archive file, by a hard link from another folder or by a copy.

        Return False if there is no intact copy anywhere. Call `sync` later. Raises BackupError.
        """
        path = self._files.path / name
        is_trusted = name in self._trusted and path.exists() and path.stat().st_size == size
        if is_trusted or _read_if_intact(self._files, name):
            return True
        data = None
        for other in self._others:
            if data := _read_if_intact(other, name):
                with suppress(OSError):  # no hard links here, or a corrupt file is in the way
                    path.parent.mkdir(mode=0o700, exist_ok=True)
                    path.hardlink_to(other.path / name)
                    return True
                break
        data = data or _read_if_intact(source, name)
        if not data:
            return False
        expect_room(len(data))
        self._files.write(name, data)
        if not _read_if_intact(self._files, name):
            path.unlink(missing_ok=True)
            raise Unreadable(f"{path} was not read back as it was written; check that disk")
        return True

    def sync(self) -> None:
        if self._files.path.exists():
            self._files.sync()

    def collect_garbage(self) -> None:
        """Delete the archive files that none of this peer's backups in the directory refers to. A renamed backup counts
        too, if its name still ends in `.backup`.

        If a backup with this peer's name is unreadable, keep every archive file that is not newer than it.
        """
        if not (paths := self._files.paths()):
            return
        named: set[str] = set()
        keep_until_mtime = 0.0
        for file in [file for file in self._directory.iterdir() if file.suffix == ".backup" and file.is_file()]:
            try:
                label = read_label(file)
                if (label.cluster_id, label.peer) == self._owner:
                    named.update(names_beside(file))
            except (BackupError, OSError):
                if file.name.startswith(f"{self._files.path.stem}-"):
                    keep_until_mtime = max(keep_until_mtime, file.stat().st_mtime)
        for path in paths:
            if path.name not in named and path.stat().st_mtime > keep_until_mtime:
                path.unlink()


def _is_due(name: str, since_us: int, now_us: int) -> bool:
    """Return whether the weekly time at which an archive file is verified lies between `since_us` and `now_us`."""
    moment_us = (zlib.crc32(name.encode()) * _READ_AGAIN_US) >> 32
    return (moment_us - since_us) % _READ_AGAIN_US < now_us - since_us
