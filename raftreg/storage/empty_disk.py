"""The files of a voter that has no data yet: its disk ID and the permit to bootstrap. See `raftreg.raft.founding`."""

import os
import secrets
from contextlib import suppress
from pathlib import Path

from raftreg.service.file_identity import birth_time_ns
from raftreg.service.known_time import known_time
from raftreg.storage.durable import replace_file, sync_directory
from raftreg.storage.identity import store_path

PERMIT_LIFETIME_S = 86_400
"""How long a permit is valid. An unused one may reappear years later, as below a volume that is not mounted."""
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

    It holds the time of its expiry, in seconds since 1970, and its own inode and birth time. So a copy is void,
    and a directory that is deployed again begins no second cluster. An empty permit, as Ansible writes it, is valid.
    """
    return data_dir / "bootstrap"


def grant_permit(data_dir: Path) -> None:
    """Allow the voter of this directory to bootstrap one empty cluster, within `PERMIT_LIFETIME_S`."""
    data_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
    draft = data_dir / ".bootstrap.new"
    draft.touch()
    draft.write_text(f"{int(known_time.now_s()) + PERMIT_LIFETIME_S} {_identity(draft)}\n", encoding="ascii")
    with suppress(OSError):  # only root needs to
        os.chown(draft, data_dir.stat().st_uid, -1)
    with draft.open("rb") as file:
        os.fsync(file.fileno())  # an empty permit would never expire
    draft.replace(permit_file(data_dir))
    sync_directory(data_dir)


def has_permit(data_dir: Path) -> bool:
    """Return whether the directory has a permit to bootstrap that has not expired, and is no copy."""
    try:
        expiry, _, identity = permit_file(data_dir).read_text(encoding="ascii").strip().partition(" ")
        return not expiry or (known_time.now_s() < int(expiry) and identity == _identity(permit_file(data_dir)))
    except (OSError, ValueError):
        return False


def _identity(file: Path) -> str:
    return f"{file.stat().st_ino} {birth_time_ns(file)}"


def forget_permit(data_dir: Path) -> None:
    """Delete the permit to bootstrap. Call it before a store is used."""
    _delete(permit_file(data_dir))


def _delete(file: Path) -> None:
    if file.exists():
        file.unlink()
        sync_directory(file.parent)
