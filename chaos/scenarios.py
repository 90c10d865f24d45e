"""Carries out one chaos run: starts a cluster, injects seeded faults while clients work, heals it, and checks it.

The directory of a run contains history.jsonl, faults.jsonl, evidence.json, the logs of the processes and the report.
"""

from __future__ import annotations

import asyncio
import contextlib
import shutil
import time
from collections.abc import Callable, Coroutine, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from chaos import backlog, config, final_state
from chaos.checker import history
from chaos.checker.checks import (
    FINAL_STATE,
    HISTORY_FILE,
    Evidence,
    check_history,
    check_run,
    verdict_of,
)
from chaos.checker.history import FAULTS_PROCESS, History, Operation
from chaos.checker.results import FAIL, PASS, Check, overall
from chaos.checker.validators.catch_up import CatchUp
from chaos.checker.validators.milestones import EXERCISED
from chaos.checker.verdict import Verdict
from chaos.cluster.processes import ProcessError
from chaos.cluster.state_file import ClusterError
from chaos.cluster.under_test import ClusterUnderTest, Shape
from chaos.cluster.wan.profiles import FAST
from chaos.cluster.wan.zone import RemoteZone
from chaos.faults.fault import Fault
from chaos.faults.sequence import FaultSequence, HealingFailed, Injected
from chaos.faults.situations import CORE_SITUATIONS
from chaos.workloads import nova_backups
from chaos.workloads.images_api import ImagesApiError
from chaos.workloads.nova_backups import NovaBackup
from chaos.workloads.workload import RunContext, Workload
from raftreg.errors import RegistryError

FAULTS_FILE = "faults.jsonl"
CLUSTER_DIRECTORY = "cluster"
LOGS_DIRECTORY = "logs"
_RANDOM_FAULTS = "random faults"


@dataclass
class Plan:
    """The parameters of a chaos run. Faults are injected for `time_s`.

    With `each_once`, faults continue for up to ROUND_MAX_S more until each was injected. A run that `is_default` has
    all faults and workloads, and begins with the core situations.
    """

    directory: Path
    seed: int
    time_s: float
    faults: Sequence[type[Fault]]
    workloads: Sequence[type[Workload]]
    shape: Shape = field(default_factory=Shape)
    each_once: bool = False
    is_default: bool = False

    @property
    def longest_s(self) -> float:
        """The time limit of the run, without starting and stopping the cluster."""
        backlog_s = config.BACKLOG_MAX_S if self.shape.link else 0.0
        round_s = config.ROUND_MAX_S if self.each_once else 0.0
        core_s = config.CORE_MAX_S if self.is_default else 0.0
        return self.time_s + config.GRACE_S + backlog_s + round_s + core_s

    @property
    def situations(self) -> list[str]:
        """The names of the situations that the run must exercise."""
        return [*(situation.name for situation in CORE_SITUATIONS), _RANDOM_FAULTS] if self.is_default else []


@dataclass
class RunResult:
    """The results of a run. `left_out`: faults that could not be injected, with the reason."""

    plan: Plan
    proxy: str
    operations: list[Operation]
    faults: list[Injected]
    checks: list[Check]
    evidence: Evidence
    left_out: dict[str, str]

    @property
    def verdict(self) -> Verdict:
        return verdict_of(self.checks, self.operations, self.evidence)


ProgressCallback = Callable[[str, float], None]
"""A progress callback, which receives the current activity and the seconds for which clients have run."""


async def run(
    plan: Plan,
    report_progress: ProgressCallback = lambda what, done_s: None,
    *,
    made_by: Callable[..., ClusterUnderTest] = ClusterUnderTest,
) -> RunResult:
    """Carry out a chaos run and check it. Raises ClusterError if the cluster can't start, be healed, or be read.

    `made_by` creates the cluster. Tests of the suite pass one with a defect, which the run must find.
    """
    plan.directory.mkdir(parents=True)
    block = config.ID_BLOCK_CUT_OFF if plan.shape.cut_off else config.ID_BLOCK
    limits = {"id_block_min": block, "runway_h": config.ID_RUNWAY_H, "deletions_look_s": config.DELETIONS_POLL_S}
    cluster = made_by(
        plan.directory / CLUSTER_DIRECTORY,
        replace(plan.shape, by_name=any(fault.needs_names for fault in plan.faults)),
        gateway_limits=limits,
        wan_seed=plan.seed,
        peer_limits={
            "log_keep_entries": config.LOG_KEEP_ENTRIES,
            "changes_keep_full_rows": config.CHANGES_KEEP_FULL_ROWS,
        },
    )
    report_progress("starting the cluster", 0.0)
    await asyncio.to_thread(cluster.start)
    try:
        async with asyncio.timeout(plan.longest_s):
            return await _run(plan, cluster, report_progress)
    finally:
        await asyncio.to_thread(cluster.stop)


def check_incomplete(plan: Plan) -> RunResult | None:
    """Check the history of a run that could not be completed. Return its result if it has a violation.

    The parked writes are unknown, so the check of clients' own writes is left out.
    """
    path = plan.directory / HISTORY_FILE
    if not path.exists():
        return None
    operations = history.read(path)
    checks = [replace(check, is_partial=True) for check in check_history(operations, None)]
    if overall(checks) != FAIL:
        return None
    return RunResult(plan, "a proxy", operations, [], checks, Evidence(situations=plan.situations), {})


def tidy(ran: RunResult) -> None:
    """Clean up after a run: move the logs to the run's directory, and delete the cluster's data if the run passed."""
    base = ran.plan.directory / CLUSTER_DIRECTORY
    (base / LOGS_DIRECTORY).rename(ran.plan.directory / LOGS_DIRECTORY)
    if ran.verdict.result == PASS:
        shutil.rmtree(base)


async def _run(plan: Plan, cluster: ClusterUnderTest, report_progress: ProgressCallback) -> RunResult:
    site = RunContext(cluster, History(plan.directory / HISTORY_FILE), plan.seed)
    workloads = [workload() for workload in plan.workloads]
    fitting, left_out = fitting_faults(plan, cluster)
    report_progress("preparing the workloads", 0.0)
    for workload in workloads:
        await workload.prepare(site)
    until = time.monotonic() + plan.time_s

    def progress(activity: str) -> None:
        report_progress(activity, plan.time_s - max(0.0, until - time.monotonic()))

    sequence = FaultSequence(site, fitting, plan.directory / FAULTS_FILE, progress)
    troubles = await _run_clients(site, workloads, _inject_faults(plan, site, sequence, until))
    report_progress("draining", plan.time_s)
    troubles += sequence.troubles
    troubles += await asyncio.to_thread(cluster.heal_all)
    backups: list[NovaBackup] = []
    catch_ups: list[CatchUp] = []
    if sequence.is_stopped:
        is_settled = not await asyncio.to_thread(cluster.settle, config.DRAIN_AFTER_VIOLATION_MAX_S)
        readers = [workload for workload in workloads if workload.finish_only_reads and is_settled]
        await _finish_each(site, readers, troubles, progress)
    else:
        if plan.shape.link:
            report_progress(f"catching up on the link {plan.shape.link}", plan.time_s)
            backups = nova_backups.generate(config.BACKLOG_BACKUPS, site.chance("backlog"))
            zone = RemoteZone(cluster, plan.shape.zones[-1])
            await record_failure("the backlog", _catch_up(zone, backups, catch_ups), troubles)
        is_settled = await _finish(site, workloads, troubles, progress)
    report_progress("reading the final state", plan.time_s)
    with contextlib.closing(site.history):
        lagging = [] if is_settled else await asyncio.to_thread(cluster.lagging)
        evidence = await read_evidence(site, troubles)
        evidence.known += [backup.uuid for backup in backups]
        evidence.catch_ups = catch_ups
        evidence.lagging = lagging
        evidence.situations = plan.situations
        site.history.ok(site.history.invoke("suite", FINAL_STATE))
        for workload in workloads if is_settled and not sequence.is_stopped else ():
            report_progress(f"the destructive phase of {workload.name}", plan.time_s)
            await record_failure(f"the destructive phase of {workload.name}", workload.destroy(site), evidence.troubles)
    evidence.save(plan.directory)
    report_progress("checking", plan.time_s)
    operations = history.read(site.history.path)
    checks = await asyncio.to_thread(check_run, operations, evidence)
    intermediaries = " and ".join([cluster.proxy, *{group.balancer.kind for group in cluster.groups.values()}])
    return RunResult(plan, intermediaries, operations, sequence.injected, checks, evidence, left_out)


async def _inject_faults(plan: Plan, site: RunContext, sequence: FaultSequence, until: float) -> None:
    """Inject the run's faults. A default run begins with the core situations, and ends if they show a violation."""
    if plan.is_default:
        await sequence.run_situations(CORE_SITUATIONS)
        if sequence.is_stopped or await asyncio.to_thread(_has_violation, site):
            sequence.stop()
            return
        until = max(until, time.monotonic() + config.RANDOM_FAULTS_SHARE_MIN * plan.time_s)
    await sequence.run(until, each_once=plan.each_once, cut_off=plan.shape.cut_off)
    if plan.is_default and not sequence.is_stopped:
        site.history.ok(site.history.invoke(FAULTS_PROCESS, EXERCISED, situation=_RANDOM_FAULTS))


def _has_violation(site: RunContext) -> bool:
    """Return whether the history so far shows a violation."""
    operations = history.read(site.history.path)
    return overall(check_history(operations, site.cluster.parked())) == FAIL


async def _finish(
    site: RunContext, workloads: Sequence[Workload], troubles: list[str], progress: Callable[[str], None]
) -> bool:
    """Wait until the zones have drained, and run the workloads' final requests. Return whether the cluster has
    settled, and add to `troubles` what has failed.
    """
    unsettled = await asyncio.to_thread(site.cluster.settle, config.DRAIN_MAX_S)
    if not unsettled:
        await _finish_each(site, workloads, troubles, progress)
        # The end of a workload may have written.
        unsettled = await asyncio.to_thread(site.cluster.settle, config.DRAIN_MAX_S)
    troubles += unsettled
    return not unsettled


async def _finish_each(
    site: RunContext, workloads: Sequence[Workload], troubles: list[str], progress: Callable[[str], None]
) -> None:
    for workload in workloads:
        progress(f"finishing the workload {workload.name}")
        await record_failure(f"finishing the workload {workload.name}", workload.finish(site), troubles)


async def _catch_up(zone: RemoteZone, backups: Sequence[NovaBackup], catch_ups: list[CatchUp]) -> None:
    """Measure how the zone drains a backlog on its slow link, and append the result to `catch_ups`.

    The backlog consists of `backups` and any writes that the faults have left pending. Afterwards the link is fast.
    """
    try:
        # The creates fill whole batches, and each later write depends on an earlier one.
        await backlog.buffer(zone, backups, at_once=len(backups))
        catch_ups.append(await backlog.drain(zone, backups))
    finally:
        # The other checks read all image data in both zones, which can take an hour on the slow link.
        zone.link.change(FAST)
        zone.link.heal()


async def read_evidence(site: RunContext, troubles: list[str]) -> Evidence:
    try:
        return await final_state.read(site, troubles)
    except (RegistryError, ProcessError, ImagesApiError, OSError, TimeoutError) as error:
        raise ClusterError("; ".join([*troubles, f"the final state can't be read: {error!r}"])) from error


async def _run_clients(site: RunContext, workloads: Sequence[Workload], faults: Coroutine[Any, Any, None]) -> list[str]:
    """Run all clients while `faults` injects the faults. Return a description of each task that raised an exception.

    No fault may make a client raise. HealingFailed cancels the clients and is raised.
    """
    troubles: list[str] = []
    try:
        async with asyncio.TaskGroup() as tasks:
            for workload in workloads:
                for client in workload.clients(site):
                    tasks.create_task(record_failure(workload.name, client, troubles))
            try:
                await record_failure("the sequence of faults", faults, troubles)
            finally:
                site.stopped.set()
    except ExceptionGroup as group:
        site.history.close()
        raise group.exceptions[0] from None  # `record_failure` lets only HealingFailed pass
    return troubles


async def record_failure(activity: str, work: Coroutine[Any, Any, None], troubles: list[str]) -> None:
    """Await `work`, and record its error in `troubles` so that the run continues. HealingFailed is raised instead."""
    try:
        await work
    except HealingFailed:
        raise
    except Exception as error:
        troubles.append(f"{activity} failed: {_causes(error)}")


def _causes(error: BaseException) -> str:
    if isinstance(error, BaseExceptionGroup):
        return "; ".join(_causes(cause) for cause in error.exceptions)
    return f"{type(error).__name__}: {error}"


def fitting_faults(plan: Plan, cluster: ClusterUnderTest) -> tuple[list[type[Fault]], dict[str, str]]:
    """Return the plan's faults that can be injected into this cluster, and by name the reason for skipping each other
    fault.
    """
    fitting = []
    left_out = {}
    running = {workload.name for workload in plan.workloads}
    for kind in plan.faults:
        spoilt = sorted(running.intersection(kind.spoils))
        reason = f"it would invalidate the workloads {', '.join(spoilt)}" if spoilt else kind().why_unavailable(cluster)
        if plan.shape.cut_off and not kind.within_zone:
            reason = f"{plan.shape.cut_off} stays partitioned"
        if reason is None:
            fitting.append(kind)
        else:
            left_out[kind.name] = reason
    return fitting, left_out
