"""`make chaos TIME=60 SEED= FAULTS= WORKLOAD= GROUPS= LINK=`: break a real cluster under load, heal and check it.

FAULTS and WORKLOAD are comma-separated lists. A default run has neither: it exercises a failover, a lost quorum, a
partitioned zone, a killed gateway and withdrawn access under all workloads, and then random faults.
The last line is the verdict.
WORKLOAD=night is a run of its own: hundreds of transfers at once at three gateways, whose leader fails.
So is WORKLOAD=dedup: kills, power loss and partitions while backups are deduplicated, replicated and collected.
WORKLOAD=alerts checks the notifications of a real Prometheus and Alertmanager; its FAULTS are incidents.
LINK puts the last zone behind a packet-level link, on which it must catch up in time. That needs root.
Exit status: 0 no violation, 1 violations or undecided checks, 2 wrong usage, 3 the run could not be completed,
4 a default run is inconclusive, because it missed a core situation or guarantee.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import math
import secrets
import shlex
import signal
import sys
import time
from collections.abc import Sequence
from dataclasses import asdict, replace
from pathlib import Path

from rich.console import Console
from rich.progress import BarColumn, Progress, SpinnerColumn, TextColumn, TimeElapsedColumn

from chaos.alerts import cluster as alerts_cluster
from chaos.alerts import report as alerts_report
from chaos.alerts import scenario as alerts
from chaos.alerts.incidents import INCIDENTS
from chaos.alerts.monitoring import Setup
from chaos.checkout import RUN_DIR
from chaos.cluster import environment
from chaos.cluster.processes import ProcessError
from chaos.cluster.state_file import ClusterError
from chaos.cluster.under_test import ClusterUnderTest, Shape
from chaos.cluster.wan import namespaces
from chaos.cluster.wan.profiles import PROFILES
from chaos.dedup import cluster as dedup
from chaos.dedup.faults import FAULTS as DEDUP_FAULTS
from chaos.dedup.workload import Dedup
from chaos.faults.known import FAULTS, faults
from chaos.names import UnknownName, select_by_name
from chaos.night import scenario as night
from chaos.night.cluster import SHAPE
from chaos.publish import publish
from chaos.scenarios import Plan, RunResult, check_incomplete, run
from chaos.workloads.known import WORKLOADS, workloads
from chaos.workloads.restricted import Restricted
from raftreg.cli.connection import count

DEFAULT_TIME_S = 60.0
_DEFAULT_SHAPE = "--peers 3 --observers 1 --zones ams,fra"
USAGE = 2
NOT_MADE = 3


def main(arguments: Sequence[str]) -> int:
    try:
        plan, load = _parse_plan(arguments)
    except UnknownName as error:
        print(error, file=sys.stderr)
        return USAGE
    if plan.shape.link and (reason := namespaces.missing_prerequisite()):
        print(f"{reason}. A run without LINK uses only proxies.", file=sys.stderr)
        return NOT_MADE
    try:
        plan.directory.parent.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        print(f"the results can't be stored: {error}; choose another --directory", file=sys.stderr)
        return USAGE
    if plan.directory.exists():
        print(f"another run with this seed has just created {plan.directory}; start again", file=sys.stderr)
        return USAGE
    environment.clean_own()
    print(f"seed {plan.seed}; {plan.directory}", flush=True)
    if isinstance(load, alerts.Options):
        return _check_alerts(plan, load)
    try:
        with namespaces.private_network() if plan.shape.link else contextlib.nullcontext():
            ran = asyncio.run(_with_progress(plan, load))
    except (ClusterError, TimeoutError, asyncio.CancelledError) as error:
        print(f"the chaos run could not be completed: {type(error).__name__} {error}")
        if not isinstance(error, asyncio.CancelledError) and (violated := check_incomplete(plan)):
            return publish(violated, command_of(plan, load))
        print(f"verdict: none; to repeat: {command_of(plan, load)}")
        return NOT_MADE
    return publish(ran, command_of(plan, load))


def _check_alerts(plan: Plan, options: alerts.Options) -> int:
    """Run the alerts workload, and print each incident's result as it ends. Return the exit status."""

    async def run_incidents() -> alerts.Results:
        _cancel_on_sigterm()
        return await alerts.run(plan, options, alerts_report.print_observation)

    command = _alerts_command(plan, options)
    try:
        results = asyncio.run(run_incidents())
    except (ClusterError, ProcessError, TimeoutError, asyncio.CancelledError) as error:
        print(f"the chaos run could not be completed: {type(error).__name__} {error}")
        print(f"verdict: none; to repeat: {command}")
        return NOT_MADE
    return alerts_report.publish(results, plan.directory, command)


def _parse_plan(arguments: Sequence[str]) -> tuple[Plan, night.Load | alerts.Options | None]:
    """Parse the command line. Return the plan, and the options of the night or alerts workload (None for others)."""
    parser = argparse.ArgumentParser(prog="python -m chaos", description=__doc__)
    parser.add_argument(
        "--time", type=float, default=DEFAULT_TIME_S, metavar="S", help="how long to inject faults, in seconds"
    )
    parser.add_argument("--seed", type=int, default=None, help="seed of faults and clients (default: random)")
    parser.add_argument("--faults", default="", help=f"comma-separated faults to inject, from: {', '.join(FAULTS)}")
    parser.add_argument(
        "--workload",
        default="",
        help=f"comma-separated workloads to run, from: {', '.join(WORKLOADS)}; "
        f"or {night.NAME}, {Dedup.name} or {alerts.NAME} alone",
    )
    parser.add_argument("--peers", type=int, choices=(3, 5), default=3, help="number of the registry's voters")
    parser.add_argument(
        "--observers", type=int, choices=(0, 1, 2), default=1, help="number of the registry's observers"
    )
    parser.add_argument("--zones", default="ams,fra", help="comma-separated names of the cluster's zones")
    parser.add_argument(
        "--groups", default="", metavar="ZONES", help="comma-separated zones that get three gateways behind a balancer"
    )
    parser.add_argument(
        "--cut-off",
        metavar="ZONE",
        help="keep this zone partitioned while faults are injected; only faults within groups run",
    )
    parser.add_argument("--restricted", action="store_true", help="restrict the last zone to a list of projects")
    parser.add_argument("--link", choices=PROFILES, help="emulate this wide-area link for the last zone (needs root)")
    parser.add_argument(
        "--each-once",
        action="store_true",
        help="continue after --time, up to a limit, until each fault was injected once",
    )
    parser.add_argument("--directory", type=Path, default=RUN_DIR / "chaos", help="directory for the results")
    night_options = parser.add_argument_group("with --workload night")
    default_load = night.Load()
    night_options.add_argument(
        "--uploads",
        type=count,
        default=default_load.uploads,
        metavar="N",
        help="concurrent uploads (default: %(default)s)",
    )
    night_options.add_argument(
        "--downloads",
        type=count,
        default=default_load.downloads,
        metavar="N",
        help="concurrent downloads (default: %(default)s)",
    )
    night_options.add_argument(
        "--image-mib",
        type=count,
        default=default_load.image_mib,
        metavar="N",
        help="size of each image in MiB (default: %(default)s)",
    )
    night_options.add_argument(
        "--shared-store",
        action="store_true",
        help="let the group's gateways share one data store, and count the bytes that they exchange",
    )
    _add_alerts_options(parser)
    options = parser.parse_args(arguments)
    if not 0 <= options.time < math.inf:
        parser.error(f"--time needs 0 or more seconds, such as 60; not {options.time:g}")
    is_night, is_dedup = (name in _split_names(options.workload) for name in (night.NAME, Dedup.name))
    zones = _split_names(options.zones)
    if not zones or len(set(zones)) < len(zones):
        parser.error(f"--zones needs one zone or more, each once, such as ams,fra; not {options.zones!r}")
    groups = _split_names(options.groups)
    if unknown := {*groups, *filter(None, [options.cut_off])} - {*zones}:
        parser.error(f"--groups and --cut-off need zones of {','.join(zones)}; not {','.join(sorted(unknown))}")
    seed = secrets.randbelow(10**9) if options.seed is None else options.seed
    directory = options.directory / f"{time.strftime('%Y%m%dT%H%M%S')}-{seed}"
    setup = Setup(options.rules, options.alertmanager, options.speedup, options.replayed_zones)
    if alerts.NAME in _split_names(options.workload):
        plan = Plan(directory, seed, 0.0, (), (), _shape_for_alerts(parser, options))
        return plan, alerts.Options(select_by_name("incident", INCIDENTS, _split_names(options.faults)), setup)
    if setup != Setup():
        parser.error("--rules, --alertmanager, --speedup and --replayed-zones need WORKLOAD=alerts")
    plan = Plan(
        directory=directory,
        seed=seed,
        time_s=options.time,
        faults=select_by_name("fault", DEDUP_FAULTS, _split_names(options.faults))
        if is_dedup
        else faults(_split_names(options.faults)),
        workloads=() if is_night or is_dedup else workloads(_split_names(options.workload)),
        shape=Shape(options.peers, options.observers, tuple(zones), tuple(groups), options.cut_off, options.link),
        each_once=options.each_once,
        is_default=not (options.faults or options.workload or options.cut_off or options.link),
    )
    if options.restricted:
        if is_night or is_dedup or len(zones) < 2:
            parser.error("--restricted needs two zones, and other workloads than night and dedup")
        plan.workloads = [Restricted, *plan.workloads]
    load = night.Load(options.uploads, options.downloads, options.image_mib, options.shared_store)
    if is_night:
        return _adapt_to_night(plan, parser, options), load
    if load != default_load:
        parser.error("--uploads, --downloads, --image-mib and --shared-store need WORKLOAD=night")
    if is_dedup:
        if len(_split_names(options.workload)) > 1 or plan.shape != Shape():
            parser.error(
                "the workload dedup runs alone on its own cluster: it takes TIME, SEED, FAULTS and --each-once"
            )
        return replace(plan, shape=dedup.SHAPE, workloads=[Dedup]), None
    return plan, None


def _add_alerts_options(parser: argparse.ArgumentParser) -> None:
    group = parser.add_argument_group("with --workload alerts", f"--faults selects from: {', '.join(INCIDENTS)}")
    shipped = Setup()
    group.add_argument(
        "--rules", type=Path, default=shipped.rules, metavar="FILE", help="test these rules instead of the shipped ones"
    )
    group.add_argument(
        "--alertmanager",
        type=Path,
        default=shipped.alertmanager,
        metavar="FILE",
        help="test these routes and inhibitions instead of the shipped ones; the file's receivers are not notified",
    )
    group.add_argument(
        "--speedup",
        type=count,
        default=shipped.speedup,
        metavar="N",
        help="shorten the timers of both files by this factor (default: %(default)s)",
    )
    group.add_argument(
        "--replayed-zones",
        type=count,
        default=shipped.replayed_zones,
        metavar="N",
        help="add this many targets that repeat a real gateway's metrics, each as a zone of its own",
    )


def _shape_for_alerts(parser: argparse.ArgumentParser, options: argparse.Namespace) -> Shape:
    """Return the cluster of the alerts workload. Exits with a usage error for options that would have no effect."""
    if len(_split_names(options.workload)) > 1:
        parser.error("the workload alerts runs alone: leave the others out")
    of_cluster = ("time", "peers", "observers", "zones", "cut_off", "restricted", "link", "each_once")
    for name in (*of_cluster, "uploads", "downloads", "image_mib", "shared_store"):
        if getattr(options, name) != parser.get_default(name):
            parser.error(f"the workload alerts has its own cluster and load, and takes no --{name.replace('_', '-')}")
    if options.groups not in ("", alerts_cluster.ZONE):
        parser.error(f"in the workload alerts, only {alerts_cluster.ZONE} can be a group")
    zones = (alerts_cluster.OTHER_ZONE, alerts_cluster.ZONE)
    return Shape(observers=0, zones=zones, groups=tuple(_split_names(options.groups)))


def _adapt_to_night(plan: Plan, parser: argparse.ArgumentParser, options: argparse.Namespace) -> Plan:
    """Return the plan, adapted to the night workload's fixed cluster and order of faults.

    Exits with a usage error for options that would have no effect.
    """
    if len(_split_names(options.workload)) > 1:
        parser.error("the workload night runs alone: leave the others out")
    for name in ("time", "peers", "observers", "zones", "groups", "cut_off", "link", "each_once"):
        if getattr(options, name) != parser.get_default(name):
            parser.error(f"the workload night has its own cluster and length, and takes no --{name.replace('_', '-')}")
    if options.faults and not {*plan.faults} <= {*night.FAULTS}:
        parser.error(
            f"the workload night supports only these faults: {', '.join(fault.name for fault in night.FAULTS)}"
        )
    return replace(plan, shape=SHAPE, faults=[fault for fault in night.FAULTS if fault in plan.faults])


def _split_names(given: str) -> list[str]:
    return [name.strip() for name in given.split(",") if name.strip()]


def _cancel_on_sigterm() -> None:
    running = asyncio.current_task()
    assert running is not None
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, running.cancel)


async def _with_progress(plan: Plan, load: night.Load | None) -> RunResult:
    """Run the plan with a progress bar. SIGTERM ends the run and its cluster."""
    _cancel_on_sigterm()
    columns = (SpinnerColumn(), BarColumn(), TimeElapsedColumn(), TextColumn("{task.description}"))
    with Progress(*columns, console=Console(stderr=True), transient=True) as progress:
        task = progress.add_task("", total=plan.time_s)

        def show_progress(activity: str, done_s: float) -> None:
            progress.update(task, description=activity, completed=done_s)

        made_by = dedup.DedupCluster if Dedup in plan.workloads else ClusterUnderTest
        return await (
            run(plan, show_progress, made_by=made_by) if load is None else night.run(plan, load, show_progress)
        )


def _alerts_command(plan: Plan, options: alerts.Options) -> str:
    """Return the command that repeats a run of the alerts workload."""
    words = ["make", "chaos", f"WORKLOAD={alerts.NAME}"]
    if len(options.incidents) < len(INCIDENTS):
        words.append(f"FAULTS={','.join(incident.name for incident in options.incidents)}")
    if plan.shape.groups:
        words.append("GROUPS=1")
    shipped = asdict(Setup())
    changed = {name: value for name, value in asdict(options.setup).items() if value != shipped[name]}
    if changed:
        words.append("ARGS=" + shlex.join(f"--{name.replace('_', '-')}={value}" for name, value in changed.items()))
    return shlex.join(words)


def command_of(plan: Plan, load: night.Load | None = None) -> str:
    """Return the command that repeats a run: the same faults in the same order, and the same choices of the clients."""
    named = ",".join(fault.name for fault in plan.faults)
    if load is not None:
        options = f"--uploads {load.uploads} --downloads {load.downloads} --image-mib {load.image_mib}"
        options += " --shared-store" if load.shared_store else ""
        return f'make chaos SEED={plan.seed} FAULTS={named} WORKLOAD={night.NAME} ARGS="{options}"'
    work = ",".join(workload.name for workload in plan.workloads if workload is not Restricted)
    shape = f"--peers {plan.shape.peers} --observers {plan.shape.observers} --zones {','.join(plan.shape.zones)}"
    shape += f" --groups {','.join(plan.shape.groups)}" if plan.shape.groups else ""
    shape += f" --cut-off {plan.shape.cut_off}" if plan.shape.cut_off else ""
    shape += f" --link {plan.shape.link}" if plan.shape.link else ""
    shape += " --restricted" if Restricted in plan.workloads else ""
    if Dedup in plan.workloads:
        shape = ""
    shape += " --each-once" if plan.each_once else ""
    chosen = "" if plan.is_default else f" FAULTS={named} WORKLOAD={work}"
    options = "" if shape == _DEFAULT_SHAPE else f' ARGS="{shape}"'
    return f"make chaos TIME={plan.time_s:g} SEED={plan.seed}{chosen}{options}"


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
