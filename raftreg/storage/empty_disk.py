"""The files of a voter that has no data yet: its disk ID and the permit to bootstrap. See `raftreg.raft.founding`."""

import os
import secrets
from contextlib import suppress
from pathlib import Path

from raftreg.service.known_time import known_time
from raftreg.storage.durable import replace_file, sync_directory
from raftreg.storage.identity import store_path

PERMIT_LIFETIME_S = 86_400
"""How long a permit is valid. The directory that `raftreg init` wrote may be copied to a machine again years later."""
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
    """Return the path of the permit: the file with which an operator requests one bootstrap.

    It holds the time of its expiry, in seconds since 1970. An empty permit, as Ansible writes it, doesn't expire.
    """
    return data_dir / "bootstrap"


def grant_permit(data_dir: Path) -> None:
    """Allow the voter of this directory to bootstrap one empty cluster, within `PERMIT_LIFETIME_S`."""
    data_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
    replace_file(permit_file(data_dir), f"{int(known_time.now_s()) + PERMIT_LIFETIME_S}\n")
    with suppress(OSError):  # only root needs to, and a waiting voter may have used the permit already
        os.chown(permit_file(data_dir), data_dir.stat().st_uid, -1)


def has_permit(data_dir: Path) -> bool:
    """Return whether the directory has a permit to bootstrap that has not expired."""
    try:
        expiry = permit_file(data_dir).read_text(encoding="ascii").strip()
        return not expiry or known_time.now_s() < int(expiry)
    except (OSError, ValueError):
        return False


def forget_permit(data_dir: Path) -> None:
    """Delete the permit to bootstrap. Call it before a store is used."""
    _delete(permit_file(data_dir))


def _delete(file: Path) -> None:
    if file.exists():
        file.unlink()
        sync_directory(file.parent)
