"""What `zonegw server rollback` prints: its choice, its steps on a terminal, and its result."""

import argparse
import logging
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from rich.progress import Progress, ProgressColumn, Task, TaskID, TextColumn, TimeElapsedColumn
from rich.text import Text

from raftreg.service.printing import PlainTable, printable, progress_console
from zonegw.cli.server.report import print_report, run_with_progress
from zonegw.servers.adapters.cloud import Cloud
from zonegw.servers.jobs import FAILED, Job, run_jobs
from zonegw.servers.log import log
from zonegw.servers.model.backups import format_at
from zonegw.servers.rollback.display import Display
from zonegw.servers.rollback.plan import Disk, RollbackOutcome, RollbackPlan

_MIB = 1 << 20


class _Transferred(ProgressColumn):
    """The column with the share and the size of what a step has transferred, if the step counts that."""

    def render(self, task: Task) -> Text:
        if not task.fields["size_bytes"]:
            return Text()
        return Text(f"{task.percentage:3.0f} % of {task.fields['size_bytes'] / _MIB:,.0f} MiB")


class _TerminalDisplay(Display):
    """A display with one line for each step. Finished steps stay on the terminal with their duration."""

    def __init__(self) -> None:
        columns = TimeElapsedColumn(), TextColumn("{task.description}", markup=False), _Transferred()
        self._progress = Progress(*columns, console=progress_console())
        self._task: TaskID | None = None

    def begin(self, step: str, size_bytes: int | None = None) -> None:
        if self._task is not None:
            self._progress.stop_task(self._task)
        self._task = self._progress.add_task(printable(step), total=size_bytes or None, size_bytes=size_bytes)

    def advance(self, size_bytes: int) -> None:
        if self._task is not None:
            self._progress.advance(self._task, size_bytes)

    def tell(self, sentence: str) -> None:
        self._progress.console.print(printable(sentence), markup=False, highlight=False, soft_wrap=True)

    @contextmanager
    def showing(self) -> Iterator[None]:
        """Show the steps in place of the request log during the block."""
        log.addFilter(_is_not_in_result)
        try:
            with self._progress:
                yield
        finally:
            log.removeFilter(_is_not_in_result)


def _is_not_in_result(record: logging.LogRecord) -> bool:
    """Return whether a log line tells more than the steps and the result do."""
    return record.levelno == logging.WARNING or bool(record.exc_info)


def display_for(arguments: argparse.Namespace) -> Display:
    """Return the display for a terminal. Scripts and --debug get the request log instead."""
    return _TerminalDisplay() if progress_console().is_terminal and not arguments.debug else Display()


def run_on_display(job: Job, display: Display, advice: str) -> None:
    """Run the job to its end. After Ctrl-C, raise RuntimeError with `advice`."""
    try:
        if isinstance(display, _TerminalDisplay):
            with display.showing():
                list(run_jobs([job], 1, 1))
        else:
            run_with_progress("rollback", [job], 1, 1)
    except (KeyboardInterrupt, RuntimeError):
        raise RuntimeError(f"interrupted. {advice}") from None


def describe_choice(plan: RollbackPlan, warnings: Sequence[str]) -> Iterator[str]:
    """Yield the lines that name the chosen recovery point and the planned changes, before any change is made."""
    root = plan.target.backup
    yield f"rolling back {plan.server.name} to recovery point {root.id} of {format_at(root.taken_s)}"
    for disk in plan.outcome.disks:
        yield f"  {disk.device}: {disk.action} {_title(disk)}"
    yield from (f"note: {note}" for note in plan.outcome.notes[1:])  # the first has the point's time
    yield from (f"warning: {warning}" for warning in warnings)


def _title(disk: Disk) -> str:
    return disk.name or disk.volume or "volume"


def print_result(arguments: argparse.Namespace, cloud: Cloud, outcome: RollbackOutcome, remarks: Sequence[str]) -> int:
    """Print the plan or the result, which ends with the commands to type next. Return the exit status."""
    has_evidence = any(disk.evidence for disk in outcome.disks)
    table = PlainTable("device", "disk", "size", "action", "evidence" if has_evidence else "volume ID")
    for disk in outcome.disks:
        last_cell = disk.evidence if has_evidence else disk.volume
        table.add_row(disk.device, _title(disk), f"{disk.size} GiB", disk.action, last_cell or "")
    details: list[PlainTable | str] = []
    if outcome.disks:
        details += ["", table, "", f"recovery point: {outcome.point}"]
    if outcome.image:
        details.append(f"the server's image afterwards: {outcome.image}")
    if outcome.new_point:
        details.append(f"its new recovery point: {outcome.new_point}")
    closing = []
    if outcome.next_step and arguments.dry_run:
        closing.append(f"to roll back to exactly this point: {outcome.next_step}")
    elif outcome.result != FAILED:
        if outcome.undo:
            closing.append(f"to undo the rollback: {outcome.undo}")
        if outcome.next_step:
            closing.append(f"next, back up its new state: {outcome.next_step}")
    return print_report(arguments, cloud, [outcome], [outcome], remarks, details=details, closing=closing)
