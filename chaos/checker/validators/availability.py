"""Checks that the healthy parts of a cluster keep serving while only a minority is impaired.

An `expectation` operation lasts while a gray fault is in force. It has the `fault`, the `service` that must go on, and
the longest pause that is allowed, `pause_max_s`. Each `probe` operation is one attempt to use a `service`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from itertools import pairwise

from chaos.checker.history import Operation
from chaos.checker.results import NOTHING, Check
from chaos.checker.validators.overload import OVERLOAD

EXPECTATION = "expectation"
PROBE = "probe"
COLD_START = "cold-start"
"""The beginning of the names of the faults that restart a partitioned zone with a wrong date."""


def check_availability(operations: Sequence[Operation]) -> list[Check]:
    """Check that no probed service paused for longer than allowed, during gray faults (partial failures), during
    overload, and after a cold start. Returns no check for a kind of fault that the run lacks.
    """
    gray = Check("healthy parts serve while others are impaired", "P9")
    overload = Check("light callers are served during overload", "P14")
    cold_start = Check("a partitioned zone serves after a start with a wrong date", "P6")
    probes = [operation for operation in operations if operation.kind == PROBE]
    for operation in operations:
        if operation.kind == EXPECTATION:
            fault = operation.asked["fault"]
            if fault.startswith(COLD_START):
                _check_expectation(cold_start, operation, probes)
            else:
                _check_expectation(overload if fault == OVERLOAD else gray, operation, probes)
    return [check for check in (gray, overload, cold_start) if check.result != NOTHING]


def longest_pause_s(began: float, successes: Sequence[float], ended: float) -> float:
    """Return the longest time between `began` and `ended` without a success. All three are times of one clock."""
    within = sorted(moment for moment in successes if began < moment < ended)
    return max(later - earlier for earlier, later in pairwise([began, *within, ended]))


def _check_expectation(check: Check, expectation: Operation, all_probes: Sequence[Operation]) -> None:
    service = expectation.asked["service"]
    allowed_s = expectation.asked["pause_max_s"]
    subject = f"{expectation.asked['fault']}: {service}"
    began = expectation.invoked
    ended = expectation.completed
    if not expectation.acknowledged or ended - began <= allowed_s:
        check.unknown.append(f"{subject}: not observed for longer than the allowed pause of {allowed_s:g} s")
        return
    probes = [probe for probe in all_probes if probe.asked["service"] == service and began <= probe.invoked < ended]
    pause_s = longest_pause_s(began, [probe.completed for probe in probes if probe.acknowledged], ended)
    outcomes = Counter(probe.outcome for probe in probes)
    sentence = f"{subject}: no success for {pause_s:.1f} s, and the limit is {allowed_s:g} s; probes: {dict(outcomes)}"
    if pause_s <= allowed_s:
        check.accept(*(probe.number for probe in probes))
    else:
        check.reject(sentence, expectation.number)
