"""Publishes the results of the alerts workload: on the terminal, as an HTML page, and as JSON."""

from __future__ import annotations

import json
import shutil
from dataclasses import asdict
from html import escape
from pathlib import Path

from chaos.alerts.scenario import Results
from chaos.checker.notifications import Observation, find_violations
from chaos.checker.results import FAIL, NOTHING, PASS
from chaos.publish import REPORT_FILE
from chaos.report import markup
from chaos.scenarios import CLUSTER_DIRECTORY, LOGS_DIRECTORY

OBSERVATIONS_FILE = "incidents.json"
_HEADS = ("incident", "clients", "notification", "other alerts that fired", "result")


def print_observation(observed: Observation) -> None:
    """Print the result of one incident, and its violations."""
    violations = find_violations(observed)
    summary = f"{_describe_notification(observed)}; {_describe_clients(observed)}"
    print(f"{FAIL if violations else PASS}  {observed.incident}: {summary}", flush=True)
    for violation in violations:
        print(f"      {violation}", flush=True)


def publish(results: Results, directory: Path, command: str) -> int:
    """Write a run's report, print its verdict, and return the exit status. A passed run's cluster is deleted."""
    verdict = PASS if results.observations else NOTHING
    if any(map(find_violations, results.observations)):
        verdict = FAIL
    (directory / CLUSTER_DIRECTORY / LOGS_DIRECTORY).rename(directory / LOGS_DIRECTORY)
    if verdict != FAIL:
        shutil.rmtree(directory / CLUSTER_DIRECTORY)
    (directory / OBSERVATIONS_FILE).write_text(json.dumps(asdict(results)), encoding="utf-8")
    (directory / REPORT_FILE).write_text(_page(results, verdict, command), encoding="utf-8")
    for line in _describe_left_out(results):
        print(line)
    print(f"report: {directory / REPORT_FILE}")
    if verdict != PASS:
        print(f"to repeat: {command}")
    print(f"verdict: {verdict}")
    return 0 if verdict == PASS else 1


def _page(results: Results, verdict: str, command: str) -> str:
    title = f"Alerts under real faults: {verdict}"
    parts = [f"<h1>{escape(title)}</h1>", markup.table(_HEADS, map(_row, results.observations))]
    parts += [f"<p>{escape(line)}</p>" for line in _describe_left_out(results)]
    parts.append(f"<p>To repeat: {markup.code(command)}</p>")
    return markup.document(title, "\n".join(parts))


def _row(observed: Observation) -> list[str]:
    violations = find_violations(observed)
    others = ", ".join(alert for alert in observed.fired if alert != observed.expected.alert)
    cells = (observed.incident, _describe_clients(observed), _describe_notification(observed), others)
    result = markup.span("broken", "; ".join(violations)) if violations else markup.span("pass", PASS)
    return [*map(escape, cells), result]


def _describe_clients(observed: Observation) -> str:
    refused = [f"{client} refused ({failure})" for client, failure in observed.refused.items()]
    return ", ".join(refused) or "clients served"


def _describe_notification(observed: Observation) -> str:
    notification = observed.announcement
    if notification is None:
        return f"no {observed.expected.alert or 'notification expected'}"
    delay = "" if notification.shipped_s is None else f" after {notification.shipped_s / 60:.1f} shipped minutes"
    return f"{notification.alert} ({notification.severity}){delay}"


def _describe_left_out(results: Results) -> list[str]:
    lines = []
    for reason in dict.fromkeys(results.left_out.values()):
        names = [name for name, why in results.left_out.items() if why == reason]
        lines.append(f"incidents left out because {reason}: {', '.join(names)}")
    return lines
