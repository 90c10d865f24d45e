"""Directories that an operator may have prepared: a new disk, a link to one, or an empty directory with its owner.

Such a directory can't be renamed or replaced, so commands fill it and empty it where it is.
"""

from __future__ import annotations

import errno
import shutil
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from raftreg.storage.durable import built, sync_directory

CLAIM_FILE = ".join"
"""See `raftreg.credentials.invitations`."""
_UNFINISHED = ".unfinished"
# What ext4, ZFS, NFS servers and macOS put on an empty disk.
_OF_FILE_SYSTEM = {"lost+found", ".zfs", ".snapshot", ".snapshots", ".fseventsd", ".Spotlight-V100", ".DS_Store"}
_STORE = "store"  # it may be a disk of its own


def is_vacant(path: Path, last: str) -> bool:
    """Whether `filled` may use this directory: it is missing, has no content, or `filled` was interrupted there."""
    if not path.is_dir():
        return not path.exists()
    if (path / _UNFINISHED).exists():
        return not (path / last).exists()
    content = {entry.name for entry in path.iterdir()} - _OF_FILE_SYSTEM - {CLAIM_FILE}
    return not content or (content == {_STORE} and is_vacant(path / _STORE, last))


@contextmanager
def filled(path: Path, last: str) -> Iterator[Path]:
    """Yield an empty directory. When the block ends, its content is on disk in `path`, which must be vacant.

    The file `last` appears after all others, so a directory that has it is complete.
    """
    path = path.resolve()
    if not path.exists():
        path.parent.mkdir(parents=True, exist_ok=True)
        with built(path) as unfinished:
            yield unfinished
        return
    complete = path / _UNFINISHED / "complete"
    complete.parent.mkdir(mode=0o700, exist_ok=True)
    sync_directory(path)
    shutil.rmtree(complete, ignore_errors=True)
    with built(complete) as unfinished:
        yield unfinished
    move_into_place(complete, path, last)
    complete.parent.rmdir()


def move_into_place(source: Path, target: Path, last: str) -> None:
    """Rename `source`, or move its content, ending with `last`, if `target` is a directory or on another disk. Call it
    again after an interruption. The caller syncs the parent of `target`."""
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
        with built(target, source.name) as unfinished:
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


def move_aside(file: Path, name: str) -> Path:
    """Rename the directory of `file` to `name`, and return it. A link or mount point stays: then `name` is made in it,
    and gets the file."""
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
        raise FileExistsError(errno.EEXIST, "it exists already; move it away", str(aside))
    file.rename(aside / file.name)
    for changed in (aside, directory):
        sync_directory(changed)
    return aside
