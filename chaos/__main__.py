"""`make chaos TIME=60 SEED= FAULTS= WORKLOAD= GROUPS=`: break a real cluster under load, heal it, and check it.

FAULTS and WORKLOAD are comma-separated lists; the default is everything that can run. The last line is the verdict.
Exit status: 0 no violation, 1 violations or undecided checks, 2 wrong usage, 3 the run could not be completed.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import platform
import secrets
import signal
import sys
import time
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

from rich.console import Console
from rich.progress import BarColumn, Progress, SpinnerColumn, TextColumn, TimeElapsedColumn

from chaos.checker.results import PASS, overall
from chaos.checkout import RUN_DIR, commit
from chaos.cluster import environment
from chaos.cluster.state_file import ClusterError
from chaos.cluster.under_test import Shape
from chaos.faults.known import FAULTS, faults
from chaos.names import UnknownName
from chaos.report.page import Facts, page, table
from chaos.scenarios import Plan, Ran, run, tidy
from chaos.workloads.known import WORKLOADS, workloads

DEFAULT_TIME_S = 60.0
REPORT_FILE = "report.html"
KEPT, BROKEN, USAGE, NOT_MADE = 0, 1, 2, 3


def main(arguments: Sequence[str]) -> int:
    try:
        plan = _plan(arguments)
    except UnknownName as error:
        print(error, file=sys.stderr)
        return USAGE
    environment.clean_own()
    print(f"seed {plan.seed}; {plan.directory}", flush=True)
    try:
        ran = asyncio.run(_with_progress(plan))
    except (ClusterError, TimeoutError, asyncio.CancelledError) as error:
        print(f"the run was not completed: {type(error).__name__} {error}")
        print(f"verdict: none; to repeat: {command_of(plan)}")
        return NOT_MADE
    return _print_results(ran)


def _plan(arguments: Sequence[str]) -> Plan:
    parser = argparse.ArgumentParser(prog="python -m chaos", description=__doc__)
    parser.add_argument("--time", type=float, default=DEFAULT_TIME_S, metavar="S", help="seconds of faults")
    parser.add_argument("--seed", type=int, default=None, help="seed of faults and clients (default: random)")
    parser.add_argument("--faults", default="", help=f"of {', '.join(FAULTS)}")
    parser.add_argument("--workload", default="", help=f"of {', '.join(WORKLOADS)}")
    parser.add_argument("--peers", type=int, choices=(3, 5), default=3, help="voters of the registry")
    parser.add_argument("--observers", type=int, choices=(0, 1, 2), default=1)
    parser.add_argument("--zones", default="ams,fra", help="a gateway in each")
    parser.add_argument("--groups", default="", metavar="ZONES", help="zones with three gateways behind a balancer")
    parser.add_argument("--cut-off", metavar="ZONE", help="a zone that is isolated for as long as faults last")
    parser.add_argument("--each-once", action="store_true", help="continue until every fault was injected")
    parser.add_argument("--directory", type=Path, default=RUN_DIR / "chaos", help="directory for the results")
    given = parser.parse_args(arguments)
    zones = _names(given.zones)
    if not zones or len(set(zones)) < len(zones):
        parser.error(f"--zones needs one zone or more, each once, such as ams,fra; not {given.zones!r}")
    groups = _names(given.groups)
    if unknown := {*groups, *filter(None, [given.cut_off])} - {*zones}:
        parser.error(f"--groups and --cut-off need zones of {','.join(zones)}; not {','.join(sorted(unknown))}")
    seed = secrets.randbelow(10**9) if given.seed is None else given.seed
    return Plan(
        directory=given.directory / f"{time.strftime('%Y%m%dT%H%M%S')}-{seed}",
        seed=seed,
        time_s=given.time,
        faults=faults(_names(given.faults)),
        workloads=workloads(_names(given.workload)),
        shape=Shape(given.peers, given.observers, tuple(zones), tuple(groups), given.cut_off),
        each_once=given.each_once,
    )


def _names(given: str) -> list[str]:
    return [name.strip() for name in given.split(",") if name.strip()]


async def _with_progress(plan: Plan) -> Ran:
    """Run the plan with a progress bar. SIGTERM ends the run and its cluster."""
    running = asyncio.current_task()
    assert running is not None
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, running.cancel)
    columns = (SpinnerColumn(), BarColumn(), TimeElapsedColumn(), TextColumn("{task.description}"))
    with Progress(*columns, console=Console(stderr=True), transient=True) as progress:
        task = progress.add_task("", total=plan.time_s)
        return await run(plan, lambda what, done_s: progress.update(task, description=what, completed=done_s))


def _print_results(ran: Ran) -> int:
    """Print the results and write the report; returns the exit status."""
    acknowledged = sum(operation.acknowledged for operation in ran.operations)
    print(f"{len(ran.operations)} operations, {acknowledged} acknowledged; {len(ran.faults)} faults; {ran.proxy}")
    for reason in dict.fromkeys(ran.left_out.values()):
        print(f"left out, since {reason}: {', '.join(name for name, why in ran.left_out.items() if why == reason)}")
    Console().print(table(ran.checks))
    for check in ran.checks:
        for sentence in [*(violation.sentence for violation in check.shown), *check.unknown]:
            print(f"{check.name}: {sentence}")
    report = ran.plan.directory / REPORT_FILE
    report.write_text(page(ran.checks, ran.operations, _facts(ran)), encoding="utf-8")
    print(f"report: {report}")
    tidy(ran)
    result = overall(ran.checks)
    if result != PASS:
        print(f"to repeat: {command_of(ran.plan)}")
    print(f"verdict: {result}")
    return KEPT if result == PASS else BROKEN


def _facts(ran: Ran) -> Facts:
    shape = ran.plan.shape
    details = {
        "cluster": f"{shape.peers} peers, {shape.observers} observers, zones {', '.join(shape.zones)}",
        "zones with three gateways": ", ".join(shape.groups) or "none",
        "links through": ran.proxy,
        "workloads": ", ".join(workload.name for workload in ran.plan.workloads),
        "faults": ", ".join(f"{name} {count}" for name, count in Counter(one.name for one in ran.faults).items()),
        "left out": "; ".join(f"{name}: {reason}" for name, reason in ran.left_out.items()) or "nothing",
        "Python": platform.python_version(),
        "machine": f"{platform.system()} {platform.release()}, {os.cpu_count()} cores",
    }
    return Facts(ran.plan.seed, command_of(ran.plan), commit(), ran.plan.directory.name.split("-")[0], details)


def command_of(plan: Plan) -> str:
    """The command that repeats a run: the same faults in the same order, and the same choices of the clients."""
    chosen = ",".join(fault.name for fault in plan.faults)
    work = ",".join(workload.name for workload in plan.workloads)
    shape = f"--peers {plan.shape.peers} --observers {plan.shape.observers} --zones {','.join(plan.shape.zones)}"
    shape += f" --groups {','.join(plan.shape.groups)}" if plan.shape.groups else ""
    shape += f" --cut-off {plan.shape.cut_off}" if plan.shape.cut_off else ""
    shape += " --each-once" if plan.each_once else ""
    return f'make chaos TIME={plan.time_s:g} SEED={plan.seed} FAULTS={chosen} WORKLOAD={work} ARGS="{shape}"'


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
