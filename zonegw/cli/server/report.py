"""The progress display and the final report of `zonegw server`."""

from __future__ import annotations

import argparse
import sys
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import asdict
from typing import TYPE_CHECKING

from raftreg.service import human_values
from raftreg.service.printing import PlainTable, printable, progress_console
from zonegw.cli.connection import show
from zonegw.servers.jobs import FAILED, SKIPPED, Job, Outcome, VolumeOutcome, run_jobs
from zonegw.servers.model.retention import Decision

if TYPE_CHECKING:
    from zonegw.servers.adapters.cloud import Cloud
    from zonegw.servers.restore.network_setup import Creation

EXIT_SKIPPED = 5


def run_with_progress(
    what: str, jobs: Sequence[Job], parallel: int, per_host: int, record: Callable[[Outcome], None] = lambda _: None
) -> list[Outcome]:
    """Run the per-server jobs in parallel, and return their outcomes. Progress is shown as a bar on a terminal, and
    otherwise as one line per server.
    """
    from rich.progress import BarColumn, MofNCompleteColumn, Progress, TimeElapsedColumn

    console = progress_console()
    columns = (what, BarColumn(), MofNCompleteColumn(), "{task.fields[failed]} failed", TimeElapsedColumn())
    with Progress(*columns, console=console, transient=True, disable=not console.is_terminal) as bar:
        task = bar.add_task(what, total=len(jobs), failed=0)
        failed = 0
        try:
            for number, outcome in enumerate(run_jobs(jobs, parallel, per_host), 1):
                record(outcome)
                if outcome.result == FAILED:
                    failed += 1
                bar.update(task, advance=1, failed=failed)
                if not console.is_terminal:
                    # One write, so that the log of another thread can't split the line.
                    sys.stderr.write(f"{number} of {len(jobs)}: {_title(outcome)}: {outcome.result}\n")
        except KeyboardInterrupt:
            raise RuntimeError(
                "interrupted: Nova and Cinder continue the started work; repeat the command to finish it, and to "
                "remove its temporary objects"
            ) from None
    return [job.outcome for job in jobs]


def fail_shortages(outcomes: Sequence[Outcome]) -> None:
    """In a dry run, fail what lacks only quota, a host or a backend. A real run leaves that decision to the
    services.
    """
    from zonegw.servers.restore.server_plan import READY

    for outcome in outcomes:
        if outcome.result == READY and outcome.reason:
            outcome.result = FAILED


def print_report(
    arguments: argparse.Namespace,
    cloud: Cloud,
    outcomes: list[Outcome],
    rows: list[Outcome],
    remarks: Sequence[str] = (),
    creations: Sequence[Creation] = (),
    *,
    details: Sequence[PlainTable | str] = (),
    closing: Sequence[str] = (),
) -> int:
    """Print the result of a backup or restore, and return the exit status. `rows` appear in a table, followed by the
    reasons and notes of all `outcomes`. `details` come before those, and `closing` lines last; --json has neither.
    """
    volumes = [outcome for outcome in outcomes if isinstance(outcome, VolumeOutcome)]
    servers = [outcome for outcome in outcomes if not isinstance(outcome, VolumeOutcome)]
    is_dry = getattr(arguments, "dry_run", False)
    if cloud.keystone.joined:
        names = human_values.listed(sorted(map(cloud.keystone.project_name, cloud.keystone.joined)))
        remarks = [*remarks, f"the user now has the role {arguments.role} in {names}"]
    columns: dict[str, Callable[[Outcome], str | None]] = {
        "name": lambda outcome: outcome.name or outcome.server,
        "project": lambda outcome: outcome.project,
        "result": lambda outcome: outcome.result,
        "age": lambda outcome: None if outcome.age_s is None else format_age(outcome.age_s),
        "flavor": lambda outcome: outcome.flavor,
        "networks": lambda outcome: ", ".join(outcome.networks),
        "volumes": _volumes,
        "ID": lambda outcome: outcome.server,
        "new ID": lambda outcome: outcome.new_server,
        "--point": lambda outcome: outcome.backup if is_dry and "point" in arguments and not details else None,
    }
    columns = {name: cell for name, cell in columns.items() if any(map(cell, rows))}
    table = PlainTable(*columns)
    floating = PlainTable("name", "project", "old floating IP", "new floating IP")
    lines = [": ".join(filter(None, (row.result, row.project, row.resource, row.reason))) for row in creations]
    for outcome in sorted(rows, key=lambda outcome: (outcome.project, outcome.name)):
        table.add_row(*(cell(outcome) or "" for cell in columns.values()))
        for addresses in outcome.floating_ips:
            floating.add_row(outcome.name, outcome.project, addresses["old"] or "", addresses["new"] or "not assigned")
    for outcome in sorted(outcomes, key=lambda outcome: (outcome.result == FAILED, outcome.project, outcome.name)):
        lines += [f"note: {_title(outcome)}: {note}" for note in outcome.notes if note not in closing]
        if outcome.reason:
            lines.append(f"{outcome.result}: {_title(outcome)}: {outcome.reason}")
        if is_dry and outcome.retention:
            if not outcome.reason:
                lines.append(f"{outcome.result}: {_title(outcome)}")
            lines += map(_decision, outcome.retention)
    summary = ["dry run, nothing was changed"] if is_dry else []
    if servers or not volumes:
        summary.append(f"servers in {cloud.zone}: {_summarize(servers)}")
    if volumes:
        summary.append(f"volumes without a server: {_summarize(volumes)}")
    lines += [*remarks, "; ".join(summary), *closing]
    document = {
        "zone": cloud.zone,
        "servers": list(map(asdict, servers)),
        "volumes": list(map(_volume_entry, volumes)),
        "counts": Counter(outcome.result for outcome in servers),
        "remarks": remarks,
        "dry_run": is_dry,
    }
    tables = [table] if rows else []
    if any(row.floating_ips for row in rows):
        tables.append(floating)
    show(arguments, document | {"resources": list(map(asdict, creations))}, *tables, *details, *map(printable, lines))
    results = {outcome.result for outcome in outcomes}
    has_failed = FAILED in results or any(row.result == FAILED for row in creations)
    if has_failed:
        return 1
    return EXIT_SKIPPED if SKIPPED in results else 0


def _summarize(outcomes: Sequence[Outcome]) -> str:
    counts = Counter(outcome.result for outcome in outcomes)
    return ", ".join(f"{number} {result}" for result, number in sorted(counts.items())) or "none"


def _volume_entry(outcome: VolumeOutcome) -> dict[str, object]:
    fields = asdict(outcome)
    shared = "name", "project", "result", "reason", "notes", "backup", "age_s", "retention"
    return {"volume": outcome.server, "new_volume": outcome.new_server} | {name: fields[name] for name in shared}


def _volumes(outcome: Outcome) -> str | None:
    sizes = [str(row["size"]) for row in outcome.volumes if row["backup"] or not (row["omitted"] or outcome.backup)]
    return f"{'+'.join(sizes)} GiB" if sizes else None


def _decision(decision: Decision) -> str:
    verb = "keep" if decision.keep else "delete"
    return f"  {verb:6} {decision.created} {' '.join(decision.images)}: {', '.join(decision.reasons)}"


def _title(outcome: Outcome) -> str:
    return printable(f"{outcome.name} ({outcome.server})" if outcome.name else outcome.server)


def format_age(seconds: int) -> str:
    hours = seconds / 3600
    if hours < 2:
        return f"{seconds // 60} min"
    return f"{hours:.0f} h" if hours < 48 else f"{hours / 24:.0f} d"
