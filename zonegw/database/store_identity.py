"""Detects that a data directory is a copy or a restored backup, which must not issue its image numbers again.

A snapshot of the machine or its disk restores the identity with the data. Nothing on the machine can distinguish that
from a restart; the registry does, at the next handshake (`zonegw.sync.sessions`).

A device number may change with each boot, so a different device number alone does not indicate a copy.
"""

import ctypes
import os
from pathlib import Path

from zonegw.database import schema
from zonegw.database.store import Txn, pack
from zonegw.records import FileIdentity

MACHINE_ID = Path("/etc/machine-id")
# statx(2): AT_FDCWD, the mask and offset of stx_btime, and the size of struct statx.
_AT_FDCWD = -100
_STATX_BTIME = 0x800
_BTIME_OFFSET = 0x50
_STATX_BYTES = 256


def current(directory: Path) -> FileIdentity:
    path = directory / "data.mdb"
    stat = path.stat()
    return {"machine": machine_id(), "device": stat.st_dev, "inode": stat.st_ino, "born": birth_time_ns(path)}


def machine_id() -> str | None:
    try:
        return MACHINE_ID.read_text().strip()
    except OSError:
        return None


def birth_time_ns(path: Path) -> int | None:
    """Return the file's creation time in nanoseconds, or None if the file system or the kernel doesn't report it."""
    buffer = ctypes.create_string_buffer(_STATX_BYTES)
    try:
        statx = ctypes.CDLL(None, use_errno=True).statx
    except (OSError, AttributeError):  # macOS has it in stat
        born_s = getattr(path.stat(), "st_birthtime", None) if path.exists() else None
        return None if born_s is None else int(born_s * 1e9)
    if statx(_AT_FDCWD, os.fsencode(path), 0, _STATX_BTIME, buffer) != 0:
        return None
    mask = int.from_bytes(buffer.raw[:4], "little")
    if not mask & _STATX_BTIME:
        return None
    raw = buffer.raw[_BTIME_OFFSET : _BTIME_OFFSET + 12]
    return int.from_bytes(raw[:8], "little", signed=True) * 1_000_000_000 + int.from_bytes(raw[8:], "little")


def _file_system(directory: Path) -> int | None:
    """Return the ID of the directory's file system if it is stable across boots, else None.

    ext4, Btrfs and ZFS have such an ID; XFS only repeats the device number.
    """
    file_system_id = os.statvfs(directory).f_fsid
    return None if file_system_id in (0, directory.stat().st_dev) else file_system_id


def unchanged(txn: Txn, directory: Path) -> bool:
    """Return whether the database file in `directory` still has its recorded identity; False means that it is a copy.

    The first start records the identity. A restored snapshot of the whole disk counts as unchanged.
    """
    actual = current(directory)
    file_system = _file_system(directory)
    recorded = txn.row(schema.IDENTITY)
    recorded_system = txn.row(schema.FILE_SYSTEM)
    if recorded is not None and recorded != actual:
        if {**recorded, "device": actual["device"]} != actual:
            return False
        # A snapshot of Btrfs or ZFS has the same inode and birth time. A copy on another disk may get the same inode.
        is_same = actual["born"] is not None if recorded_system is None else recorded_system == file_system
        if not is_same:
            return False
    if (recorded, recorded_system) != (actual, file_system):
        record(txn, directory)
    return True


def record(txn: Txn, directory: Path) -> None:
    """Store the directory's current identity. For a copy, the original's ID blocks must be sealed in the same `txn`."""
    txn.set_row(schema.IDENTITY, current(directory))
    txn.set_row(schema.FILE_SYSTEM, _file_system(directory))


def forget(txn: Txn, *, is_copy: bool) -> None:
    """Clear the stored identity, so that the next start records it again. With `is_copy`, that start detects a copy."""
    if is_copy:
        txn.put(schema.IDENTITY, b"", pack({}))
    else:
        txn.delete(schema.IDENTITY)
