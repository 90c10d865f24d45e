"""Detects that a data directory is a copy or a restored backup, which must not issue its image numbers again.

A snapshot of the machine or its disk restores the identity with the data. Nothing on the machine can distinguish that
from a restart; the registry does, at the next handshake (`zonegw.sync.sessions`).

A device number may change with each boot, so a different device number alone does not indicate a copy.
"""

from pathlib import Path

from raftreg.service.file_identity import birth_time_ns, file_system_id
from zonegw.database import schema
from zonegw.database.store import Txn, pack
from zonegw.records import FileIdentity

MACHINE_ID = Path("/etc/machine-id")


def current(directory: Path) -> FileIdentity:
    path = directory / "data.mdb"
    stat = path.stat()
    return {"machine": machine_id(), "device": stat.st_dev, "inode": stat.st_ino, "born": birth_time_ns(path)}


def machine_id() -> str | None:
    try:
        return MACHINE_ID.read_text().strip()
    except OSError:
        return None


def unchanged(txn: Txn, directory: Path) -> bool:
    """Return whether the database file in `directory` still has its recorded identity; False means that it is a copy.

    The first start records the identity. A restored snapshot of the whole disk counts as unchanged.
    """
    actual = current(directory)
    file_system = file_system_id(directory)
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
    txn.set_row(schema.FILE_SYSTEM, file_system_id(directory))


def forget(txn: Txn, *, is_copy: bool) -> None:
    """Clear the stored identity, so that the next start records it again. With `is_copy`, that start detects a copy."""
    if is_copy:
        txn.put(schema.IDENTITY, b"", pack({}))
    else:
        txn.delete(schema.IDENTITY)
