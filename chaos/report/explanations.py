"""Explains the violations of a run: when each showed, what happened around it, and which log lines belong to it."""

from __future__ import annotations

import json
import math
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from chaos import config
from chaos.checker.history import FAIL, FAULTS_PROCESS, INFO, OK, Operation
from chaos.checker.results import Check, Violation
from chaos.report.logs import LogLine
from chaos.report.timeline import Event, Timeline

OUTCOME_WORDS = {OK: "done", FAIL: "failed", INFO: "unknown"}
_UUID = re.compile(r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}")
# Values that the report shows elsewhere, or that don't help a reader.
_HIDDEN = ("gateway", "peer", "zone", "gave_up", "request_id", "problem", "operations", "guarantee", "is_total")
_VALUE_CHARACTERS_MAX = 210
_HASH_CHARACTERS = 12
# Events and log lines are shown for this long before and after an operation.
_AROUND_S = 3.0
_EVENTS_MAX = 14
_LINES_OF_EACH_KIND_MAX = 8
# Loggers whose routine lines are about single images, and say nothing about a process's state.
_ROUTINE_LOGGERS = ("zonegw.blobs.", "zonegw.copies.", "zonegw.database.id_pool", "raftreg.raft.scrub")


@dataclass
class _NearestLines:
    """Keeps the log lines with the lowest rank out of any number of lines."""

    ranked: list[tuple[float, LogLine]] = field(default_factory=list)

    def add(self, rank: float, line: LogLine) -> None:
        self.ranked.append((rank, line))
        self.ranked.sort(key=lambda pair: pair[0])
        del self.ranked[_LINES_OF_EACH_KIND_MAX:]


@dataclass
class Explanation:
    """A violation with its context. `moment` is when it showed; None if no operation shows it.

    `operations` are in the order of invocation.
    """

    check: Check
    violation: Violation
    operations: Sequence[Operation]
    moment: float | None
    events: Sequence[Event]
    _mentions: _NearestLines = field(default_factory=_NearestLines)
    _state_changes: _NearestLines = field(default_factory=_NearestLines)

    @property
    def lines(self) -> list[LogLine]:
        """The log lines about the operations' images and requests, and about the processes' states at that time."""
        lines = [line for _, line in (*self._mentions.ranked, *self._state_changes.ranked)]
        return sorted(lines, key=lambda line: line.time)

    @property
    def identifiers(self) -> set[str]:
        """The UUIDs of the images and requests that the violation is about."""
        values = (str(operation.value(name)) for operation in self.operations for name in ("uuid", "request_id"))
        return set(_UUID.findall(" ".join([self.violation.sentence, *values])))

    def offer(self, line: LogLine, *, is_mention: bool) -> None:
        """Keep a log line if it is among the most relevant so far: those near the operations, and unusual ones."""
        distance_s = _distance_s(line.time, self.operations)
        is_error = line.level in ("ERROR", "CRITICAL")
        if is_mention:
            self._mentions.add(distance_s if _is_ordinary_request(line) else -1.0, line)
        elif distance_s <= _AROUND_S if self.operations else is_error:
            self._state_changes.add(distance_s - _AROUND_S * is_error, line)


def _is_ordinary_request(line: LogLine) -> bool:
    """Return whether a line is about a client's request with a usual result, and not, say, about a parked write."""
    return line.logger == "request" and " status=" in line.message and "outcome=failed" not in line.message


def explain(
    checks: Sequence[Check], operations: Sequence[Operation], timeline: Timeline, lines: Iterable[LogLine] = ()
) -> list[Explanation]:
    """Return the first REPORT_VIOLATIONS_MAX violations of each check with their context, all in order of time."""
    by_number = {operation.number: operation for operation in operations}
    events = timeline.events
    explanations = []
    for check in checks:
        of_check = [_explain_one(check, violation, by_number, events) for violation in check.shown]
        explanations += sorted(of_check, key=_order)[: config.REPORT_VIOLATIONS_MAX]
    if explanations:
        _attach_lines(explanations, lines)
    return sorted(explanations, key=_order)


def _order(explanation: Explanation) -> float:
    return math.inf if explanation.moment is None else explanation.moment


def _explain_one(
    check: Check, violation: Violation, by_number: Mapping[int, Operation], events: Sequence[Event]
) -> Explanation:
    numbers = list(dict.fromkeys(violation.operations))[-config.WINDOW_MAX :]
    operations = sorted((by_number[n] for n in numbers if n in by_number), key=lambda operation: operation.invoked)
    if not operations:
        return Explanation(check, violation, [], None, [])
    # The suite's own waits and final reads only confirm what a request had caused.
    requests = [
        operation for operation in operations if operation.process != FAULTS_PROCESS and "final" not in operation.asked
    ]
    moment = max(operation.ended for operation in requests or operations)
    first = operations[0].invoked
    near = [event for event in events if first - _AROUND_S <= event.time <= moment + _AROUND_S]
    nearest = sorted(near, key=lambda event: _distance_s(event.time, operations))[:_EVENTS_MAX]
    return Explanation(check, violation, operations, moment, sorted(nearest))


def _distance_s(time: float, operations: Sequence[Operation]) -> float:
    """Return the seconds between a time and the nearest start or end of an operation; 0 without operations."""
    moments = (moment for operation in operations for moment in (operation.invoked, operation.ended))
    return min((abs(time - moment) for moment in moments), default=0.0)


def _attach_lines(explanations: Sequence[Explanation], lines: Iterable[LogLine]) -> None:
    identifiers = [explanation.identifiers for explanation in explanations]
    all_identifiers = set[str]().union(*identifiers)
    for line in lines:
        mentioned = all_identifiers.intersection(_UUID.findall(line.message))
        is_routine = line.logger == "request" or (line.level != "ERROR" and line.logger.startswith(_ROUTINE_LOGGERS))
        if is_routine and not mentioned:
            continue
        for explanation, own in zip(explanations, identifiers, strict=True):
            is_mention = not mentioned.isdisjoint(own)
            if is_mention or not is_routine:
                explanation.offer(line, is_mention=is_mention)


def receiver_of(operation: Operation) -> str:
    """Return the gateway or peer to which a request went. The suite's own operations have none."""
    if operation.process == FAULTS_PROCESS:
        return ""
    if "peer" in operation.asked:
        return f"peer {operation.asked['peer']}"
    if "gateway" in operation.asked:
        return f"gateway {operation.asked['gateway']}"
    return "a gateway" if operation.is_at_zone else "the registry"


def describe_values(values: Mapping[str, Any]) -> str:
    """Return the values of a request or response as `name=value` words, within REPORT_VALUE_CHARACTERS_MAX."""
    words = [
        f"{name}={_shorten(json.dumps(value), _HASH_CHARACTERS if name == 'sha512' else _VALUE_CHARACTERS_MAX)}"
        for name, value in values.items()
        if name not in _HIDDEN and value is not None
    ]
    return _shorten(" ".join(words), config.REPORT_VALUE_CHARACTERS_MAX)


def _shorten(text: str, characters_max: int) -> str:
    return text if len(text) <= characters_max else f"{text[:characters_max]}…"
