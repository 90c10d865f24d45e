"""Drills, recorded through a gateway in a real registry."""

from uuid import uuid4

import pytest

from tests.harness.gateway import running, until
from tests.harness.group import group
from tests.harness.restoring import restorable
from tests.harness.server_backups import back_up, live_zones

pytestmark = pytest.mark.slow
DRILLS = "/zonegw/v1/drills"


async def record(zone, backup, failure=None, user="root"):
    return await zone.status("POST", DRILLS, json={"backup": backup, "failure": failure}, user=user)


async def drill_of(client):
    return (await client.server("web"))[0]["drill"]


async def test_only_an_administrator_records_a_drill_and_in_any_zone(fra, client):
    await live_zones(client, "ams")
    backup = await back_up(client, "web", "ams")
    await fra.drained()
    assert [await record(fra, backup, user=user) for user in ("alice", "nova", None)] == [403, 403, 401]
    for body in ([], {"backup": backup}, {"backup": backup, "failure": None, "passed": False}):
        assert await fra.status("POST", DRILLS, json=body, user="root") == 400
    for image, failure in ((backup, ""), (backup, False), (backup, "\ud800"), ("web", None), (1, None)):
        assert await record(fra, image, failure) == 400
    assert await record(fra, str(uuid4())) == 404
    assert await drill_of(client) is None

    assert await record(fra, backup, "\x00\n" + "é" * 999) == 204
    drill = await drill_of(client)
    assert (drill["passed"], drill["failure"], drill["zone"]) == (False, "\x00\n" + "é" * 253, "fra")


async def test_each_gateway_of_a_group_records_a_drill(tmp_path, cluster, client):
    async with group(tmp_path / "fra", "ab", registry=cluster) as gateways:
        await live_zones(client, "ams")
        backup = await back_up(client, "web", "ams")
        leader = gateways[await gateways.leader()]
        await until(lambda: leader.gateway.status.state == "online", "the link to the registry")
        for name in "ab":
            assert await record(gateways[name], backup, name) == 204
            assert (await drill_of(client))["failure"] == name


async def test_without_the_registry_no_drill_counts_as_recorded(tmp_path):
    async with running(tmp_path) as zone:
        assert await record(zone, str(uuid4())) == 503


async def test_a_restored_registry_has_the_names_and_drills_of_its_backup(tmp_path):
    async with restorable(tmp_path) as site:
        async with site.cluster.client() as client:
            await live_zones(client, "ams")
            await client.record_drill("ams", await back_up(client, "web", "ams", server_name="shop"), "no output")
            drill = await drill_of(client)
        await site.restore(await site.save())
        async with site.cluster.client() as client:
            (server,) = await client.server("web")
        assert (server["name"], server["drill"], drill["failure"]) == ("shop", drill, "no output")
