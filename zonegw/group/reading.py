"""Reads the zone's database from another process, whether the gateway runs or not."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import lmdb

from raftreg.storage.identity import has_store
from raftreg.storage.state_reader import StateReader, committed_state
from raftreg.storage.view import DamagedRecord, View
from zonegw.database import schema
from zonegw.database.store import DamagedRow, DamagedTable, Txn
from zonegw.errors import ConfigError
from zonegw.group.directory import replica_directory
from zonegw.group.store import Rows

UNREADABLE = (lmdb.Error, OSError, KeyError, ValueError, ConfigError, DamagedRecord, DamagedRow, DamagedTable)


@dataclass(frozen=True, slots=True)
class _Committed:
    reader: StateReader

    def view(self) -> View:
        return self.reader.view()

    def damaged(self, table: str) -> None:
        raise DamagedRecord(f"the checksum of a row of the table {table} does not match")


@contextmanager
def zone_rows(data_dir: Path, own: Txn) -> Iterator[Txn | None]:
    """Yield a read view of the zone's database: the group's replicated state, or `own` at a single gateway.

    Yields None at a peer that has lost its Raft store. Opening and reading may raise the errors in UNREADABLE.
    """
    if has_store(replica_directory(data_dir)):
        with committed_state(replica_directory(data_dir)) as reader:
            yield Rows(_Committed(reader))
    else:
        yield own if own.get(schema.IN_GROUP) is None else None
