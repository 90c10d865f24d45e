"""The log of a group's database, whose entries a test applies."""

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import lmdb
import pytest

from raftreg.storage.view import View
from zonegw.group import state


class Log:
    """A fake of a group's Raft log over a real LMDB state. Entries wait until the test calls `commit_one`."""

    def __init__(self, view: View) -> None:
        self._view = view
        self._index = 0
        self.waiting: list[tuple[bytes, Callable[[Any], None]]] = []

    def view(self) -> View:
        return self._view

    def append(self, payload: bytes, done: Callable[[Any], None]) -> None:
        self.waiting.append((payload, done))

    def wake(self) -> None: ...

    def refusal(self) -> None: ...

    def free_bytes_of_others(self) -> int:
        return 0

    def damaged(self, table: str) -> None:
        raise AssertionError(table)

    def apply(self, payload: bytes | None) -> state.Changes | None:
        self._index += 1
        return state.apply(self._view, self._index, payload)

    def commit_one(self) -> None:
        payload, done = self.waiting.pop(0)
        done(self.apply(payload))


@pytest.fixture
def log(tmp_path: Path) -> Iterator[Log]:
    with lmdb.open(str(tmp_path / "state"), map_size=1 << 26) as env:
        database = env.open_db()
        with env.begin(write=True) as txn:
            yield Log(View(txn, database))
