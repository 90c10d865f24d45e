"""`python -m chaos.simulation`: runs one simulated schedule of faults for each seed.

The last line is the verdict, which the exit status repeats. For the first `FAILURES_SHOWN_MAX` failed seeds, the output
contains the last events and the command that repeats the run. A longer trace is in .run/sim.
"""

from __future__ import annotations

import argparse
import os
import signal
import sys
import time
from pathlib import Path

from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeElapsedColumn
from rich.table import Table

from chaos.simulation.ablations import RULES
from chaos.simulation.declared import FAULTS as DECLARED_FAULTS
from chaos.simulation.faults import FAULTS
from chaos.simulation.group.faults import FAULTS as GROUP_FAULTS
from chaos.simulation.runs import Job, Totals, run_all
from chaos.simulation.schedule import Outcome

DIRECTORY = Path(".run") / "sim"
# Schedules of groups make and remove many small stores. On a disk, that takes a third of their time.
MEMORY = Path("/dev/shm")
TRACE_LINES_SHOWN = 40
# More failures usually have the same cause.
FAILURES_SHOWN_MAX = 5
# Schedules between two lines of progress without a terminal: a few minutes.
PROGRESS_EVERY = 500
BOTH = (3, 5)


def main(arguments: list[str]) -> int:
    options = _options(arguments)
    peers = BOTH if options.peers is None else (options.peers,)
    kind = options.groups, options.declared
    jobs = [
        Job(seed, peers[seed % len(peers)], options.observers, tuple(options.faults), options.without, *kind)
        for seed in range(options.base, options.base + options.seeds)
    ]
    DIRECTORY.mkdir(parents=True, exist_ok=True)
    started = time.monotonic()
    totals = Totals()
    try:
        _run(jobs, options, totals)
    except BaseException:
        print(f"stopped after {totals.schedules} of {len(jobs)} schedules; the others were not run", flush=True)
        raise
    finally:
        _print_table(totals, time.monotonic() - started)
    for job, outcome in totals.failed[:FAILURES_SHOWN_MAX]:
        _print_failure(job, outcome)
    return _verdict_without(options.without, totals) if options.without else _verdict(totals)


def _options(arguments: list[str]) -> argparse.Namespace:
    parser = _parser()
    options = parser.parse_args(arguments)
    if options.groups and (options.peers, options.observers) != (None, None):
        parser.error("--peers and --observers are for the registry: the seed draws the peers of a zone group")
    if options.declared and (options.groups or options.observers is not None):
        parser.error("--declared simulates only the registry's voters; leave out --groups and --observers")
    if options.groups:
        kinds = set(GROUP_FAULTS)
    elif options.declared:
        kinds = set(DECLARED_FAULTS)
    else:
        kinds = set(FAULTS)
    if unknown := sorted(set(options.faults) - kinds):
        parser.error(f"no such faults: {', '.join(unknown)}; there are {', '.join(sorted(kinds))}")
    return options


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m chaos.simulation",
        description="Run seeded schedules of faults on simulated clusters of the real code.",
    )
    parser.add_argument("--seeds", type=_count, default=50, help="number of seeds to simulate (default %(default)s)")
    parser.add_argument("--base", type=int, default=0, help="the first seed (default %(default)s)")
    parser.add_argument("--groups", action="store_true", help="simulate a zone's group of gateways")
    parser.add_argument(
        "--declared", action="store_true", help="simulate voters that bootstrap on empty disks from static membership"
    )
    parser.add_argument("--peers", type=int, choices=BOTH, help="number of voters (default: alternates with the seed)")
    parser.add_argument("--observers", type=int, help="number of observers (default: drawn from the seed)")
    parser.add_argument(
        "--faults",
        nargs="*",
        default=[],
        metavar="KIND",
        help="draw the faults from these kinds; without --groups, other kinds are added if fewer than three have "
        "occurred halfway through a seed's run",
    )
    parser.add_argument(
        "--without",
        choices=sorted(RULES),
        metavar="RULE",
        help="disable a safety rule of the product, and pass as soon as a seed finds a violation",
    )
    parser.add_argument("--trace", action="store_true", help="print a hash of each seed's events, to compare runs")
    parser.add_argument("--jobs", type=_count, help="number of worker processes (default: one per core)")
    return parser


def _count(text: str) -> int:
    if not text.isdecimal() or int(text) < 1:
        raise argparse.ArgumentTypeError(f"{text!r} is not a whole number above 0")
    return int(text)


def _run(jobs: list[Job], options: argparse.Namespace, totals: Totals) -> None:
    columns = (TextColumn("schedules"), BarColumn(), MofNCompleteColumn(), TimeElapsedColumn())
    with Progress(*columns, console=Console(stderr=True), disable=not sys.stderr.isatty()) as bar:
        task = bar.add_task("schedules", total=len(jobs))
        directory = MEMORY if options.groups and os.access(MEMORY, os.W_OK) else DIRECTORY
        for job, outcome in run_all(jobs, directory, options.jobs):
            totals.add(job, outcome)
            if outcome.violation is not None and not options.without:
                print(f"violation: {_command(job)}", file=sys.stderr, flush=True)
            if options.trace:
                print(f"events of seed {job.seed}: {outcome.events}")
            bar.advance(task)
            if totals.schedules % PROGRESS_EVERY == 0 and not sys.stderr.isatty():
                summary = f"{totals.schedules:,} of {len(jobs):,} schedules, {len(totals.failed)} violations"
                print(summary, file=sys.stderr, flush=True)
            if options.without and totals.failed:
                break
    totals.failed.sort(key=lambda failed: failed[0].seed)


def _print_table(totals: Totals, seconds: float) -> None:
    table = Table("counter", "total", title=f"{totals.schedules} schedules in {seconds:.0f} s")
    rows = [
        ("events", totals.steps),
        ("writes acknowledged under faults", totals.under_faults),
        ("writes acknowledged after healing", totals.acknowledged - totals.under_faults),
        ("reads served", totals.reads),
        ("snapshots installed", totals.installs),
        *sorted(totals.counts.items()),
    ]
    for name, count in [*rows, *(("fault: " + kind, count) for kind, count in sorted(totals.faults.items()))]:
        table.add_row(name, f"{count:,}")
    table.add_row("violations", f"{len(totals.failed):,}")
    Console(width=80).print(table)


def _print_failure(job: Job, outcome: Outcome) -> None:
    path = DIRECTORY / f"seed-{job.seed}.txt"
    path.write_text("\n".join([*outcome.trace, outcome.violation or ""]) + "\n", encoding="utf-8")
    cluster = "a zone group" if job.groups else f"{job.voters} voters"
    print(f"\nseed {job.seed}, {cluster}: {outcome.violation}")
    print("\n".join(outcome.trace[-TRACE_LINES_SHOWN:]))
    print(f"the last {len(outcome.trace)} events: {path}\nto repeat it: {_command(job)}")


def _command(job: Job) -> str:
    cluster = "GROUPS=1" if job.groups else f"PEERS={job.voters}"
    command = f"make sim SEEDS=1 BASE={job.seed} {cluster}"
    arguments = []
    if job.observers is not None:
        arguments.append(f"--observers {job.observers}")
    if job.declared:
        arguments.append("--declared")
    if job.kinds:
        arguments.append("--faults " + " ".join(job.kinds))
    if job.without:
        arguments.append(f"--without {job.without}")
    if arguments:
        command += f' ARGS="{" ".join(arguments)}"'
    return command


def _verdict(totals: Totals) -> int:
    counts = "".join(f"{count:,} {what}, " for what, count in sorted(totals.counts.items()))
    summary = (
        f"sim: {totals.schedules} schedules, {totals.acknowledged:,} acknowledged writes "
        f"({totals.under_faults:,} under faults, {totals.acknowledged - totals.under_faults:,} after them), "
        f"{totals.installs:,} installs, {counts}"
        f"{sum(totals.faults.values()):,} faults of {len(totals.faults)} kinds, {totals.stuck} stuck, "
        f"{len(totals.failed)} violations"
    )
    print(f"{summary}: {'FAIL' if totals.failed else 'PASS'}")
    return 1 if totals.failed else 0


def _verdict_without(rule: str, totals: Totals) -> int:
    """Print the verdict of a run with a safety rule disabled, and return the exit status.

    The run passes if a schedule found a violation. Otherwise the rule is unnecessary or untested.
    """
    if totals.failed:
        print(f"sim: without {rule}, {totals.schedules} schedules were needed to find a violation: PASS")
        return 0
    print(f"sim: without {rule}, {totals.schedules} schedules found no violation: FAIL")
    return 1


if __name__ == "__main__":
    # SIGTERM also ends the workers.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))
    if os.environ.get("PYTHONHASHSEED") != "0":
        # The order of sets depends on hashes, for which Python draws a seed in every process.
        command = [sys.executable, "-m", "chaos.simulation", *sys.argv[1:]]
        os.execve(sys.executable, command, os.environ | {"PYTHONHASHSEED": "0"})
    sys.exit(main(sys.argv[1:]))
