"""Retained copies, unfinished sweeps, server descriptions and drills of each release work with this one."""

import json
from functools import partial

import msgspec
import pytest

from tests.formats.servers import DELAY_S, DESCRIPTION, PURGED, RETAINED, TRASHED, deleted, in_ams, retains
from tests.formats.zones import DEDUPLICATING, KEEP_S, disk, replicated
from tests.harness.dedup.backups import objects, quick_and_small, size_of
from tests.harness.gateway import running
from tests.harness.registry import until
from tests.harness.release_archives import for_each_release, with_ams
from zonegw.servers.model.backups import Backup

__all__ = ["quick_and_small"]  # a fixture

pytestmark = for_each_release("servers")


@pytest.fixture
async def opened(archive, tmp_path):
    async with with_ams(archive, tmp_path) as started:
        yield started


@pytest.mark.slow
async def test_a_sweep_finishes_and_deleted_images_keep_their_periods_and_data(opened, tmp_path):
    _, _, ams = opened

    async def is_swept():
        status = await ams.get("/zonegw/v1/status")
        return (status["dedup_images"], status["dedup_sweeps_due"]) == (1 + len(RETAINED), 0)

    await until(is_swept)
    assert (await ams.get("/zonegw/v1/status"))["dedup_stored_bytes"] == size_of(tmp_path / "ams")
    assert not [file for file in objects(tmp_path / "ams") for data in PURGED if data[:100] in file.read_bytes()]
    rows = await deleted(tmp_path)
    assert {name: row["is_last"] for name, row in rows.items()} == RETAINED
    for name, period_s, data in (("day 0", KEEP_S, disk(0)), ("day 2", KEEP_S, disk(2)), ("trashed", DELAY_S, TRASHED)):
        assert period_s - 3600 < rows[name]["left_s"] <= period_s
        restored = await in_ams(tmp_path, "undelete", rows[name]["image"])
        assert await ams.data({"self": f"/v2/images/{restored['image']}"}) == data


@pytest.mark.slow
async def test_servers_keep_their_recovery_points_drills_and_descriptions(opened, tmp_path):
    _, client, ams = opened
    stored = json.loads((tmp_path / "servers.json").read_text())
    assert {server["name"]: server["drill"]["passed"] for server in stored} == {"db": False, "web": True}
    for before in stored:
        (now,) = await client.server(before["server"])
        assert now["name"] == before["name"]
        for part in ("copy", "drill"):
            assert now[part].items() >= before[part].items()
    rows = (await ams.get("/zonegw/v1/backups?zone=fra", user="root"))["backups"]
    backups = sorted(msgspec.convert(rows, list[Backup]), key=lambda backup: backup.created_us)
    found = [(backup.name(), backup.kept, "ams" in backup.copies) for backup in backups]
    assert found == [("db", "delay", True), ("db", None, True), ("web", "last", True), ("web", None, False)]
    assert [backup.description() for backup in backups] == [DESCRIPTION] * len(backups)
    assert await ams.status("POST", f"/zonegw/v1/backups/{backups[2].id}/lend", user="root") == 204
    assert await ams.data({"self": f"/v2/images/{backups[2].id}"}) == disk(2)


@pytest.mark.slow
async def test_the_retention_period_of_a_last_copy_begins_when_its_successor_arrives(opened, tmp_path):
    cluster, client, ams = opened
    async with running(tmp_path / "fra", registry=cluster, more=DEDUPLICATING):
        await replicated(client, 2)
        await until(partial(retains, tmp_path, RETAINED | {"day 2": False}))
    assert KEEP_S - 3600 < (await deleted(tmp_path))["day 2"]["left_s"] <= KEEP_S
    backups = await ams.all_pages("?image_type=backup")
    assert {image["name"]: await ams.data(image) for image in backups} == {"day 1": disk(1), "day 3": disk(3)}
