"""The retention policy, and what operators and tenants see of it."""

import itertools
import logging
from typing import get_args

import pytest

from raftreg import errors
from raftreg.service.logs import LINES_MAX, RepeatFilter
from raftreg.state.schema import Standing as OfRegistry
from tests.harness.cli.in_process import retire
from tests.harness.copies.replication import backup, disk, files
from tests.harness.copies.two_zones import WEEK_S, site
from tests.harness.gateway import until
from tests.harness.registry import until as until_registry
from tests.harness.restoring import Restorable, in_epoch
from tests.harness.state.replication import BACKUPS
from tests.harness.uplink import hold
from zonegw.blobs.retention import OF_OPERATOR, Evidence, Reason, reasons
from zonegw.records import Standing

__all__ = ["site"]  # a fixture


def test_only_positive_evidence_permits_a_deletion():
    assert set(get_args(OfRegistry)) < set(get_args(Standing))
    cases = itertools.product([*get_args(Standing), "of a later release"], (0, 1), *[(False, True)] * 3)
    free = {case for case in itertools.starmap(Evidence, cases) if not reasons(case)}
    assert free == set(map(Evidence, ("deleted", "superseded", "given_up", "unneeded", "spare")))
    assert reasons(Evidence("live", 1, False, True), OF_OPERATOR) == [Reason.IN_USE, Reason.SHARED]


@pytest.fixture
def zones(site):
    return site


async def listed(zones):
    return " ".join((await zones.zonegw("data", "deleted", "list")).split())


@pytest.mark.release
async def test_every_removal_of_a_copy_is_logged_with_its_reason_however_many(zones, caplog):
    caplog.set_level(logging.INFO, "zonegw.blobs.collector")
    made = []
    for day in range(LINES_MAX + 2):
        made.append(await zones.rotate(day))
        await zones.ams.seen(made[-1], stores={"fra", "ams"})
        await until(lambda: len(files(zones.ams)) == 1, "the older copy to go")
    assert await zones.fra.status("DELETE", made[-1]["self"]) == 204
    await until(lambda: f"copy of image {made[-1]['id']}" in caplog.text, "the last removal")
    lines = [record.getMessage() for record in filter(RepeatFilter().filter, caplog.records)]
    for image in made:
        (line,) = (line for line in lines if f"removed the copy of image {image['id']}" in line)
        assert ("all backups of its server were deleted" if image is made[-1] else "has another backup") in line


@pytest.mark.slow
async def test_a_copy_outlives_its_retention_period_if_its_successor_has_vanished(zones):
    await zones.client.set_rule("backups", BACKUPS | {"keep_s": WEEK_S})
    monday = await zones.rotate(0)
    await zones.server("safe")
    await zones.rotate(1)
    await until(lambda: zones.trashed() == {monday["id"]: False}, "the retention period")
    assert "retention period: 168.0 h left" in await listed(zones)
    await zones.stop("fra")
    next(file for file in files(zones.ams) if file.read_bytes() == disk(1)).unlink()
    zones.ams.gateway.blobs.ledger.trash.clock._started -= WEEK_S
    zones.ams.gateway.blobs.deletions.wake()
    assert await zones.serves(monday) == disk(0)
    assert "copy, until" in await listed(zones)


@pytest.mark.slow
@pytest.mark.parametrize("target", [{}, {"tenants": ["other"]}, {"learns": True}])
async def test_an_image_that_the_registry_has_lost_is_served_and_registered_again_as_it_was(zones, target):
    await zones.restart("ams", **target)
    file = await (registry := Restorable(zones.cluster)).save()
    image = await backup(zones.fra, 0, tags=["t"], min_disk=3, hw_disk_bus="scsi")
    assert await zones.fra.status("POST", f"{image['self']}/members", json={"member": "p2"}) == 200
    await zones.fra.drained()
    await zones.server("safe")
    before = await zones.client.get_image(image["id"])
    await zones.ams.seen(image, version=before["version"])
    await zones.stop("fra")
    await registry.restore(file, zones.ams)
    await in_epoch(zones.ams, 3)
    await zones.restart("ams")

    await until(lambda: "1 of zone fra" in zones.ams.gateway.status.document()["errors"].get("unregistered", ""), "it")
    assert (await zones.ams.names(), await zones.ams.data(image), zones.ams.parked()) == (["day 0"], disk(0), [])
    assert await zones.ams.status("GET", image["self"], user="bob") == 404
    assert await zones.ams.status("DELETE", image["self"], user="root") == 503
    assert "lost by the registry, until its home zone sends the image again, or is retired" in await listed(zones)

    async def is_announced():
        return "zone ams holds images that the registry has lost (1)" in await retire(zones.cluster, "--dry-run")

    await until_registry(is_announced)
    assert "servers of fra that can be restored in another zone: 1" in await retire(zones.cluster, "--force")
    after = await zones.client.get_image(image["id"])
    differing = {name for name in before if before[name] != after[name]}
    assert differing <= {"home_zone", "locations", "replication", "version", "revision", "attribute_versions"}
    assert await zones.ams.status("DELETE", image["self"]) == 204
    await until(lambda: not files(zones.ams), "the removal")


@pytest.mark.slow
async def test_a_deleted_backup_that_the_registry_has_lost_is_registered_again_as_deleted(zones):
    await zones.client.set_rule("backups", BACKUPS | {"keep_s": WEEK_S})
    file = await (registry := Restorable(zones.cluster)).save()
    monday = await zones.rotate(0)
    await zones.server("safe")
    await zones.rotate(1)
    await until(lambda: zones.trashed() == {monday["id"]: False}, "the retention period")
    await zones.stop("fra")
    await registry.restore(file, zones.ams)
    await in_epoch(zones.ams, 3)
    await retire(zones.cluster, "--force")

    async def is_registered():
        try:
            image = await zones.client.get_image(monday["id"])
        except errors.NotFound as error:
            return isinstance(error, errors.ImageDeleted)
        pytest.fail(f"the deleted backup is {image['status']} again")

    await until_registry(is_registered)
    assert {file.read_bytes() for file in files(zones.ams)} == {disk(0), disk(1)}


@pytest.mark.slow
async def test_a_rotation_from_another_zone_that_is_sent_again_does_not_end_the_server(zones):
    monday = await zones.rotate(0)
    await zones.server("safe")
    await zones.client.set_rule("backups", None)
    file = await (registry := Restorable(zones.cluster)).save()
    await zones.ams.seen(await backup(zones.fra, 1), status="active")
    assert await zones.ams.status("DELETE", monday["self"]) == 204
    await zones.stop("fra")
    await registry.restore(file, zones.ams)
    await in_epoch(zones.ams, 3)
    assert [server["copy"]["uuid"] for server in await zones.client.server("server")] == [monday["id"]]
    assert await zones.serves(monday) == disk(0)


@pytest.mark.slow
async def test_a_copy_that_no_rule_wants_is_not_parked_if_its_image_is_deleted_while_its_zone_restarts(site):
    hold(site.ams)
    image = await backup(site.fra, 1)
    await until(lambda: site.ams.gateway.db.queue.depth(site.ams.gateway.store.committed()), "the pending copy")
    await site.client.set_rule("backups", None)
    await until(lambda: "replication" not in site.ams.known(image), "the end of the rule")
    await site.stop("ams")
    assert await site.fra.status("DELETE", image["self"]) == 204
    await site.fra.drained()
    await site.restart("ams")
    assert site.ams.parked() == []
    await until(lambda: not files(site.ams), "the removal of the copy")


@pytest.mark.slow
async def test_a_users_copy_of_an_ordinary_image_outlives_its_zone_and_the_registry_without_a_parked_write(zones):
    file = await (registry := Restorable(zones.cluster)).save()
    await zones.ams.seen(image := await zones.fra.create_active(b"data"), status="active")
    request = {"method": {"name": "copy-image"}, "stores": ["ams"]}
    assert await zones.ams.status("POST", f"{image['self']}/import", json=request) == 202
    await zones.fra.seen(image, stores={"fra", "ams"})
    await zones.ams.drained()
    await zones.stop("fra")
    await registry.restore(file, zones.ams)
    await in_epoch(zones.ams, 3)
    assert (await zones.ams.data(image), zones.ams.parked()) == (b"data", [])
