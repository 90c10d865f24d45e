"""Imports that are interrupted: by a full metadata store, by a failure of their task, or by a planned restart."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from tests.harness.gateway import FORMATS, Zone, running, until
from tests.harness.images_api.imports import BLOB, imported, job_is_over, method, staged, start
from tests.harness.stores.data_files import files
from tests.harness.web_source import web_source
from zonegw.database.store import Txn
from zonegw.errors import Conflict, StorageFull
from zonegw.images.import_jobs import Job
from zonegw.imports.runner import Import

pytestmark = pytest.mark.slow

QUICK: dict[str, Any] = {"retry_delay_max_s": 0.05, "retry_delay_min_s": 0.01, "task_restart_min_s": 0.01}


class FullStore:
    """Has no room for an image's import with this status, so many times."""

    def __init__(self, zone: Zone, image: dict[str, Any], status: str, times: int) -> None:
        self._uuid, self._status, self.left = image["id"], status, times
        jobs = zone.gateway.activity.jobs
        self._save = jobs.save
        jobs.save = self._refuse  # type: ignore[method-assign]

    def _refuse(self, txn: Txn, job: Job, **changes: Any) -> None:
        if job.uuid == self._uuid and changes.get("status", job.status) == self._status and self.left:
            self.left -= 1
            raise StorageFull("the metadata store is full")
        self._save(txn, job, **changes)


async def test_an_import_whose_result_has_no_room_gets_it_later_and_others_go_on(tmp_path: Path) -> None:
    async with web_source(BLOB) as source, running(tmp_path, more=source.allowed(), **QUICK) as zone:
        other = await zone.create(name="other", **FORMATS)
        assert await start(zone, other, method("web-download", uri=source.url("/held"))) == 202
        await source.half_sent.wait()
        image = await staged(zone, BLOB)
        full = FullStore(zone, image, "success", times=3)
        assert (await imported(zone, image, method("glance-direct")))["status"] == "active"
        assert full.left == 0
        source.released.set()
        await until(lambda: job_is_over(zone, other), "the other import to end")
        assert await zone.data(other) == BLOB
        assert len(source.asked) == 1, "the other import was not interrupted"


async def test_an_import_that_a_failure_of_its_task_interrupted_is_run_again(tmp_path, monkeypatch):
    async def fail_once(_import):
        monkeypatch.undo()
        raise OSError("the disk failed")

    async with running(tmp_path, **QUICK) as zone:
        image = await staged(zone, BLOB)
        monkeypatch.setattr(Import, "_attempt", fail_once)
        assert (await imported(zone, image, method("glance-direct")))["status"] == "active"
        assert Import._attempt is not fail_once
        assert await zone.data(image) == BLOB


async def test_planned_restarts_do_not_count_as_failed_starts_of_an_import(tmp_path: Path) -> None:
    async with web_source(BLOB) as source:
        options: dict[str, Any] = {"more": source.allowed(), "import_starts_max": 1}
        async with running(tmp_path, **options) as zone:
            image = await zone.create(name="n", **FORMATS)
            assert await start(zone, image, method("web-download", uri=source.url("/held"))) == 202
            await source.half_sent.wait()
        source.released.set()
        async with running(tmp_path, **options) as zone:
            await until(lambda: job_is_over(zone, image), "the import to end")
            assert await zone.data(image) == BLOB


async def test_a_copy_without_room_for_its_row_is_never_given_to_the_image(tmp_path, monkeypatch):
    async with running(tmp_path, **QUICK) as zone:
        image = await staged(zone, BLOB)
        place = Import._place

        async def without_room(job: Import, store: str) -> None:
            FullStore(zone, image, "processing", times=1)
            await place(job, store)

        monkeypatch.setattr(Import, "_place", without_room)
        body = method("glance-direct") | {"all_stores_must_succeed": False}
        shown = await imported(zone, image, body)
        assert (shown["status"], shown["os_glance_failed_import"]) == ("queued", "fra")
        await until(lambda: not files(zone), "the data to go")


async def test_data_of_a_failed_import_are_removed_though_its_result_had_no_room_at_first(tmp_path, monkeypatch):
    async with running(tmp_path, **QUICK) as zone:
        image = await staged(zone, BLOB)

        async def fail(job: Import, store: str) -> None:
            raise Conflict("it can't be placed")

        monkeypatch.setattr(Import, "_place", fail)
        FullStore(zone, image, "failure", times=2)
        assert (await imported(zone, image, method("glance-direct")))["status"] == "queued"
        await until(lambda: not files(zone), "the data to go")
        assert zone.gateway.store.read().count("staged") == 0
