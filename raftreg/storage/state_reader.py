"""Read-only access to the log and the state of one LMDB commit, from any thread or process."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, cast

import lmdb
import msgpack

from raftreg.service import mapped_file
from raftreg.storage.errors import StoreError
from raftreg.storage.identity import NAMED_DATABASES_MAX, store_path
from raftreg.storage.meta_rows import GENERATION
from raftreg.storage.records import LogEntry, log_entry, log_key, unseal
from raftreg.storage.view import View


class StateReader:
    """A read-only view of the log and state at one LMDB commit. It pins pages of the file until it is closed."""

    def __init__(self, txn: lmdb.Transaction, log: Any, state: Any, closed: Callable[[], None]) -> None:
        self._txn = txn
        self._log = log
        self._state = state
        self._closed = closed

    def view(self) -> View:
        return View(self._txn, self._state)

    def log_entry(self, index: int) -> LogEntry:
        """Return the log entry at `index`. Raises StoreError if it is missing, and DamagedRecord if its checksum does
        not match.
        """
        stored = self._txn.get(log_key(index), db=self._log)
        if stored is None:
            raise StoreError(f"log entry {index} is not on disk although the state has applied it")
        return log_entry(log_key(index), stored)

    def rows(self) -> Iterator[tuple[bytes, bytes]]:
        """Return an iterator over all rows of the state in key order. It is LMDB's own, for speed with millions of
        rows.
        """
        return cast("Iterator[tuple[bytes, bytes]]", self._txn.cursor(db=self._state).iternext())

    def close(self) -> None:
        self._txn.abort()
        self._closed()


@contextmanager
def committed_state(data_dir: Path) -> Iterator[StateReader]:
    """Yield a reader of a store's latest checkpoint, for use outside the peer's process. It pins pages of the file
    until the block ends.
    """
    path = store_path(data_dir)
    with mapped_file.read_only(path, NAMED_DATABASES_MAX) as env, env.begin() as txn:
        meta, log = (env.open_db(name, txn=txn, create=False) for name in (b"meta", b"log"))
        row = txn.get(GENERATION, db=meta)
        generation = 1 if row is None else int(msgpack.unpackb(unseal(GENERATION, bytes(row))))
        state = env.open_db(b"state@%d" % generation, txn=txn, create=False)
        yield StateReader(txn, log, state, lambda: None)
