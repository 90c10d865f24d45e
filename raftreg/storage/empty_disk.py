"""The files of a declared voter until it has a store (`raftreg.raft.founding`): its disk's ID, and its permit."""

import os
import secrets
from pathlib import Path

from raftreg.storage.durable import replace_file, sync_directory
from raftreg.storage.identity import store_path

_DISK_ID = "empty-disk"


def disk_id(data_dir: Path) -> str:
    """The ID of an empty disk. It is made once, where the store will be: that may be a disk of its own."""
    file = store_path(data_dir) / _DISK_ID
    if not file.exists():
        file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        replace_file(file, secrets.token_hex(16))
    return file.read_text(encoding="ascii", errors="replace")


def has_begun_to_wait(data_dir: Path) -> bool:
    """Whether a process has started on this disk, and has no store yet."""
    return os.path.exists(store_path(data_dir) / _DISK_ID)


def forget_disk_id(data_dir: Path) -> None:
    """Call it before a store is used: if that is deleted later, the disk must not pass for one that never voted."""
    _delete(store_path(data_dir) / _DISK_ID)


def permit_file(data_dir: Path) -> Path:
    """The file with which an operator allows one bootstrap, despite `bootstrap = false`."""
    return data_dir / "bootstrap"


def forget_permit(data_dir: Path) -> None:
    """Call it before a store is used."""
    _delete(permit_file(data_dir))


def _delete(file: Path) -> None:
    if file.exists():
        file.unlink()
        sync_directory(file.parent)
