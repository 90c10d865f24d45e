"""The report of a run as one HTML page.

The page begins with the verdict and the guarantees. The timeline, the violations, the faults with their pauses, the
checks and the command that repeats the run follow. All its times count from the start of the run.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from html import escape
from string import Template

from chaos.checker.history import Operation
from chaos.checker.results import FAIL, PASS, UNKNOWN, Check
from chaos.checker.verdict import HELD, INCONCLUSIVE, UNDECIDED, VIOLATED, Verdict
from chaos.report import charts, figures, markup, violations
from chaos.report.explanations import Explanation
from chaos.report.timeline import Timeline

# The CSS class of each result of a run, a guarantee or a check.
_CSS = {
    PASS: "pass",
    HELD: "pass",
    FAIL: "broken",
    VIOLATED: "broken",
    UNKNOWN: "undecided",
    UNDECIDED: "undecided",
    INCONCLUSIVE: "undecided",
}


@dataclass(frozen=True)
class Facts:
    """The facts that identify a run and let a reader repeat it. `details` are further rows of the report, by label."""

    seed: int
    command: str
    commit: str
    began: str
    details: dict[str, str] = field(default_factory=dict)


@dataclass(frozen=True)
class Report:
    """Everything that the page of a run shows."""

    verdict: Verdict
    checks: Sequence[Check]
    operations: Sequence[Operation]
    timeline: Timeline
    explanations: Sequence[Explanation]
    facts: Facts


def page(report: Report) -> str:
    """Render a run's report as an HTML page. Only its links to log lines lead to other files."""
    verdict = report.verdict
    run = report.timeline
    buckets = figures.buckets(report.operations, run.span)
    body = _BODY.substitute(
        verdict=escape(verdict.sentence),
        result=_CSS.get(verdict.result, "nothing"),
        guarantees=_guarantees(verdict),
        overview=charts.overview(run, report.explanations),
        throughput=charts.throughput(buckets, run.span, run.faults),
        violations=violations.render(report.checks, report.explanations, run),
        faults=_faults(run),
        events=markup.table((), ((run.format(event.time), escape(event.text)) for event in run.events)),
        latency=charts.latency(buckets, run.span, run.faults),
        clients=charts.timeline(figures.by_client(report.operations, run.span), run.span, run.faults),
        totals=_totals(report.operations),
        checks=_checks(report.checks),
        facts=_facts(report.facts),
        command=escape(report.facts.command),
    )
    return markup.document(f"Chaos run, seed {report.facts.seed}: {verdict.sentence}", body)


def _result(result: str) -> str:
    return markup.span(_CSS.get(result, "nothing"), result)


def _guarantees(verdict: Verdict) -> str:
    rows = (
        (
            guarantee.key,
            escape(guarantee.title),
            _result(guarantee.state),
            f"{guarantee.operations:,}",
            f"{guarantee.violations:,}",
        )
        for guarantee in verdict.guarantees
    )
    return markup.table(("", "guarantee", "result", "operations", "violations"), rows)


def _checks(checks: Sequence[Check]) -> str:
    rows = (
        (
            escape(check.guarantee),
            escape(f"{check.name} *" if check.is_partial else check.name),
            _result(check.result),
            str(check.verified),
            str(check.violations),
        )
        for check in sorted(checks, key=lambda check: (len(check.guarantee), check.guarantee))
    )
    return markup.table(("guarantee", "check", "result", "verified cases", "violations"), rows)


def _faults(run: Timeline) -> str:
    if not run.faults:
        return "<p>No fault was injected.</p>"
    targets = sorted({name for fault in run.faults for name in fault.pauses})
    rows = (
        (
            run.format(fault.began),
            escape(fault.name),
            escape(fault.detail),
            f"{fault.ended - fault.began:.1f} s",
            *(str(fault.counts[outcome]) for outcome in figures.OUTCOMES),
            *(f"{fault.pauses.get(name, 0.0):.2f} s" for name in targets),
            "–" if fault.recovery is None else f"{fault.recovery:.2f} s",
        )
        for fault in run.faults
    )
    heads = (
        *("at", "fault", "target", "lasted", "done", "failed", "unknown"),
        *(f"pause {name}" for name in targets),
        "next success after healing",
    )
    return markup.table(heads, rows)


def _totals(operations: Sequence[Operation]) -> str:
    rows = []
    for kind, counts in sorted(figures.totals(operations).items()):
        median = figures.median_ms(operations, kind)
        rows.append(
            (
                escape(kind),
                *(str(counts[outcome]) for outcome in figures.OUTCOMES),
                "–" if median is None else f"{median:.1f} ms",
            )
        )
    return markup.table(("operation", "done", "failed", "unknown", "median"), rows)


def _facts(facts: Facts) -> str:
    details = {"seed": str(facts.seed), "commit": facts.commit, "began": facts.began, **facts.details}
    return markup.table((), ((escape(name), escape(value)) for name, value in details.items()))


_BODY = Template("""<h1 class="$result">$verdict</h1>
$guarantees
<h2>Timeline</h2>
$overview
$throughput
<p class="soft">Requests per second: <span class="key ok"></span>done <span class="key fail"></span>failed
<span class="key info"></span>outcome unknown <span class="key fault"></span>a fault. Tooltips have details.</p>
$violations
<h2>Faults</h2>
<p class="soft">A pause is a time without an acknowledgement for the clients of that process.</p>
$faults
<details><summary>All steps of faults, and all elections</summary>$events</details>
<h2>Requests</h2>
<h3>Latency of successful requests: median and 99th percentile</h3>
$latency
<h3>Clients</h3>
$clients
$totals
<h2>Checks</h2>
$checks
<p class="soft">* This check can find a violation, but passing it doesn't count as exercising the guarantee.</p>
<h2>How to repeat the run</h2>
<pre>$command</pre>
$facts""")
