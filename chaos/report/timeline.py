"""The faults and leaders of a run on one time axis, which begins with the history's first operation."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace

from chaos.checker.history import STEP, Operation
from chaos.report import figures
from chaos.report.figures import FaultFigures, Span
from chaos.report.logs import LogLine

REGISTRY = "registry"
# The messages of `raftreg.peer.leadership` and of `zonegw.group.roles`, and those with which a process starts.
_LEADERSHIP = re.compile(r"(?:term (?P<term>\d+): )?(?:(?P<leader>\S+) leads|no leader is known|\S+ no longer leads)")
_START = " listens on "


@dataclass(frozen=True)
class Tenure:
    """The time during which a process was the leader of a Raft cluster: of the registry, or of a zone's group."""

    cluster: str
    leader: str
    term: str | None
    began: float
    ended: float

    @property
    def label(self) -> str:
        """The leader's name, with its term if the log shows that."""
        return self.leader if self.term is None else f"{self.leader} (term {self.term})"


@dataclass(frozen=True, order=True)
class Event:
    time: float
    text: str


@dataclass(frozen=True)
class Timeline:
    """What happened to the cluster during a run. All times are those of the history's clock."""

    span: Span
    faults: Sequence[FaultFigures]
    steps: Sequence[Event]
    tenures: Sequence[Tenure]

    def format(self, moment: float) -> str:
        """Return a time as it appears everywhere in the report: in seconds since the start of the run."""
        return f"{moment - self.span.start:.3f} s"

    @property
    def events(self) -> list[Event]:
        """The beginnings, steps and ends of faults, and the elections, in order."""
        events = list(self.steps)
        for fault in self.faults:
            events.append(Event(fault.began, f"fault {fault.name} begins: {fault.detail}"))
            events.append(Event(fault.ended, f"fault {fault.name} is healed"))
        elected = (tenure for tenure in self.tenures if tenure.began >= self.span.start)
        events += (Event(tenure.began, f"{tenure.label} is elected leader") for tenure in elected)
        return sorted(events)

    def describe_faults(self, moment: float) -> str:
        """Return the faults that were in force at a time, or else the last one before it."""
        if current := [fault for fault in self.faults if fault.began <= moment <= fault.ended]:
            steps = [step.text for step in self.steps if current[0].began <= step.time <= moment]
            parts = [f"{fault.name} ({fault.detail})" for fault in current]
            return "; ".join([*parts, *(f"last step: {text}" for text in steps[-1:])])
        if earlier := [fault for fault in self.faults if fault.ended < moment]:
            return f"none; {earlier[-1].name} was healed {moment - earlier[-1].ended:.1f} s earlier"
        return "none so far"

    def describe_leaders(self, moment: float) -> str:
        """Return the leader of the registry at a time, and those of any groups."""
        current = {tenure.cluster: tenure for tenure in self.tenures if tenure.began <= moment < tenure.ended}
        leaders = [tenure.label for tenure in current.values()]
        if REGISTRY not in current:
            leaders.insert(0, "none" if self.tenures else "unknown")
        return ", ".join(leaders)


def build_timeline(
    operations: Sequence[Operation], lines: Iterable[LogLine] = (), groups: Sequence[str] = ()
) -> Timeline:
    """Return the timeline of a run from its history and its log lines. `groups` are the zones that have a group."""
    span = figures.span(operations)
    steps = [operation for operation in operations if operation.kind == STEP]
    claims = _claims(lines, steps, groups, span.end)
    # Stopping the cluster causes further elections.
    tenures = _cut_at_successors([claim for claim in claims if claim.began <= span.end])
    events = [Event(step.invoked, step.asked["text"]) for step in steps]
    return Timeline(span, figures.faults(operations), events, tenures)


def _claims(lines: Iterable[LogLine], steps: Sequence[Operation], groups: Sequence[str], end: float) -> list[Tenure]:
    """Return the times during which each process took itself for the leader."""
    claims: list[Tenure] = []
    open_claim: dict[str, int] = {}
    last_line_at: dict[str, float] = {}
    for line in lines:
        process = line.process
        leadership = _LEADERSHIP.match(line.message)
        is_start = line.logger.endswith(".main") and _START in line.message
        if (leadership or is_start) and process in open_claim:
            position = open_claim.pop(process)
            ended = _killed_at(line, last_line_at[process], steps) if is_start else line.time
            claims[position] = replace(claims[position], ended=ended)
        if leadership and leadership["leader"] == process:
            cluster = next((zone for zone in groups if process.startswith(f"{zone}-")), REGISTRY)
            open_claim[process] = len(claims)
            claims.append(Tenure(cluster, process, leadership["term"], line.time, max(end, line.time)))
        last_line_at[process] = line.time
    return claims


def _killed_at(restart: LogLine, last_line_at: float, steps: Sequence[Operation]) -> float:
    """Return when a process ended before its `restart`: at the step that killed it, or else with its last log line."""
    kills = (step.invoked for step in steps if restart.process in step.asked["killed"])
    return next((time for time in kills if last_line_at <= time <= restart.time), last_line_at)


def _cut_at_successors(claims: Sequence[Tenure]) -> list[Tenure]:
    """End each claim at the next election in its cluster, which a paused or partitioned leader notices only later."""
    tenures: list[Tenure] = []
    next_began: dict[str, float] = {}
    for claim in sorted(claims, key=lambda claim: claim.began, reverse=True):
        tenures.append(replace(claim, ended=min(claim.ended, next_began.get(claim.cluster, claim.ended))))
        next_began[claim.cluster] = claim.began
    return tenures[::-1]
