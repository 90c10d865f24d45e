"""P15: a short decade, and the measurements and the verdict with which a decade can fail."""

import asyncio
import re

import pytest

from chaos.checkout import ROOT
from ops.soak.decade import growth, jobs
from ops.soak.decade.sizes import Quantity, Sizes, measure_memory
from ops.soak.runs import decade
from raftreg.service.problems import Problem
from raftreg.service.workers import Runner, Worker

ROWS = Quantity("fra", "table FINDINGS", "rows")


@pytest.mark.slow
@pytest.mark.needs("cc")
@pytest.mark.timeout(2400)
async def test_in_ten_years_nothing_is_refused_unsafe_or_larger():
    outcome = await decade.run(rounds_per_year=4)
    assert outcome.problems == []
    assert outcome.figures["rounds"] == 40


def samples(quantity, *sizes):
    return [Sizes({quantity: size}) for size in sizes]


@pytest.mark.parametrize(
    ("early", "late", "has_grown"),
    [
        ([100, 100, 100], [120, 120, 120], False),
        ([100, 100, 100], [121, 121, 121], True),
        ([9, 10, 11, 12], [37, 38, 39, 40], True),  # one row leaks in each round
        ([0, 0, 0], [5, 5, 5], True),
        ([1, 1, 1], [1, 30, 1], False),
    ],
)
def test_lasting_growth_beyond_a_fifth_is_a_violation(early, late, has_grown):
    assert bool(growth.find_growth(samples(ROWS, *early), samples(ROWS, *late))) == has_grown


@pytest.mark.parametrize(("rows", "late_bytes", "has_grown"), [(14, 3100, False), (14, 3600, True), (1, 3100, True)])
def test_the_bytes_of_a_few_rows_are_noise_only_in_a_table_of_many(rows, late_bytes, has_grown):
    early, late = ([Sizes({ROWS: rows, ROWS._replace(unit="bytes"): size})] for size in (2500, late_bytes))
    assert bool(growth.find_growth(early, late)) == has_grown


def test_the_capacity_guide_names_each_permanent_entry():
    guide = (ROOT / "docs/guide/capacity.md").read_text()
    table = re.search(r"(?s)## Permanent entries\n(.*?)\n## ", guide)[1]
    assert {entry for entry in growth.PERMANENT if f"| {entry}" not in table} == set()


def test_a_container_of_any_class_of_the_product_is_measured():
    quantity = Quantity("memory", "raftreg.service.problems.Problem.leak", "entries")
    problem = Problem("any", None)
    problem.leak = dict.fromkeys(range(50))
    assert measure_memory()[quantity] == 50


async def test_a_job_is_charged_with_its_own_calls_only(monkeypatch):
    monkeypatch.setattr(Runner, "start", Runner.start)  # the meter replaces it
    meter = jobs.JobMeter()
    meter.begin()

    def visiting(rows):
        async def step():
            for row in range(rows):
                abs(row)
                await asyncio.sleep(0)

        return Worker(step, period_s=3600)

    async with Runner() as runner:
        with jobs.belonging_to("fra"):
            runner.start({"small": visiting(100), "large": visiting(300)})
        for _ in range(1000):
            await asyncio.sleep(0)
    assert meter.calls["fra", "large"] / meter.calls["fra", "small"] == pytest.approx(3, rel=0.05)


def test_the_capacity_guide_names_each_declared_limit():
    sources = "".join(path.read_text() for program in ("raftreg", "zonegw") for path in (ROOT / program).rglob("*.py"))
    declared = set(re.findall(r'\bLimit\(\s*"(\w+)"', sources))
    section = re.search(r"(?s)## Limits\n(.*?)\n## ", (ROOT / "docs/guide/capacity.md").read_text())[1]
    first_cells = " ".join(re.findall(r"(?m)^\| ([^|]+)", section))
    assert set(re.findall(r"`(\w+)`", first_cells)) == declared
