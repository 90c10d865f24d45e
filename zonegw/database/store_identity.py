"""Identity of a data directory: distinguishes it from a copy or a restored backup, which must not issue its image
numbers again.

A snapshot of the machine or its disk brings the identity back with the data. Nothing on the machine can tell that from
a restart; the registry does, at the next handshake (`zonegw.sync.sessions`).

The number of a device may change with each boot, so another number alone does not make a copy.
"""

import ctypes
import os
from pathlib import Path
from typing import TypedDict

from zonegw.database.store import Txn

MACHINE_ID = Path("/etc/machine-id")
# Beside the identity, which earlier releases compare as a whole.
_FILE_SYSTEM_ROW = b"identity.file_system"
# statx(2): AT_FDCWD, the mask and offset of stx_btime, and the size of struct statx.
_AT_FDCWD = -100
_STATX_BTIME = 0x800
_BTIME_OFFSET = 0x50
_STATX_BYTES = 256


class Identity(TypedDict):
    """Where the LMDB file is: machine ID, device, inode, and birth time in nanoseconds."""

    machine: str | None
    device: int
    inode: int
    born: int | None


def current(directory: Path) -> Identity:
    path = directory / "data.mdb"
    stat = path.stat()
    return {"machine": machine_id(), "device": stat.st_dev, "inode": stat.st_ino, "born": birth_time_ns(path)}


def machine_id() -> str | None:
    try:
        return MACHINE_ID.read_text().strip()
    except OSError:
        return None


def birth_time_ns(path: Path) -> int | None:
    """When the file was created, or None if the file system or the kernel doesn't tell."""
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
    """The ID of the file system, if it outlasts a boot: ext4, Btrfs and ZFS have one, XFS repeats the device number."""
    found = os.statvfs(directory).f_fsid
    return None if found in (0, directory.stat().st_dev) else found


def unchanged(txn: Txn, directory: Path) -> bool:
    """Whether the directory has the recorded identity. The first start records it."""
    now = current(directory)
    file_system = _file_system(directory)
    recorded: Identity | None = txn.row("meta", b"identity")
    recorded_system = txn.row("meta", _FILE_SYSTEM_ROW)
    if recorded is not None and recorded != now:
        if {**recorded, "device": now["device"]} != now:
            return False
        # A snapshot of Btrfs or ZFS has the same inode and birth time. A copy on another disk may get the same inode.
        is_same = now["born"] is not None if recorded_system is None else recorded_system == file_system
        if not is_same:
            return False
    if (recorded, recorded_system) != (now, file_system):
        record(txn, directory)
    return True


def record(txn: Txn, directory: Path) -> None:
    """Record the present identity, once the numbers that were granted to another one are given up."""
    txn.put_row("meta", b"identity", current(directory))
    txn.put_row("meta", _FILE_SYSTEM_ROW, _file_system(directory))


def forget(txn: Txn, *, is_copy: bool) -> None:
    """The next start records the identity anew. With `is_copy` it first finds a changed one."""
    if is_copy:
        txn.put_row("meta", b"identity", {})
    else:
        txn.delete("meta", b"identity")
