"""Runs the registry's state machine on LMDB without Raft, for tests and fuzzers."""

from __future__ import annotations

import uuid as uuids
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import lmdb

from raftreg.model.feature_levels import FEATURE_LEVEL
from raftreg.protocol.wire import pack
from raftreg.state import machine, queries
from raftreg.state.encoding.tables import View, read_head, write_head
from raftreg.state.limits import CLOCK_STEP_MAX_US
from raftreg.state.schema import Image
from raftreg.state.validators.values import NUMBER_MAX

Document = dict[str, Any]

START_US = 1_700_000_000_000_000
CHAIN_START = bytes(16)


def uuid_of(alias: str) -> str:
    """Return a UUID derived from `alias`, which is the same in every run."""
    return str(uuids.uuid5(uuids.NAMESPACE_OID, alias))


def no_defect(sentence: str) -> None:
    """Fail the test when a command raises an unexpected exception, which the state machine would turn into a
    refusal.
    """
    raise AssertionError(sentence)


class Life:
    """A test driver of the registry's state machine, which applies commands without Raft and validates the state.

    `do` applies one log entry, whose time is `now_us`. `failed` is called with a description of each command that
    raised an unexpected exception.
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

    def advance_clock(self, passed_us: int) -> None:
        """Advance the state's clock by `passed_us`, in small steps with entries that change no image.

        Setting `now_us` directly would look like a clock jump.
        """
        while passed_us > 0:
            step = min(passed_us, CLOCK_STEP_MAX_US)
            self.now_us += step
            passed_us -= step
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
        """Return the image with this number, and assert that it exists and is not deleted."""
        image = queries.get_image(self.view, {"number": number})
        assert image is not None
        assert "deleted" not in image
        return image

    def changes(self, after: int) -> list[Document]:
        """Return the change records after a revision, up to 1,000."""
        changes: list[Any] = [*queries.changes_since(self.view, after, 1000, 1 << 24)]
        return changes

    def digest(self) -> str:
        return machine.digest(self.view)


@contextmanager
def a_state(directory: Path, name: str = "state", *, level: int | None = FEATURE_LEVEL) -> Iterator[View]:
    """Yield a view of an empty registry state at `level`, in a transaction that is aborted after the block.

    With a `level` of None, the state has no row at all, as at the beginning of an earlier release's log.
    """
    env = lmdb.open(str(directory / name), map_size=1 << 28, max_dbs=1, sync=False, subdir=True)
    try:
        db = env.open_db(b"state@1")
        txn = env.begin(write=True)
        try:
            view = View(txn, db, env=env)
            if level is not None:
                head = read_head(view)
                head.level = level
                write_head(view, head)
            yield view
        finally:
            txn.abort()
    finally:
        env.close()
