"""Opens LMDB files safely for reading, and pads truncated ones: reading beyond a mapped file's end causes SIGBUS."""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import lmdb

_STEP_BYTES = 1 << 16
# How much the owner may add to the file between a reader's open and its transaction.
_GROWTH_MAX_BYTES = 256 << 20


def reader_map_bytes(directory: Path) -> int:
    """Return the map size for reading an LMDB environment while another process writes to it.

    It allows for growth, since LMDB starts no transaction once the file outgrows the map.
    """
    try:
        return (directory / "data.mdb").stat().st_size + _GROWTH_MAX_BYTES
    except OSError:  # opening it reports the cause
        return _GROWTH_MAX_BYTES


@contextmanager
def read_only(directory: Path, databases_max: int) -> Iterator[lmdb.Environment]:
    """Open an LMDB environment read-only, even while its owning process has it open. Raises lmdb.Error.

    If there is no lock file, the owner isn't running, and none is created: a lock file that belongs to root would keep
    the owner from starting.
    """
    has_lock = (directory / "lock.mdb").exists()
    with lmdb.open(
        str(directory),
        readonly=True,
        create=False,
        lock=has_lock,
        max_dbs=databases_max,
        map_size=reader_map_bytes(directory),
    ) as environment:
        pad_truncated(environment, directory)
        yield environment


def pad_truncated(environment: lmdb.Environment, directory: Path) -> None:
    """Pad a truncated LMDB file with empty pages, so that LMDB reports corruption instead of crashing the process.

    This is safe while other processes use the file, since it overwrites nothing. A short file is not always corrupt:
    its last pages may never have been used.
    """
    file = directory / "data.mdb"
    needed = (environment.info()["last_pgno"] + 1) * environment.stat()["psize"]
    if file.stat().st_size < needed:
        try:
            with file.open("r+b" if hasattr(os, "posix_fallocate") else "ab") as opened:
                if hasattr(os, "posix_fallocate"):
                    os.posix_fallocate(opened.fileno(), needed - 1, 1)
                else:  # macOS. Appending overwrites nothing either.
                    for _ in range(0, needed - file.stat().st_size, _STEP_BYTES):
                        opened.write(bytes(_STEP_BYTES))
        except OSError as error:
            if error.errno not in (errno.EACCES, errno.EPERM, errno.EROFS):  # otherwise it may still be readable
                raise
