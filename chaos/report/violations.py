"""Renders the explanations of violations as HTML, and the pages with the parts of the logs that they link to."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Sequence
from html import escape

from chaos.checker.history import Operation
from chaos.checker.results import Check
from chaos.checker.verdict import GUARANTEES
from chaos.report import charts, markup
from chaos.report.explanations import OUTCOME_WORDS, Explanation, describe_values, receiver_of
from chaos.report.logs import LogLine, Logs
from chaos.report.timeline import Timeline

# An excerpt has this many lines before and after each line that the report quotes.
_CONTEXT_LINES = 40
_QUOTED_CHARACTERS_MAX = 320
# Fields of the request log that don't help to understand a violation.
_NOISE = re.compile(r"^request | (?:request_id|client|api|user|project|received_bytes)=\S+")
_ADVICE = (
    '<p class="soft">The earliest comes first; later ones are often its consequences. A lost or parked write is placed '
    "at its acknowledgement, so look for the cause in the events after it.</p>"
)
_NOT_IN_XML = re.compile("[\x00-\x08\x0b-\x1f]")


def render(checks: Sequence[Check], explanations: Sequence[Explanation], run: Timeline) -> str:
    """Render a section for each check with violations, the earliest first, and then the undecided cases."""
    by_check: dict[str, list[tuple[int, Explanation]]] = defaultdict(list)
    for number, explanation in enumerate(explanations, 1):
        by_check[explanation.check.name].append((number, explanation))
    sections = [_section(numbered, run) for numbered in by_check.values()]
    for check in checks:
        sections += [f"<p>Undecided: {escape(check.name)}: {escape(reason)}</p>" for reason in check.unknown]
    return f"<h2>Violations</h2>{_ADVICE}{''.join(sections)}" if explanations else "".join(sections)


def _section(numbered: Sequence[tuple[int, Explanation]], run: Timeline) -> str:
    """Render the violations of one check. Only the first is unfolded."""
    (number, first), *others = numbered
    check = first.check
    heading = f"{check.guarantee} ({GUARANTEES[check.guarantee]}). Failed check: {check.name}"
    parts = [f'<section><h3 id="violation-{number}">{escape(heading)}</h3>{_violation(first, run)}']
    for number, other in others:
        when = "" if other.moment is None else f" at {run.format(other.moment)}"
        summary = f'<summary id="violation-{number}">Another violation{when}</summary>'
        parts.append(f"<details>{summary}{_violation(other, run)}</details>")
    if (hidden := check.violations - len(numbered)) > 0:
        parts.append(f"<p>… and {hidden} more.</p>")
    return f"{''.join(parts)}</section>"


def _violation(explanation: Explanation, run: Timeline) -> str:
    parts = [f'<p class="broken">{escape(explanation.violation.sentence)}</p>']
    if explanation.moment is not None:
        heads = ("operation", "from", "to", "client", "request", "response", "leader")
        parts.append(charts.window(explanation.operations, run))
        parts.append(markup.table(heads, (_operation(operation, run) for operation in explanation.operations)))
        parts.append(
            f"<p>At {run.format(explanation.moment)}. "
            f"Fault: {escape(run.describe_faults(explanation.moment))}. "
            f"Leader: {escape(run.describe_leaders(explanation.moment))}.</p>"
        )
    if explanation.events:
        events = ((run.format(event.time), escape(event.text)) for event in explanation.events)
        parts.append(f"<h4>Faults and elections around that time</h4>{markup.table((), events)}")
    if lines := explanation.lines:
        parts.append(f"<h4>Log lines</h4>{markup.table((), (_line(line, run) for line in lines))}")
    return "".join(parts)


def _operation(operation: Operation, run: Timeline) -> tuple[str, ...]:
    receiver = receiver_of(operation)
    return (
        f"{operation.number} {escape(operation.kind)}",
        markup.span("time", run.format(operation.invoked)),
        markup.span("time", run.format(operation.ended)),
        escape(f"{operation.process}, to {receiver}" if receiver else "the suite"),
        markup.code(describe_values(operation.asked)),
        f"{OUTCOME_WORDS[operation.outcome]} {markup.code(describe_values(operation.answered))}",
        markup.span("time", run.describe_leaders(operation.ended)),
    )


def _line(line: LogLine, run: Timeline) -> tuple[str, ...]:
    process = escape(line.process)
    link = f'<a class="time" href="logs/{process}.html#L{line.number}">{process}.log:{line.number}</a>'
    message = _NOT_IN_XML.sub("", _NOISE.sub("", line.message))[:_QUOTED_CHARACTERS_MAX]
    return run.format(line.time), link, markup.code(f"{line.level} {line.logger}: {message}")


def write_excerpts(explanations: Sequence[Explanation], logs: Logs) -> None:
    """Write a page beside each log that the explanations quote, with the quoted lines and those around them."""
    shown: dict[str, set[int]] = defaultdict(set)
    for explanation in explanations:
        for line in explanation.lines:
            shown[line.process].update(range(line.number - _CONTEXT_LINES, line.number + _CONTEXT_LINES + 1))
    for process, numbers in shown.items():
        path = logs.path(process)
        parts = []
        with path.open(encoding="utf-8", errors="replace") as file:
            for number, text in enumerate(file, 1):
                if number in numbers:
                    parts.append(f'<span id="L{number}">{number}  {escape(_NOT_IN_XML.sub("", text))}</span>')
                elif number - 1 in numbers:
                    parts.append("…\n")
        name = escape(path.name)
        body = f'<h1>Excerpts of <a href="{name}">{name}</a></h1><pre>{"".join(parts)}</pre>'
        path.with_suffix(".html").write_text(markup.document(f"Excerpts of {path.name}", body), encoding="utf-8")
