"""Cases in which report and planner could disagree, with a real registry and real gateways."""

import shutil
import time

import pytest

from raftreg.model.server_description import described
from tests.harness.cli.in_process import raftreg
from tests.harness.copies.replication import backup, disk
from tests.harness.copies.two_zones import WEEK_S, site
from tests.harness.gateway import FORMATS, until
from tests.harness.registry import until as until_registry
from tests.harness.servers.backup_list import listed
from tests.harness.servers.examples import ID
from tests.harness.state.replication import BACKUPS
from zonegw.blobs import places
from zonegw.servers.jobs import Outcome
from zonegw.servers.model.backups import by_server
from zonegw.servers.restore.options import RestoreOptions
from zonegw.servers.restore.point_selection import choose_point

__all__ = ["site"]  # a fixture

pytestmark = pytest.mark.slow


async def planned(site, **wanted):
    (series,) = by_server(await listed(site.ams, "fra"), ())
    choose_point(series, RestoreOptions("fra", **wanted), "ams".__eq__, outcome := Outcome(ID, "", ""))
    return outcome


async def agree(site, state, image):
    """Both use this image, or none."""
    uuid = image and image["id"]

    async def they_do():
        server = await site.server(state, ID)
        if (await site.client.servers())["sums"]["applying"]:
            return False
        return (server["copy"]["uuid"] if server["restorable"] else None) == uuid == (await planned(site)).backup

    await site.fra.drained()
    await until_registry(they_do, 30)


async def night(site, day):
    image = await backup(site.fra, day, instance_uuid=ID)
    await agree(site, "safe", image)
    return image


async def test_a_deactivated_backup_is_no_recovery_point(site):
    only = await night(site, 0)
    assert await site.fra.status("POST", f"{only['self']}/actions/deactivate", user="root") == 204
    await agree(site, "behind", None)
    assert "without a usable copy" in await raftreg(site.cluster, "server", "list", "--max-age", "36h", status=5)


async def test_an_administrators_backup_counts_whatever_the_project_of_the_login(site):
    await night(site, 0)
    claim = {"image_type": "backup", "instance_uuid": ID, "owner_id": "demo", "visibility": "shared"}
    image = await site.fra.create(user="root", **FORMATS, **claim)
    assert await site.fra.status("POST", f"{image['self']}/members", json={"member": "demo"}, user="root") == 200
    await site.fra.upload(image, disk(1), user="root")
    await agree(site, "safe", image)


async def test_a_deleted_server_is_left_out_and_raises_no_alarm_but_a_tenant_cannot_claim_that(site):
    only = await night(site, 0)
    for offset_s, user, state, image in ((0, "alice", "safe", only), (1, "root", "deleted", None)):
        note = {"op": "add", "path": "/server_deleted", "value": described(ID, time.time() + offset_s)}
        assert await site.fra.patch(only, note, user=user) == 200
        await site.ams.seen(await site.fra.create_active(b"after the note"))
        await agree(site, state, image)
    assert (await planned(site)).result == "left out"
    assert "1 deleted" in await raftreg(site.cluster, "server", "list", "--max-age", "1s")


async def test_a_copy_in_the_lost_zones_storage_is_used_only_on_request_also_without_the_registry(site):
    monday, entry = await night(site, 0), '[[stores]]\nname = "{}"\ntype = "filesystem"\ndirectory = "{}"\n'
    stores = entry.format("default", "data/data") + "default = true\n"
    await site.restart("ams", more=stores + entry.format("shared", site.directory / "fra/data/data"))
    await until(lambda: places.shared(site.ams.gateway.store.committed()), "the shared store")
    await site.client.set_rule("backups", BACKUPS | {"store": "shared"})
    tuesday = await backup(site.fra, 1, instance_uuid=ID)

    async def has_arrived():
        return (await planned(site, any_copy=True)).backup == tuesday["id"]

    await until_registry(has_arrived, 30)
    await agree(site, "behind", monday)
    await site.links["ams"].disable()
    await site.stop("ams")
    await site.start("ams")
    assert (await planned(site)).backup == monday["id"]


async def test_the_drill_of_a_last_copy_is_recorded(site):
    monday = await night(site, 0)
    await site.fra.create(image_type="backup", instance_uuid=ID)
    assert await site.fra.status("DELETE", monday["self"]) == 204
    await agree(site, "behind", monday)
    result = {"backup": monday["id"], "failure": "no output"}
    assert await site.ams.status("POST", "/zonegw/v1/drills", json=result, user="root") == 204
    await agree(site, "drill_failed", monday)


async def test_a_backup_that_was_deleted_on_purpose_is_used_only_on_request(site):
    await site.client.set_rule("backups", BACKUPS | {"keep_s": WEEK_S})
    monday, tuesday = await night(site, 0), await night(site, 1)
    assert await site.fra.status("DELETE", tuesday["self"]) == 204
    await agree(site, "safe", monday)
    assert (await planned(site, any_copy=True)).backup == tuesday["id"]


@pytest.mark.release
async def test_the_newest_data_are_the_recovery_point_whatever_the_zones_clock(site):
    for day, wrong_days in enumerate((0, -30, -60, 400, 0, 800, 0, -1)):
        if wrong_days == -1:
            await site.stop("fra")
            shutil.rmtree(site.directory / "fra/data/store")
            await site.restart("fra")
            await until(lambda: site.fra.gateway.db.feed_state.has_caught_up, "the catalogue")
        site.fra.gateway.db.catalogue.now_us = lambda days=wrong_days: int((time.time() + days * 86_400) * 1e6)
        await night(site, day)
