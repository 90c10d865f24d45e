"""Aggregates a history for the report: requests by time bucket, and the pauses that each fault caused.

The numbers of buckets, clients and faults are limited, so that the report of a long run stays small.
"""

from __future__ import annotations

import statistics
from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from itertools import pairwise

from chaos import config
from chaos.checker.history import FAIL, FAULTS_PROCESS, INFO, OK, Operation
from chaos.checker.validators.availability import EXPECTATION, PROBE
from chaos.checker.validators.offline import FAULT

OUTCOMES = (OK, FAIL, INFO)


def is_request(operation: Operation) -> bool:
    """Return whether the report counts the operation as a client request: faults, probes and changefeed reads don't."""
    return operation.process != FAULTS_PROCESS and operation.kind not in (EXPECTATION, PROBE, "feed")


def target(operation: Operation) -> str:
    """Return the name of the gateway that the operation records as its receiver, or else "registry"."""
    return str(operation.asked.get("gateway", "registry"))


@dataclass
class Bucket:
    """The requests that ended in one time interval: their counts by outcome, and the latencies of the successful
    ones.
    """

    counts: dict[str, int] = field(default_factory=lambda: dict.fromkeys(OUTCOMES, 0))
    latencies: list[float] = field(default_factory=list)

    def quantile(self, part: float) -> float | None:
        """Return the latency quantile `part` (0 to 1) of the acknowledged requests, in seconds; None if there are
        none.
        """
        ordered = sorted(self.latencies)
        return ordered[min(len(ordered) - 1, int(part * len(ordered)))] if ordered else None


@dataclass(frozen=True)
class Span:
    """The time range of a run on the history's clock, divided into equal buckets."""

    start: float
    end: float
    buckets: int

    @property
    def width(self) -> float:
        return max(self.end - self.start, 1e-3) / self.buckets

    def bucket(self, moment: float) -> int:
        return min(self.buckets - 1, max(0, int((moment - self.start) / self.width)))


def span(operations: Sequence[Operation]) -> Span:
    """Return the time range from the first invocation to the end of the last request, divided into buckets for
    charts.
    """
    start = min((operation.invoked for operation in operations), default=0.0)
    end = max((operation.ended for operation in operations if is_request(operation)), default=start + 1.0)
    wanted = int((end - start) / config.REPORT_BUCKET_MIN_S)
    return Span(start, end, min(config.REPORT_BUCKETS_MAX, max(1, wanted)))


def buckets(operations: Iterable[Operation], over: Span) -> list[Bucket]:
    """Group the client requests into buckets by the time at which they ended."""
    result = [Bucket() for _ in range(over.buckets)]
    for operation in filter(is_request, operations):
        bucket = result[over.bucket(operation.ended)]
        bucket.counts[operation.outcome] += 1
        if operation.acknowledged:
            bucket.latencies.append(operation.completed - operation.invoked)
    return result


def by_client(operations: Iterable[Operation], over: Span) -> dict[str, list[str | None]]:
    """Return, for each client and time bucket, the worst outcome of its requests: info, fail, ok, or None if it was
    idle.

    Clients beyond REPORT_CLIENTS_MAX share one row.
    """
    rows: dict[str, list[str | None]] = {}
    for operation in filter(is_request, operations):
        name = operation.process
        if name not in rows and len(rows) >= config.REPORT_CLIENTS_MAX:
            name = "(others)"
        row = rows.setdefault(name, [None] * over.buckets)
        for position in range(over.bucket(operation.invoked), over.bucket(operation.ended) + 1):
            row[position] = _worse(row[position], operation.outcome)
    return rows


def _worse(outcome: str | None, other: str) -> str:
    return other if outcome is None else max(outcome, other, key=OUTCOMES.index)


@dataclass(frozen=True)
class FaultFigures:
    """The effect of one fault on clients. Times are in seconds, and a target is a gateway or the registry.

    `counts`: the requests that ended during the fault, by outcome.
    `pauses`: for each target, the longest time without an acknowledgement that overlaps the fault.
    `recovery`: the time from the start of healing until a later request was acknowledged, at the slowest target.
    """

    name: str
    detail: str
    began: float
    ended: float
    counts: dict[str, int]
    pauses: dict[str, float]
    recovery: float | None


def faults(operations: Sequence[Operation]) -> list[FaultFigures]:
    """Return the effect on clients of each of the history's first REPORT_FAULTS_MAX faults, in order."""
    requests = [operation for operation in operations if is_request(operation)]
    last = max((operation.ended for operation in requests), default=0.0)
    acknowledged: dict[str, list[Operation]] = defaultdict(list)
    for request in requests:
        if request.acknowledged:
            acknowledged[target(request)].append(request)
    for successes in acknowledged.values():
        successes.sort(key=lambda operation: operation.completed)
    shown = [operation for operation in operations if operation.kind == FAULT][: config.REPORT_FAULTS_MAX]
    return [_fault(fault, requests, acknowledged, last) for fault in shown]


def _fault(
    fault: Operation, requests: Sequence[Operation], acknowledged: dict[str, list[Operation]], last: float
) -> FaultFigures:
    began = float(fault.asked.get("began", fault.invoked))
    until = min(fault.completed, last)
    counts = dict.fromkeys(OUTCOMES, 0)
    for request in requests:
        if began <= request.ended <= until:
            counts[request.outcome] += 1
    pauses = {
        name: _longest_pause([operation.completed for operation in successes], began, until)
        for name, successes in acknowledged.items()
    }
    recoveries = [_recovery(successes, until) for successes in acknowledged.values()]
    known = [recovery for recovery in recoveries if recovery is not None]
    return FaultFigures(
        str(fault.asked.get("name", "fault")),
        str(fault.asked.get("detail", "")),
        began,
        until,
        counts,
        pauses,
        max(known) if known else None,
    )


def _longest_pause(moments: Sequence[float], began: float, until: float) -> float:
    """Return the longest gap between consecutive `moments` that overlaps the time from `began` to `until`."""
    first = max(0, bisect_left(moments, began) - 1)
    past = bisect_right(moments, until) + 1
    within = moments[first:past]
    return max((later - earlier for earlier, later in pairwise(within)), default=0.0)


def _recovery(successes: Sequence[Operation], healed: float) -> float | None:
    return next((operation.completed - healed for operation in successes if operation.invoked >= healed), None)


def totals(operations: Iterable[Operation]) -> dict[str, dict[str, int]]:
    """Count the client requests by kind and outcome."""
    counts: dict[str, dict[str, int]] = {}
    for operation in filter(is_request, operations):
        counts.setdefault(operation.kind, dict.fromkeys(OUTCOMES, 0))[operation.outcome] += 1
    return counts


def median_ms(operations: Iterable[Operation], kind: str) -> float | None:
    """Return the median latency in milliseconds of the acknowledged requests of one kind; None if there are none."""
    took = [
        operation.completed - operation.invoked
        for operation in operations
        if operation.kind == kind and operation.acknowledged
    ]
    return statistics.median(took) * 1000 if took else None
