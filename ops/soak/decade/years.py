"""Runs the ten years in rounds. A round applies one night's load, lets time pass, and may measure the cloud."""

import asyncio
import dataclasses
import gc
import json
import logging
import random
from collections.abc import Callable
from pathlib import Path

from chaos.workloads.images_api import ImagesApiError
from ops.soak.decade import cloud as clouds
from ops.soak.decade import growth, scale, sizes
from ops.soak.decade.clock import DAY_S, YEAR_S, Clock
from ops.soak.decade.cloud import HOME, REGISTRY, REMOTE, Cloud, NotReached, wait_until_none
from ops.soak.decade.jobs import JobMeter
from ops.soak.decade.operator import Operator
from ops.soak.decade.sizes import Quantity, Sizes
from ops.soak.decade.tenants import RULE, Tenants
from ops.soak.outcome import Outcome
from raftreg.errors import RegistryError
from raftreg.model.retention import KEEP_DEFAULT_S

OUTCOME_FILE = "outcome.json"
_EARLY_YEAR = 3
_LAST_YEAR = 10
_SEED = 1
# The cloud is at rest when no table has gained or lost a row for this long.
_REST_S = 0.3
# A step of the clock runs each job once, but a delete passes through several: trash, garbage collection, archive.
_CLEANUP_STEPS = 3


def run(directory: Path, clock: Clock, *, rounds_per_year: int) -> None:
    """Run the decade in `directory`, and write the outcome and the servers' log there."""
    logging.basicConfig(filename=directory / "log", level=logging.INFO, format="%(asctime)s %(name)s %(message)s")
    scale.scale_constants()
    gc.freeze()  # what the imports have made needs no measuring
    outcome = asyncio.run(_run(directory, clock, rounds_per_year))
    (directory / OUTCOME_FILE).write_text(json.dumps(dataclasses.asdict(outcome)))


async def _run(directory: Path, clock: Clock, rounds_per_year: int) -> Outcome:
    meter = JobMeter()
    async with clouds.running(directory) as cloud:
        decade = Decade(cloud, clock, meter, rounds_per_year)
        return await decade.run()


class Decade:
    """Applies the load of ten years to a new cloud, and compares the samples of the early and the last year."""

    def __init__(self, cloud: Cloud, clock: Clock, meter: JobMeter, rounds_per_year: int) -> None:
        self._cloud = cloud
        self._clock = clock
        self._meter = meter
        self._rounds_per_year = rounds_per_year
        self._tenants = Tenants(cloud, random.Random(_SEED))
        self._operator = Operator(cloud)
        self._samples: dict[int, list[Sizes]] = {_EARLY_YEAR: [], _LAST_YEAR: []}
        self._outcome = Outcome("decade", {"rounds": 0})

    async def run(self) -> Outcome:
        outcome = self._outcome
        async with self._cloud.registry() as registry:
            await registry.set_rule("backups", RULE)
        for year in range(1, _LAST_YEAR + 1):
            try:
                await self._operator.run_year(year)
                for _ in range(self._rounds_per_year):
                    await self._run_round(year)
            except (ImagesApiError, RegistryError, NotReached) as error:
                outcome.problems.append(f"in year {year}: {error}")
                return outcome
            print(f"decade: year {year} has passed", flush=True)
        late = self._samples[_LAST_YEAR]
        outcome.figures |= {"backups": self._tenants.backups_made, "quantities": len(set().union(*late))}
        outcome.problems += growth.find_growth(self._samples[_EARLY_YEAR], late)
        return outcome

    async def _run_round(self, year: int) -> None:
        await self._operator.run_round()
        await self._tenants.run_round()
        await self._wait_for_rest()
        round_s = YEAR_S // self._rounds_per_year
        if year in self._samples:
            self._samples[year].append(await self._take_sample(round_s))
            await wait_until_none(self._cloud.find_error)
        else:
            await self._let_pass(round_s)
        self._outcome.figures["rounds"] += 1

    async def _take_sample(self, round_s: int) -> Sizes:
        """Let the rest of a round pass, and return the sizes of the cloud at rest, with the work of its jobs."""
        await self._let_pass(KEEP_DEFAULT_S + DAY_S)
        for _ in range(_CLEANUP_STEPS):
            await self._let_pass(DAY_S)
        await self._let_pass(round_s - KEEP_DEFAULT_S - (1 + _CLEANUP_STEPS) * DAY_S, before=self._meter.begin)
        self._meter.end()
        await self._cloud.find_error()  # like a scrape, this lets the processes drop what they no longer report
        sample = sizes.measure_tables(self._cloud) + sizes.measure_files(self._cloud) + sizes.measure_memory()
        for job, calls in self._meter.calls.items():
            if job.process in (REGISTRY, HOME, REMOTE):
                sample[Quantity(job.process, f"worker '{job.worker}'", "calls")] = calls
        return sample

    async def _let_pass(self, seconds: int, *, before: Callable[[], None] = lambda: None) -> None:
        """Step the clock, and wait for the work that this causes. `before` is called just before the step.

        No job may be running at that moment: it would take the step for its own duration, and rest accordingly.
        """

        async def find_running() -> str | None:
            return f"these jobs still run: {sorted(self._meter.running)}" if self._meter.running else None

        await wait_until_none(find_running)
        before()
        self._clock.advance(seconds)
        await self._wait_for_rest()

    async def _wait_for_rest(self) -> None:
        """Wait until the gateways are synchronized, and the background work changes no table's number of rows."""

        async def find_change() -> str | None:
            before = self._count_rows()
            await asyncio.sleep(_REST_S)
            await self._cloud.wait_until_synchronized()
            changed = {quantity for quantity, _ in before.items() ^ self._count_rows().items()}
            return f"these tables still change: {sorted(changed)}" if changed else None

        await wait_until_none(find_change)

    def _count_rows(self) -> dict[Quantity, int]:
        measured = sizes.measure_tables(self._cloud)
        return {quantity: size for quantity, size in measured.items() if quantity.unit == "rows"}
