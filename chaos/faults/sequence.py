"""Injects the faults of one run step by step, heals them, and waits until the cluster has recovered."""

from __future__ import annotations

import asyncio
import contextlib
import json
import random
import time
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path

from chaos import config
from chaos.checker.history import FAULTS_PROCESS
from chaos.checker.validators.milestones import EXERCISED, RECOVERY
from chaos.checker.validators.offline import FAULT
from chaos.cluster.links import LinkError
from chaos.cluster.processes import ProcessError, wait_until
from chaos.cluster.state_file import ClusterError
from chaos.faults import schedule
from chaos.faults.fault import Aim, Fault
from chaos.faults.milestones import MilestoneMissed
from chaos.faults.schedule import Step
from chaos.workloads.workload import RunContext


class HealingFailed(ClusterError):
    """A fault could not be healed. The run must end, because later failures would have misleading reasons."""


@dataclass
class Injected:
    """The record of one injected fault, with times of the history's clock.

    `healed` is the end of healing, and `recovered` the time at which the whole cluster was ready again.
    """

    name: str
    target: str
    began: float
    healed: float | None = None
    recovered: float | None = None


class FaultSequence:
    """The driver that injects and heals a run's faults, in the order that the seed determines.

    `injected` and the file at `path` record the faults, and `troubles` describes failed injections. The sequence
    stops when an injection fails, or the cluster misses a milestone or doesn't recover.
    """

    def __init__(
        self, site: RunContext, kinds: Sequence[type[Fault]], path: Path, progress: Callable[[str], None]
    ) -> None:
        self._site = site
        self._path = path
        self._kinds = {kind.name: kind for kind in kinds}
        self.injected: list[Injected] = []
        self.troubles: list[str] = []
        self.is_stopped = False
        self._progress = progress

    def stop(self) -> None:
        """Inject no further fault. The run can no longer pass, and more faults would only obscure the reason."""
        self.is_stopped = True

    async def run_situations(self, situations: Sequence[type[Fault]]) -> None:
        """Inject each of the faults for as long as it observes the cluster, and record those that reached their
        milestones. Raises HealingFailed.
        """
        history = self._site.history
        for kind in situations:
            await asyncio.sleep(config.CALM_MIN_S)
            fault = kind()
            aim = await asyncio.to_thread(fault.aim, self._site.cluster, self._site.chance(kind.name))
            await self._run_faults([(fault, aim)], lasts_s=0.0)
            if self.is_stopped:
                return
            history.ok(history.invoke(FAULTS_PROCESS, EXERCISED, situation=kind.name))

    async def run(self, until: float, *, each_once: bool = False, cut_off: str | None = None) -> None:
        """Inject faults until `until`, a time of the monotonic clock. The last one is healed before this returns.

        With `each_once`, the run continues for up to ROUND_MAX_S until each fault was injected. The zone `cut_off` is
        isolated all the time. Raises HealingFailed as soon as a fault could not be healed.
        """
        if cut_off is None:
            return await self._run_steps(until, each_once)
        cluster = self._site.cluster
        history = self._site.history
        await asyncio.to_thread(cluster.keep_partitioned, cut_off)
        cut = history.invoke(FAULTS_PROCESS, FAULT, name="cut-off", detail=f"zone {cut_off}", down=(), cut=(cut_off,))
        await self._run_steps(until, each_once)
        history.ok(cut)
        return await asyncio.to_thread(cluster.keep_partitioned, None)

    async def _run_steps(self, until: float, each_once: bool) -> None:
        together = [name for name, kind in self._kinds.items() if not kind.alone]
        alone = [name for name, kind in self._kinds.items() if kind.alone]
        required_steps = len(self._kinds) if each_once else 0
        latest = until + config.ROUND_MAX_S if each_once else until
        for step in schedule.steps(self._site.seed, together, alone):
            end = latest if step.number <= required_steps else until
            self._progress("no fault")
            await _sleep_until(min(end, time.monotonic() + step.calm_s))
            if time.monotonic() >= end:
                return
            aimed = await self._choose_targets(step)
            await self._run_faults(aimed, min(step.lasts_s, max(until - time.monotonic(), config.FAULT_MIN_S)))
            if self.is_stopped:
                return
        # Without any fault, clients work all the same.
        await _sleep_until(until)

    async def _run_faults(self, aimed: Sequence[tuple[Fault, Aim]], lasts_s: float) -> None:
        """Inject the faults together, keep them for at least `lasts_s`, heal them, and wait for the recovery."""
        faults = [fault for fault, _ in aimed]
        names = ", ".join(fault.name for fault in faults)
        records: list[Injected] = []
        with contextlib.ExitStack() as open_operations:
            try:
                for fault, aim in aimed:
                    records.append(await self._inject(fault, aim, open_operations))
                self._progress(", ".join(f"{record.name}: {record.target}" for record in records))
                end = time.monotonic() + lasts_s
                for fault in faults:
                    await fault.observe(self._site)
                await _sleep_until(end)
                await asyncio.sleep(max(fault.longer_s for fault in faults))
            except MilestoneMissed:
                self.stop()
            except (LinkError, ProcessError, ClusterError) as error:
                self.troubles.append(f"injecting {names} failed: {error}")
                self.stop()
        await self._heal(faults)
        healed = time.monotonic()
        try:
            for fault in faults:
                await fault.observe_healed(self._site)
        except MilestoneMissed:
            self.stop()
        has_recovered = not self.is_stopped and await self._wait_recovered(names)
        self._save(records, healed, time.monotonic() if has_recovered else None)

    async def _choose_targets(self, step: Step) -> list[tuple[Fault, Aim]]:
        """Create the step's faults and choose their targets. Skip a fault that would take down the same process as
        another.
        """
        chance = random.Random(f"{self._site.seed}.{step.number}")
        aimed = list[tuple[Fault, Aim]]()
        down = set[str]()
        for name in step.faults:
            fault = self._kinds[name]()
            aim = await asyncio.to_thread(fault.aim, self._site.cluster, chance)
            if down.isdisjoint(aim.down):
                aimed.append((fault, aim))
                down |= set(aim.down)
        return aimed

    async def _inject(self, fault: Fault, aim: Aim, open_operations: contextlib.ExitStack) -> Injected:
        """Inject a fault and record it in the history.

        A fault that takes a process down is recorded before the injection. Any other, such as a partition, is recorded
        after it.
        """
        began = time.monotonic()
        if aim.down:
            self._record(fault, aim, began, open_operations)
        await asyncio.to_thread(fault.inject, self._site.cluster)
        if not aim.down:
            self._record(fault, aim, began, open_operations)
        self.injected.append(Injected(fault.name, aim.target, began))
        return self.injected[-1]

    def _record(self, fault: Fault, aim: Aim, began: float, open_operations: contextlib.ExitStack) -> None:
        history = self._site.history
        fields = {"name": fault.name, "detail": aim.target, "began": began, "down": aim.down, "cut": aim.cut}
        crashed = [name for name in aim.down if fault.crashes and name in self._site.cluster.single_gateways]
        operation = history.invoke(FAULTS_PROCESS, FAULT, **fields, clock=aim.clock, crashed_gateways=crashed)
        open_operations.callback(history.ok, operation)

    async def _heal(self, faults: Sequence[Fault]) -> None:
        """Heal every fault, even if one fails. Raises HealingFailed with the failures and the run's earlier
        problems.
        """
        self._progress("healing")
        history = self._site.history
        healing = history.invoke(FAULTS_PROCESS, "healing", names=[fault.name for fault in faults])
        failures = []
        for fault in reversed(faults):
            try:
                await asyncio.to_thread(fault.heal, self._site.cluster)
            except Exception as error:
                failures.append(f"healing {fault.name} failed: {type(error).__name__}: {error}")
        if failures:
            raise HealingFailed("; ".join([*failures, *(f"before that: {trouble}" for trouble in self.troubles)]))
        history.ok(healing)

    async def _wait_recovered(self, after: str) -> bool:
        """Wait until all processes are ready after the named faults, record the outcome, and return it."""
        history = self._site.history
        recovery = history.invoke(FAULTS_PROCESS, RECOVERY, after=after)
        problem = await asyncio.to_thread(self._find_unrecovered)
        if problem is None:
            history.ok(recovery)
        else:
            history.fail(recovery, problem=f"after {after} was healed, {problem}")
            self.stop()
        return problem is None

    def _find_unrecovered(self) -> str | None:
        """Wait until the cluster is healthy. Return why it isn't, if a process ends or RECOVERY_MAX_S passes."""
        cluster = self._site.cluster
        is_decided = wait_until(
            lambda: bool(cluster.ended()) or cluster.is_healthy(), config.RECOVERY_MAX_S, config.POLL_S
        )
        if ended := cluster.ended():
            return "; ".join(cluster.processes[name].ending() for name in ended)
        if is_decided:
            return None
        names = ", ".join(cluster.not_ready()) or "none now, but they were never all ready at once"
        return f"these processes were not ready within {config.RECOVERY_MAX_S:.0f} s: {names}"

    def _save(self, records: Sequence[Injected], healed: float, recovered: float | None) -> None:
        with self._path.open("a", encoding="utf-8") as file:
            for record in records:
                record.healed = healed
                record.recovered = recovered
                file.write(json.dumps(asdict(record)) + "\n")


async def _sleep_until(moment: float) -> None:
    await asyncio.sleep(max(0.0, moment - time.monotonic()))
