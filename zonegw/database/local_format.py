"""Opens the tables of the gateway's own LMDB environment, and reads and writes the rows that state its format.

In format 1, which releases up to 0.6.0 read, no row has a checksum. In format 2 each row has one. While
`zonegw.migrations.row_checksums` converts between them, the format is 2, and a further row has the coded key below
which the rows have checksums.
"""

import struct
from pathlib import Path
from typing import Any

from zonegw.database import schema
from zonegw.database.checksums import CHECKSUM_BYTES, CODES, is_intact, with_checksum
from zonegw.database.local_txn import ALL_ROWS, NO_ROWS
from zonegw.database.store import TABLES, DamagedRow, DamagedTable, pack, unpack
from zonegw.errors import ConfigError

FORMAT = 2
_WITHOUT_CHECKSUMS = 1
_PROGRESS = schema.FORMAT.prefix + b".checked_below"
_CODED_PROGRESS = CODES[schema.META.name] + _PROGRESS
_FORMER_TABLES = {b"undeleted"}
# The number of a commit in each of LMDB's two header pages, on a 64-bit machine.
_COMMIT_NUMBER = struct.Struct("144xQ")


def check_headers(env: Any, directory: Path) -> None:
    """Raise DamagedTable unless the file's two header pages are of successive commits.

    LMDB uses the one with the higher number, so a corrupt number can undo the last commit.
    """
    with (directory / "data.mdb").open("rb") as file:
        older, newer = sorted(_COMMIT_NUMBER.unpack_from(file.read(env.stat()["psize"]))[0] for _ in range(2))
    is_layout_known = newer == env.info()["last_txnid"]
    if is_layout_known and newer != older + 1 and newer:
        raise DamagedTable(schema.META.name, f"the file's headers are of the commits {older} and {newer}")


def stored_tables(env: Any, raw: Any) -> list[str]:
    """Return the names of the tables that the environment has, of those that this release knows.

    Raises DamagedTable if a table seems to be missing because LMDB's list of them is corrupt. It would begin empty.
    """
    names = list(raw.cursor().iternext(values=False))
    known = [name for name in TABLES if raw.get(name.encode()) is not None]
    strangers = set(names) - {name.encode() for name in known} - _FORMER_TABLES
    if len(known) < len(TABLES) and (strangers or len(set(names)) != env.stat()["entries"]):
        raise DamagedTable(min(set(TABLES) - set(known)), "the list of tables lacks it")
    return known


def is_new(raw: Any, meta: Any) -> bool:
    """Return whether the database has no rows yet. `meta` is the named database of that table."""
    return not raw.stat(meta)["entries"] and not raw.cursor(meta).first()


def checked_below(raw: Any, meta: Any, directory: Path) -> bytes:
    """Return the coded key below which the rows have checksums. Raises ConfigError for a newer release's format."""
    packed = raw.get(schema.FORMAT.prefix, b"", meta)
    if packed == pack(_WITHOUT_CHECKSUMS):
        return NO_ROWS
    if packed != pack(FORMAT):
        if len(packed) != 1 or not FORMAT < packed[0] < 128:
            raise DamagedRow(schema.FORMAT, b"", packed)
        raise ConfigError(
            f"{directory} was written by a newer release (format {unpack(packed)}, this one reads {FORMAT}): "
            "run that release"
        )
    progress: bytes | None = raw.get(_PROGRESS, None, meta)
    if progress is not None and not is_intact(_CODED_PROGRESS, progress):
        raise DamagedRow(schema.META, _PROGRESS, progress)
    return ALL_ROWS if progress is None else progress[CHECKSUM_BYTES:]


def write(raw: Any, meta: Any, checked_below: bytes) -> None:
    """Record that the rows below this coded key have checksums."""
    raw.put(schema.FORMAT.prefix, pack(_WITHOUT_CHECKSUMS if checked_below == NO_ROWS else FORMAT), db=meta)
    if checked_below in (NO_ROWS, ALL_ROWS):
        raw.delete(_PROGRESS, db=meta)
    else:
        raw.put(_PROGRESS, with_checksum(_CODED_PROGRESS, checked_below), db=meta)
