"""Writes and reads histories: the requests of clients and their responses, one JSON object per line.

An operation is an `invoke` event and at most one completion:

- `ok`    it succeeded, with the values of the response
- `fail`  it had no effect (a definite refusal)
- `info`  its outcome is unknown; an operation without completion counts as this

    {"type": "invoke", "operation": 7, "process": "ams-3", "kind": "create", "time": 1.25, "values": {"uuid": "..."}}
    {"type": "ok", "operation": 7, "time": 1.31, "values": {"number": 12}}

Times are seconds of one monotonic clock, so one process writes a history. The workloads define kinds and values; the
modules of the checker list those that they use.
"""

from __future__ import annotations

import contextlib
import json
import os
import threading
import time
from collections import deque
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from chaos import config

INVOKE = "invoke"
OK = "ok"
FAIL = "fail"
INFO = "info"
COMPLETIONS = (OK, FAIL, INFO)

# The process of all operations that record faults, and the kind of those that describe one step of a fault.
FAULTS_PROCESS = "faults"
STEP = "step"


class BadHistory(Exception):
    """A history is malformed, too large, or contradicts itself."""


@dataclass
class Operation:
    """One request in a history. `asked` has the values of the request, and `answered` those of the response.

    `completed` is infinite if the outcome is unknown.
    """

    number: int
    process: str
    kind: str
    invoked: float
    asked: dict[str, Any]
    outcome: str = INFO
    completed: float = float("inf")
    answered: dict[str, Any] = field(default_factory=dict)

    @property
    def acknowledged(self) -> bool:
        return self.outcome == OK

    @property
    def possible(self) -> bool:
        """Whether the operation succeeded or may have succeeded."""
        return self.outcome != FAIL

    @property
    def ended(self) -> float:
        """When the client learned the outcome or gave up; the time of invocation if neither is known."""
        if self.outcome == INFO:
            return float(self.answered.get("gave_up", self.invoked))
        return self.completed

    @property
    def is_at_zone(self) -> bool:
        """Whether the request went to a zone's Images API, and not directly to the registry."""
        return "gateway" in self.asked or self.kind == "upload"

    def precedes(self, other: Operation) -> bool:
        """Return whether this operation completed before `other` was invoked."""
        return self.completed < other.invoked

    def value(self, name: str) -> Any:
        """Return the named value of the response, or else of the request; None if neither has it."""
        return self.answered.get(name, self.asked.get(name))


class History:
    """The writer of a history file. Events are written unbuffered, so they survive a crash of the process."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._file = path.open("ab", buffering=0)
        self._lock = threading.Lock()
        self._events = 0
        self._last = 0
        self._open: dict[int, Operation] = {}
        self._watchers: list[deque[Operation]] = []

    def invoke(self, process: str, kind: str, **values: Any) -> int:
        """Record the beginning of an operation; returns its number."""
        with self._lock:
            self._last += 1
            event = {"type": INVOKE, "operation": self._last, "process": process, "kind": kind, "values": values}
            self._open[self._last] = Operation(self._last, process, kind, self._write(event), values)
            return self._last

    def ok(self, operation: int, **values: Any) -> None:
        """Record that the operation succeeded. Call this before its result is used."""
        self._complete(OK, operation, values)

    def fail(self, operation: int, **values: Any) -> None:
        """Record that the operation was refused and certainly had no effect."""
        self._complete(FAIL, operation, values)

    def info(self, operation: int, **values: Any) -> None:
        """Record that the operation's outcome is unknown: it may have taken effect."""
        self._complete(INFO, operation, values)

    @contextlib.contextmanager
    def watching(self) -> Iterator[deque[Operation]]:
        """Yield a queue to which each operation is appended that completes during the block."""
        completed = deque[Operation]()
        with self._lock:
            self._watchers.append(completed)
        try:
            yield completed
        finally:
            with self._lock:
                self._watchers = [watcher for watcher in self._watchers if watcher is not completed]

    def close(self) -> None:
        """Sync and close the file. Open operations keep an unknown outcome."""
        with self._lock:
            os.fsync(self._file.fileno())
            self._file.close()

    def _complete(self, kind: str, operation: int, values: dict[str, Any]) -> None:
        with self._lock:
            if operation not in self._open:
                raise BadHistory(f"operation {operation} was not invoked, or is already completed")
            completed = self._open.pop(operation)
            completed_at = self._write({"type": kind, "operation": operation, "values": values})
            _set_outcome(completed, kind, values, completed_at)
            for watcher in self._watchers:
                watcher.append(completed)

    def _write(self, event: dict[str, Any]) -> float:
        """Write an event with the current time, and return that time."""
        self._events += 1
        if self._events > config.HISTORY_EVENTS_MAX:
            raise BadHistory(f"{self.path} has {config.HISTORY_EVENTS_MAX} events, which is the limit; start a new one")
        now = time.monotonic()
        self._file.write(json.dumps(event | {"time": now}).encode() + b"\n")
        return now


def read(path: Path) -> list[Operation]:
    """Return the operations of a history file in the order of invocation. Raises BadHistory.

    An incomplete last line, as a killed writer leaves it, is ignored.
    """
    with path.open("rb") as file:
        return parse(line for line in file if line.endswith(b"\n"))


def parse(lines: Iterable[bytes]) -> list[Operation]:
    """Parse the JSON lines of a history into operations, in the order of invocation. Raises BadHistory."""
    operations: dict[int, Operation] = {}
    done: set[int] = set()
    for number, line in enumerate(lines, 1):
        if number > config.HISTORY_EVENTS_MAX or len(line) > config.HISTORY_LINE_BYTES_MAX:
            raise BadHistory(f"line {number}: the history has more events, or a longer line, than chaos.config allows")
        try:
            _add_event(json.loads(line), operations, done)
        except (ValueError, KeyError, TypeError, AttributeError, BadHistory) as error:
            raise BadHistory(f"line {number}: {error!r}") from error
    return list(operations.values())


def _add_event(event: dict[str, Any], operations: dict[int, Operation], done: set[int]) -> None:
    number = event["operation"]
    kind = event["type"]
    values = dict(event["values"])
    if kind == INVOKE:
        if number in operations:
            raise BadHistory(f"operation {number} is invoked twice")
        operations[number] = Operation(number, str(event["process"]), event["kind"], float(event["time"]), values)
        return
    if kind not in COMPLETIONS:
        raise BadHistory(f"event type {kind!r} is not one of {(INVOKE, *COMPLETIONS)}")
    if number not in operations or number in done:
        raise BadHistory(f"operation {number} is completed without an invocation, or twice")
    done.add(number)
    _set_outcome(operations[number], kind, values, float(event["time"]))


def _set_outcome(operation: Operation, outcome: str, values: dict[str, Any], at: float) -> None:
    operation.outcome = outcome
    operation.answered = values
    if outcome != INFO:
        operation.completed = at
