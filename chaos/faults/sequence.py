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
from chaos.cluster.links import LinkError
from chaos.cluster.processes import ProcessError, wait_until
from chaos.cluster.state_file import ClusterError
from chaos.faults import schedule
from chaos.faults.fault import Aim, Fault
from chaos.faults.schedule import Step
from chaos.workloads.workload import RunContext

PROCESS = "faults"
KIND = "fault"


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

    `injected` and the file at `path` record the faults, and `troubles` describes failed injections and recoveries.
    """

    def __init__(
        self, site: RunContext, kinds: Sequence[type[Fault]], path: Path, progress: Callable[[str], None]
    ) -> None:
        self._site = site
        self._path = path
        self._kinds = {kind.name: kind for kind in kinds}
        self.injected: list[Injected] = []
        self.troubles: list[str] = []
        self._progress = progress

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
        cut = history.invoke(PROCESS, KIND, name="cut-off", detail=f"zone {cut_off}", down=(), cut=(cut_off,))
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
            await self._run_step(step, until)
        # Without any fault, clients work all the same.
        await _sleep_until(until)

    async def _run_step(self, step: Step, until: float) -> None:
        aimed = await self._choose_targets(step)
        records: list[Injected] = []
        with contextlib.ExitStack() as open_operations:
            try:
                for fault, aim in aimed:
                    records.append(await self._inject(fault, aim, open_operations))
                self._progress(", ".join(f"{record.name}: {record.target}" for record in records))
                end = min(max(until, time.monotonic() + config.FAULT_MIN_S), time.monotonic() + step.lasts_s)
                for fault, _ in aimed:
                    await fault.observe(self._site)
                await _sleep_until(end)
                await asyncio.sleep(max(fault.longer_s for fault, _ in aimed))
            except (LinkError, ProcessError, ClusterError) as error:
                self.troubles.append(f"step {step.number} ({', '.join(step.faults)}): {error}")
        await self._heal([fault for fault, _ in aimed])
        await self._wait_recovered(step, records)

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
        operation = history.invoke(PROCESS, KIND, **fields)
        open_operations.callback(history.ok, operation)

    async def _heal(self, faults: Sequence[Fault]) -> None:
        """Heal every fault, even if one fails. Raises HealingFailed with the failures and the run's earlier
        problems.
        """
        self._progress("healing")
        history = self._site.history
        healing = history.invoke(PROCESS, "healing", names=[fault.name for fault in faults])
        failures = []
        for fault in reversed(faults):
            try:
                await asyncio.to_thread(fault.heal, self._site.cluster)
            except Exception as error:
                failures.append(f"healing {fault.name} failed: {type(error).__name__}: {error}")
        if failures:
            raise HealingFailed("; ".join([*failures, *(f"before that: {trouble}" for trouble in self.troubles)]))
        history.ok(healing)

    async def _wait_recovered(self, step: Step, records: Sequence[Injected]) -> None:
        healed = time.monotonic()
        cluster = self._site.cluster
        is_healthy = await asyncio.to_thread(wait_until, cluster.is_healthy, config.RECOVERY_MAX_S, config.POLL_S)
        for record in records:
            record.healed = healed
            record.recovered = time.monotonic() if is_healthy else None
            with self._path.open("a", encoding="utf-8") as file:
                file.write(json.dumps(asdict(record)) + "\n")
        if not is_healthy:
            await asyncio.to_thread(self._report_unrecovered, step)

    def _report_unrecovered(self, step: Step) -> None:
        """Record which processes have not recovered, and heal all links and processes so that the run can continue."""
        cluster = self._site.cluster
        not_ready = cluster.not_ready()
        after = f"{config.RECOVERY_MAX_S:.0f} s after {', '.join(step.faults)}"
        names = ", ".join(not_ready) or "none now, but they were never all ready at once"
        self.troubles.append(f"{after}, these processes are not ready: {names}")
        self.troubles += cluster.heal_all()


async def _sleep_until(moment: float) -> None:
    await asyncio.sleep(max(0.0, moment - time.monotonic()))
