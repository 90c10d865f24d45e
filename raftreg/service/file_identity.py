"""Reads the attributes that distinguish a file from its copies: its birth time, and the ID of its file system."""

import ctypes
import os
from pathlib import Path

# statx(2): AT_FDCWD, the mask and offset of stx_btime, and the size of struct statx.
_AT_FDCWD = -100
_STATX_BTIME = 0x800
_BTIME_OFFSET = 0x50
_STATX_BYTES = 256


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


def file_system_id(directory: Path) -> int | None:
    """Return the ID of the directory's file system if it is stable across boots, else None.

    ext4, Btrfs and ZFS have such an ID; XFS only repeats the device number.
    """
    number = os.statvfs(directory).f_fsid
    return None if number in (0, directory.stat().st_dev) else number
