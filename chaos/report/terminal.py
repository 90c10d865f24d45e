"""The results of a run for the terminal: a table of the guarantees, and the first violation in a few lines."""

from __future__ import annotations

from rich import box
from rich.table import Table
from rich.text import Text

from chaos.checker.history import Operation
from chaos.checker.verdict import HELD, UNDECIDED, VIOLATED, Verdict
from chaos.report.explanations import OUTCOME_WORDS, Explanation, describe_values, receiver_of
from chaos.report.timeline import Timeline

_COLOURS = {HELD: "green", VIOLATED: "bold red", UNDECIDED: "yellow"}
_OPERATIONS_MAX = 3


def table(verdict: Verdict) -> Table:
    """Return a table with each guarantee's state, and the number of operations that tested it."""
    shown = Table("", "guarantee", "result", box=box.SIMPLE_HEAD, pad_edge=False)
    shown.add_column("operations", justify="right")
    for guarantee in verdict.guarantees:
        state = Text(guarantee.state, style=_COLOURS.get(guarantee.state, "dim"))
        shown.add_row(guarantee.key, guarantee.title, state, f"{guarantee.operations:,}")
    return shown


def describe_first(explanation: Explanation, run: Timeline) -> str:
    """Describe a run's first violation with its operations, and the fault and leader of that moment."""
    check = explanation.check
    moment = explanation.moment
    when = "" if moment is None else f" at {run.format(moment)}"
    lines = [f"first violation{when}: {check.guarantee}, {check.name}", explanation.violation.sentence]
    lines += [_describe_operation(operation, run) for operation in explanation.operations[-_OPERATIONS_MAX:]]
    if moment is not None:
        lines += [f"fault: {run.describe_faults(moment)}", f"leader: {run.describe_leaders(moment)}"]
    return "\n  ".join(lines)


def _describe_operation(operation: Operation, run: Timeline) -> str:
    receiver = receiver_of(operation)
    sender = f"{operation.process} to {receiver}" if receiver else "the suite"
    request = f"{operation.kind} {describe_values(operation.asked)}".strip()
    response = f"{OUTCOME_WORDS[operation.outcome]} {describe_values(operation.answered)}".strip()
    return f"{run.format(operation.invoked)} to {run.format(operation.ended)}, {sender}: {request} -> {response}"
