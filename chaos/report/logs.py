"""Reads the logs of a run's peers and gateways, and converts their timestamps to the history's clock."""

from __future__ import annotations

import math
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path

from chaos.checker.history import Operation
from chaos.checker.validators.offline import FAULT

# The start of a line in `raftreg.service.log_output.TextLines`.
_START = re.compile(r"(\d{4}-\d\d-\d\d \d\d:\d\d:\d\d,\d{3}) \S+ ([A-Z]+) (\S+): ")
# A line may be written this much out of order, and a clock fault may be recorded this much after it began.
_SLACK_S = 1.0


@dataclass(frozen=True)
class LogLine:
    """One line of a process's log. `number` counts from 1, and `time` is on the history's clock."""

    process: str
    number: int
    time: float
    level: str
    logger: str
    message: str


@dataclass(frozen=True)
class Logs:
    """The logs in a directory. `wall_offset_s` is the wall clock minus the history's clock, without any fault."""

    directory: Path
    wall_offset_s: float

    def path(self, process: str) -> Path:
        return self.directory / f"{process}.log"

    def read(self, operations: Sequence[Operation]) -> Iterator[LogLine]:
        """Yield the lines of all peers and gateways, process by process. `operations` show the faults of clocks."""
        shifts = [operation for operation in operations if operation.kind == FAULT and operation.asked.get("clock")]
        for path in sorted(self.directory.glob("*.log")):
            names = path.stem, path.stem[:-1]  # a peer of a group has its gateway's name and a letter
            yield from self._read_one(path, [shift for shift in shifts if shift.asked["clock"][0] in names])

    def _read_one(self, path: Path, shifts: Sequence[Operation]) -> Iterator[LogLine]:
        """Yield the lines of one log, without indented tracebacks.

        A line without a timestamp, such as the last words of a process, counts as an error at the previous line's time.
        """
        time = -math.inf
        with path.open(encoding="utf-8", errors="replace") as file:
            for number, text in enumerate(file, 1):
                if start := _START.match(text):
                    written = datetime.fromisoformat(start[1]).timestamp() - self.wall_offset_s
                    time = _undo_shift(written, time, shifts)
                    yield LogLine(path.stem, number, time, start[2], start[3], text[start.end() :].rstrip())
                elif time > -math.inf and not text[0].isspace():
                    yield LogLine(path.stem, number, time, "ERROR", "stderr", text.rstrip())


def _undo_shift(written: float, previous: float, shifts: Sequence[Operation]) -> float:
    """Return the true time of a timestamp that a clock fault may have shifted: the earliest possible one that doesn't
    lie before the `previous` line.
    """
    candidates = [written]
    for shift in shifts:
        unshifted = written - shift.asked["clock"][1]
        if shift.invoked - _SLACK_S <= unshifted <= shift.completed + _SLACK_S:
            candidates.append(unshifted)
    return min((time for time in candidates if time >= previous - _SLACK_S), default=written)
