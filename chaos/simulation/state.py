"""A replicated state in LMDB without a peer. It applies commands and is validated after each entry."""

from __future__ import annotations

import uuid as uuids
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import lmdb

from raftreg.protocol.wire import pack
from raftreg.state import machine, queries
from raftreg.state.commands import CLOCK_STEP_MAX_US, NUMBER_MAX
from raftreg.state.schema import Image
from raftreg.state.tables import View

Document = dict[str, Any]

START_US = 1_700_000_000_000_000
CHAIN_START = bytes(16)


def uuid_of(alias: str) -> str:
    """The same UUID for the same alias, in every run."""
    return str(uuids.uuid5(uuids.NAMESPACE_OID, alias))


def no_defect(sentence: str) -> None:
    """Apply refuses a command that raises an unexpected exception. In a test that is a defect."""
    raise AssertionError(sentence)


class Life:
    """`do` applies one entry with the given commands. `now_us` is the time in the entry, in microseconds.

    `failed` gets a sentence about each command that raised an unexpected exception.
    """

    failed: Callable[[str], None] = staticmethod(no_defect)

    def __init__(self, view: View, *, validate: bool = True) -> None:
        self.view = view
        self.validate = validate
        self.now_us = START_US
        self.index = machine.applied_index(view)

    def do(self, *commands: Document) -> list[Document]:
        self.index += 1
        entry = pack([1, self.now_us, list(commands)])
        results: list[Any] = [*machine.apply(self.view, self.index, entry, self.failed)]
        if self.validate:
            machine.validate_state(self.view)
        return results

    def live_on(self, passed_us: int) -> None:
        """Let time pass with an entry now and then, none of which changes anything. Alone, `now_us` makes a jump."""
        while passed_us > 0:
            step = min(passed_us, CLOCK_STEP_MAX_US)
            self.now_us, passed_us = self.now_us + step, passed_us - step
            command = {"op": "delete_image", "image": {"number": NUMBER_MAX}}
            machine.apply(self.view, self.index + 1, pack([1, self.now_us, [command]]))
            self.index += 1

    def ok(self, command: Document) -> Document:
        """Apply a command that must succeed. Returns its value."""
        (result,) = self.do(command)
        assert "ok" in result, result
        value: Document = result["ok"]
        return value

    def refused(self, command: Document) -> Document:
        """Apply a command that must be refused. Returns the error."""
        (result,) = self.do(command)
        assert "error" in result, result
        error: Document = result["error"]
        assert error["message"], error
        return error

    def image(self, number: int) -> Image:
        """An image that must exist."""
        image = queries.get_image(self.view, {"number": number})
        assert image is not None
        assert "deleted" not in image
        return image

    def changes(self, after: int) -> list[Document]:
        """All change records after a revision."""
        changes: list[Any] = [*queries.changes_since(self.view, after, 1000, 1 << 24)]
        return changes

    def digest(self) -> str:
        return machine.digest(self.view)


@contextmanager
def a_state(directory: Path, name: str = "state") -> Iterator[View]:
    """An empty state in one write transaction, which is aborted at the end."""
    env = lmdb.open(str(directory / name), map_size=1 << 28, max_dbs=1, sync=False, subdir=True)
    try:
        db = env.open_db(b"state@1")
        txn = env.begin(write=True)
        try:
            yield View(txn, db, env=env)
        finally:
            txn.abort()
    finally:
        env.close()
