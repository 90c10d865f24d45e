"""Subsystems give their own tasks and status, and the packages import each other in one direction."""

import logging

import grimp
import pytest

from raftreg.service.problems import Problem
from raftreg.service.workers import Worker
from tests.harness.gateway import FORMATS, OCTETS, running, until
from zonegw.copies.subsystem import Copies

pytestmark = pytest.mark.slow


async def test_a_new_task_and_its_status_need_nothing_outside_its_subsystem(tmp_path, monkeypatch):
    workers, document, runs = Copies.workers, Copies.document, []

    async def tidy():
        runs.append(1)
        if len(runs) == 1:
            raise ValueError("out of order")

    monkeypatch.setattr(Copies, "workers", lambda self: workers(self) | self._db.at_leader({"tidying": Worker(tidy)}))
    monkeypatch.setattr(Copies, "document", lambda self: document(self) | {"tidied": len(runs)})
    monkeypatch.setattr(Copies, "problems", lambda _self: [Problem("untidy", logging.getLogger(), lambda: "very")])
    async with running(tmp_path, task_restart_min_s=0.01) as zone:
        await until(lambda: len(runs) == 2, "the task to start again")
        status = await zone.get("/zonegw/v1/status")
    assert (status["tidied"], status["errors"]["untidy"]) == (2, "very")
    assert "out of order" in status["errors"]["tidying"]


async def test_no_subsystem_hides_a_task_field_or_problem_of_another(zone):
    for report in (
        lambda one: one.workers(),
        lambda one: one.document(),
        lambda one: [problem.name for problem in one.problems()],
    ):
        names = [name for subsystem in zone.gateway.subsystems for name in report(subsystem)]
        assert len(names) == len(set(names)) > 10


def test_the_modules_of_the_product_have_no_import_circle():
    graph = grimp.build_graph("raftreg", "zonegw", cache_dir=None)
    left = {module: graph.find_modules_directly_imported_by(module) for module in graph.modules}
    while leaves := {module for module, imported in left.items() if not imported & left.keys()}:
        left = {module: imported for module, imported in left.items() if module not in leaves}
    assert sorted(left) == []


@pytest.mark.parametrize("name", ["default", "fast"])
async def test_a_full_store_is_in_the_status_whatever_its_name(tmp_path, name):
    store = f'[[stores]]\nname = "{name}"\ntype = "filesystem"\ndirectory = "images"\nmax_bytes = 1000\n'
    async with running(tmp_path, more=store) as zone:
        image = await zone.create_active(b"x" * 1000)
        refused = await zone.create(**FORMATS)
        assert await zone.status("PUT", refused["file"], data=b"x", headers=OCTETS) == 507
        status = await zone.get("/zonegw/v1/status")
        assert (status["storage_full"], status["data_used_bytes"]) == (1, 1000)
        assert status["errors"]["data room"].startswith(f"store {name}: ")
        assert await zone.status("DELETE", image["self"]) == 204
        await until(lambda: not zone.gateway.status.document()["storage_full"], "the room")
