"""Publishes the results of a chaos run: on the terminal, as an HTML report, and as a summary for programs."""

from __future__ import annotations

import json
import os
import platform
import time
from collections import Counter
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path

from rich.console import Console

from chaos.checker.results import PASS
from chaos.checker.validators.catch_up import describe
from chaos.checker.validators.night import figures
from chaos.checkout import commit
from chaos.report import terminal, violations
from chaos.report.explanations import explain
from chaos.report.figures import FaultFigures
from chaos.report.logs import Logs
from chaos.report.page import Facts, Report, page
from chaos.report.timeline import build_timeline
from chaos.scenarios import LOGS_DIRECTORY, RunResult, tidy

REPORT_FILE = "report.html"
SUMMARY_FILE = "verdict.json"


@dataclass(frozen=True)
class Summary:
    """The verdict of a run, for programs.

    `guarantees` has the state of each guarantee. `violated_after_s` has the seconds from the start of the run to each
    guarantee's first violation, or None if no operation shows it.
    """

    result: str
    guarantees: dict[str, str]
    violated_after_s: dict[str, float | None]

    @classmethod
    def load(cls, directory: Path) -> Summary:
        return cls(**json.loads((directory / SUMMARY_FILE).read_text(encoding="utf-8")))


def publish(ran: RunResult, command: str) -> int:
    """Clean up a run's directory, write its report and summary, and print its results. Return the exit status."""
    directory = ran.plan.directory
    tidy(ran)
    logs = Logs(directory / LOGS_DIRECTORY, time.time() - time.monotonic())
    timeline = build_timeline(ran.operations, logs.read(ran.operations), ran.plan.shape.groups)
    explanations = explain(ran.checks, ran.operations, timeline, logs.read(ran.operations))
    measured = _measurements(ran)
    report = Report(ran.verdict, ran.checks, ran.operations, timeline, explanations, _facts(ran, command, measured))
    (directory / REPORT_FILE).write_text(page(report), encoding="utf-8")
    violations.write_excerpts(explanations, logs)
    (directory / SUMMARY_FILE).write_text(json.dumps(asdict(_summarize(report))), encoding="utf-8")
    _print_results(ran, report, measured)
    return report.verdict.exit_status


def _measurements(ran: RunResult) -> dict[str, str]:
    measured = figures(ran.operations, ran.evidence.night) if ran.evidence.night else {}
    for catch_up in ran.evidence.catch_ups:
        measured[f"link {ran.plan.shape.link}"] = describe(catch_up)
    return measured


def _summarize(report: Report) -> Summary:
    violated_after_s: dict[str, float | None] = {}
    for explanation in report.explanations:
        after_s = None if explanation.moment is None else explanation.moment - report.timeline.span.start
        violated_after_s.setdefault(explanation.check.guarantee, after_s)
    states = {guarantee.key: guarantee.state for guarantee in report.verdict.guarantees}
    return Summary(report.verdict.result, states, violated_after_s)


def _print_results(ran: RunResult, report: Report, measured: dict[str, str]) -> None:
    acknowledged = sum(operation.acknowledged for operation in ran.operations)
    print(f"{len(ran.operations)} operations, {acknowledged} acknowledged; {ran.proxy}")
    print(f"faults: {_count_faults(report.timeline.faults)}")
    for reason in dict.fromkeys(ran.left_out.values()):
        names = [name for name, why in ran.left_out.items() if why == reason]
        print(f"faults left out because {reason}: {', '.join(names)}")
    Console().print(terminal.table(report.verdict))
    for subject, text in measured.items():
        print(f"{subject}: {text}")
    for check in ran.checks:
        for sentence in check.unknown[:1]:
            print(f"undecided: {check.guarantee}, {check.name}: {sentence}")
    for explanation in report.explanations[:1]:
        print(terminal.describe_first(explanation, report.timeline))
    print(report.verdict.sentence)
    print(f"report: {ran.plan.directory / REPORT_FILE}")
    if report.verdict.result != PASS:
        print(f"to repeat: {report.facts.command}")
    print(f"verdict: {report.verdict.result}")


def _count_faults(faults: Sequence[FaultFigures]) -> str:
    counts = Counter(fault.name for fault in faults)
    return ", ".join(name if count == 1 else f"{name} ({count} times)" for name, count in counts.items()) or "none"


def _facts(ran: RunResult, command: str, measured: dict[str, str]) -> Facts:
    shape = ran.plan.shape
    details = {
        "cluster": f"{shape.peers} peers, {shape.observers} observers, zones {', '.join(shape.zones)}",
        "zones with three gateways": ", ".join(shape.groups) or "none",
        "links through": ran.proxy,
        "workloads": ", ".join(workload.name for workload in ran.plan.workloads) or "night",
        **measured,
        "left out": "; ".join(f"{name}: {reason}" for name, reason in ran.left_out.items()) or "nothing",
        "Python": platform.python_version(),
        "machine": f"{platform.system()} {platform.release()}, {os.cpu_count()} cores",
    }
    return Facts(ran.plan.seed, command, commit(), ran.plan.directory.name.split("-")[0], details)
