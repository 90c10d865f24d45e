"""The files of a voter that has no store yet: its disk ID and the permit to bootstrap. See `raftreg.raft.founding`."""

import os
import secrets
from pathlib import Path

from raftreg.storage.durable import replace_file, sync_directory
from raftreg.storage.identity import store_path

_DISK_ID = "empty-disk"


def disk_id(data_dir: Path) -> str:
    """Return the random ID of an empty disk, and create it on first use. It is kept in the store's directory, which may
    be a separate disk.
    """
    file = store_path(data_dir) / _DISK_ID
    if not file.exists():
        file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        replace_file(file, secrets.token_hex(16))
    return file.read_text(encoding="ascii", errors="replace")


def has_begun_to_wait(data_dir: Path) -> bool:
    """Return whether a voter has started on this empty disk and has not yet bootstrapped or joined a cluster."""
    return os.path.exists(store_path(data_dir) / _DISK_ID)


def forget_disk_id(data_dir: Path) -> None:
    """Delete the ID of the empty disk. Call it before a store is used: if the store is deleted later, the disk must not
    pass for one that never voted.
    """
    _delete(store_path(data_dir) / _DISK_ID)


def permit_file(data_dir: Path) -> Path:
    """Return the path of the file with which an operator allows one bootstrap, despite `bootstrap = false`."""
    return data_dir / "bootstrap"


def forget_permit(data_dir: Path) -> None:
    """Delete the file that allows one bootstrap. Call it before a store is used."""
    _delete(permit_file(data_dir))


def _delete(file: Path) -> None:
    if file.exists():
        file.unlink()
        sync_directory(file.parent)
