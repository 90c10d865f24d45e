"""Fills and empties directories that an operator may have prepared: a mount point, a symlink, or an empty directory
with the right owner.

Such a directory can't be renamed or replaced, so commands fill it and empty it where it is.
"""

from __future__ import annotations

import errno
import shutil
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from raftreg.storage.durable import build_atomically, sync_directory

CLAIM_FILE = ".join"
"""The file with the secret that binds a join token to this directory; see `raftreg.credentials.invitations`."""
_UNFINISHED = ".unfinished"
# The entries that ext4, ZFS, NFS servers and macOS create on an empty disk.
_OF_FILE_SYSTEM = {"lost+found", ".zfs", ".snapshot", ".snapshots", ".fseventsd", ".Spotlight-V100", ".DS_Store"}
_STORE = "store"  # it may be a disk of its own


def is_vacant(path: Path, last: str) -> bool:
    """Return whether `fill_directory` may use a directory: it is missing, has no content, or `fill_directory` was
    interrupted there before the file `last` appeared.
    """
    if not path.is_dir():
        return not path.exists()
    if (path / _UNFINISHED).exists():
        return not (path / last).exists()
    content = {entry.name for entry in path.iterdir()} - _OF_FILE_SYSTEM - {CLAIM_FILE}
    return not content or (content == {_STORE} and is_vacant(path / _STORE, last))


@contextmanager
def fill_directory(path: Path, last: str) -> Iterator[Path]:
    """Yield a temporary directory, and move its content durably to `path` when the block ends. `path` must pass
    `is_vacant`.

    The file `last` appears after all others, so a directory that has it is complete.
    """
    path = path.resolve()
    if not path.exists():
        path.parent.mkdir(parents=True, exist_ok=True)
        with build_atomically(path) as unfinished:
            yield unfinished
        return
    complete = path / _UNFINISHED / "complete"
    complete.parent.mkdir(mode=0o700, exist_ok=True)
    sync_directory(path)
    shutil.rmtree(complete, ignore_errors=True)
    with build_atomically(complete) as unfinished:
        yield unfinished
    move_into_place(complete, path, last)
    complete.parent.rmdir()


def move_into_place(source: Path, target: Path, last: str) -> None:
    """Move `source` to `target`. If `target` is a directory or on another disk, move the entries one by one, with the
    file `last` at the end.

    Call it again after an interruption. The caller syncs the parent of `target`.
    """
    if source.is_dir():
        target = target.resolve()
    if not target.is_dir():
        try:
            source.rename(target)
            return
        except OSError as error:
            if error.errno != errno.EXDEV:
                raise
    if not source.is_dir():
        with build_atomically(target, source.name) as unfinished:
            shutil.copy(source, unfinished)
        source.unlink()
        return
    target.mkdir(exist_ok=True)
    with suppress(PermissionError):  # the volume of a container may belong to root
        shutil.copymode(source, target)
    for entry in sorted(source.iterdir(), key=lambda entry: (entry.name == last, entry.name)):
        move_into_place(entry, target / entry.name, last)
        sync_directory(target)
    source.rmdir()


def move_aside(file: Path, name: str, companion: str | None = None) -> Path:
    """Rename the directory that contains `file` to `name`, and return the new path. If it is a symlink or a mount
    point, move only the file, into a subdirectory `name`, together with the file named `companion` if that exists.
    """
    directory = file.parent
    if not directory.is_symlink():
        try:
            aside = directory.rename(directory.with_name(name))
            sync_directory(directory.parent)
            return aside
        except OSError as error:
            if error.errno not in (errno.EBUSY, errno.EXDEV):
                raise
    aside = directory / name
    aside.mkdir(mode=0o700, exist_ok=True)
    if (aside / file.name).exists():
        raise FileExistsError(errno.EEXIST, "the directory for the old data exists already; move it away", str(aside))
    # The companion is copied first, so that `file` is never without it.
    other = directory / companion if companion is not None and (directory / companion).exists() else None
    if other is not None:
        with build_atomically(aside / other.name, other.name) as unfinished:
            shutil.copy(other, unfinished)
    file.rename(aside / file.name)
    for changed in (aside, directory):
        sync_directory(changed)
    if other is not None:
        other.unlink()
    return aside
