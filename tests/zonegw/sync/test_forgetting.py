"""A zone that learns its projects forgets those that no longer use it."""

import pytest

from raftreg.service.limit_use import WARNING_RATIO
from tests.harness.gateway import PROMPT, running, until
from tests.harness.group import group
from zonegw.database import learnt_projects, schema
from zonegw.sync import forgetting

pytestmark = pytest.mark.slow
DAY_S = 86_400.0
# A project is marked in the first review after 30 days, and its images are dropped after the next.
DAYS_TO_FORGET = 31


@pytest.fixture(autouse=True)
def daily_reviews(monkeypatch):
    monkeypatch.setattr(forgetting, "REVIEW_PERIOD_S", DAY_S)


async def register(client, name, owner, visibility="private", members=(), **more):
    image = await client.create_image(attributes={"name": name, "owner": owner, "visibility": visibility}, **more)
    if members:
        await client.update_image(image["uuid"], set_members={member: {} for member in members})
    return image | {"id": image["uuid"], "self": f"/v2/images/{image['uuid']}"}


async def catalogue(zone):
    """Return the names in the catalogue, once it is current."""
    gateway = zone.gateway
    await until(lambda: gateway.db.feed_state.is_current, "a current feed")
    await gateway.sync.feed.wait_for_position(await gateway.uplink.confirmed_position())
    return sorted(image["name"] for image in gateway.db.catalogue.all(gateway.store.committed()))


def projects(zone):
    return learnt_projects.projects(zone.gateway.store.committed())


async def pass_days(days, leader, *others, daily=None, waits=True):
    """Run the workers of these gateways once for each day, after the coroutine function `daily`."""
    learning = leader.gateway.sync.learning
    for _ in range(days):
        for zone in (leader, *others):
            await zone.gateway.sync.held_projects.workers()["cached projects"].step()
        if daily:
            await daily()
        for zone in (leader, *others):
            await zone.gateway.sync.held_projects.workers()["project use"].step()
        await learning.worker().step()
        if waits:
            await until(lambda: not learning.has_work, "the drop of idle projects")
            await leader.gateway.store.durable()


def in_role(peers, name):
    """Return a gateway of a group with the subsystems of its present role, as a single gateway has them."""
    zone = peers[name]
    zone.gateway = peers.gateway(name).roles.current
    return zone


async def load(zone, *names):
    await until(lambda: learnt_projects.is_partial(zone.gateway.store.committed()), "the first bootstrap")
    await zone.gateway.sync.held_projects.require(list(names))
    await catalogue(zone)


async def test_an_idle_project_is_forgotten_with_its_images_and_loaded_again_when_it_returns(cluster, client, tmp_path):
    await register(client, "public", "demo", "public")
    own = [await register(client, f"own {n}", "demo") for n in range(5)]
    await register(client, "for alice", "x", "shared", ["demo"])
    await register(client, "for both", "x", "shared", ["demo", "other"])
    await register(client, "of bob", "other")
    async with running(tmp_path / "fra", registry=cluster, learns=True, prune_batch_max=2) as zone:
        await load(zone, "demo", "other")
        await pass_days(DAYS_TO_FORGET - 2, zone, daily=lambda: zone.names(user="bob"))
        assert projects(zone) == {"demo": True, "other": True}
        await pass_days(2, zone, daily=lambda: zone.names(user="bob"))
        assert projects(zone) == {"other": True}
        await client.delete_image(own[0]["uuid"])
        await client.update_image(own[1]["uuid"], {"name": "renamed"})
        assert await catalogue(zone) == ["for both", "of bob", "public"]
        read = zone.gateway.store.committed()
        assert (learnt_projects.size(read), len(list(read.scan(schema.LEARNT_USES)))) == ((1, len("other")), 1)

        assert sorted(await zone.names()) == ["own 2", "own 3", "own 4", "public", "renamed"]
        assert (await zone.get("/v2/info/usage"))["usage"]["image_count_total"]["usage"] == 5


async def test_new_projects_find_room_under_a_steady_turnover(cluster, client, tmp_path, monkeypatch):
    monkeypatch.setattr(forgetting, "PROJECTS_MAX", 21)
    async with running(tmp_path / "fra", registry=cluster, learns=True, tenants_max=1, tenants=["fixed"]) as zone:
        for day in range(20):
            for project in (f"{day}a", f"{day}b"):
                await register(client, project, project)
                await load(zone, project)
            await pass_days(1, zone, daily=zone.names)
            status = await zone.get("/zonegw/v1/status")
            assert status["limits_used"]["learnt_projects"] == len(projects(zone)) / 20 < WARNING_RATIO
        assert {"fixed", "demo", "19a", "16a"} <= projects(zone).keys()
        assert await catalogue(zone) == sorted(projects(zone).keys() - {"fixed", "demo"})


async def test_projects_with_images_or_cached_data_here_stay_and_work_in_a_partition(cluster, client, tmp_path):
    async with (
        running(tmp_path / "ams", zone="ams", registry=cluster) as far,
        running(tmp_path / "fra", registry=cluster, learns=True, **PROMPT) as zone,
    ):
        await far.drained()
        await zone.drained()
        cached = await far.create_active(b"far", user="bob", name="cached")
        await far.drained()
        await register(client, "elsewhere", "demo")
        stored = await zone.create_active(b"near", name="stored")
        await zone.drained()
        await until(lambda: zone.gateway.sync.zones.endpoints("ams"), "the other zone's address")
        assert await zone.data(cached, user="bob") == b"far"
        await load(zone, "idle")
        await pass_days(2 * DAYS_TO_FORGET, zone)
        assert projects(zone) == {"demo": True, "other": True}
        await cluster.stop("a")
        await far.close()
        await zone.wait_degraded()
        assert sorted(await zone.names()) == ["elsewhere", "stored"]
        assert (await zone.data(stored), await zone.data(cached, user="bob")) == (b"near", b"far")


async def test_an_administrators_requests_keep_the_images_owner(cluster, client, tmp_path):
    image = await register(client, "of x", "x")
    async with running(tmp_path / "fra", registry=cluster, learns=True) as zone:
        await load(zone, "x")
        await pass_days(DAYS_TO_FORGET - 1, zone, daily=lambda: zone.get(image["self"], user="root"))
        assert projects(zone)["x"]


async def test_a_partition_adds_no_idle_time_and_a_leaving_project_is_served_in_it(cluster, client, tmp_path):
    await register(client, "of alice", "demo")
    async with running(tmp_path / "fra", registry=cluster, learns=True, **PROMPT) as zone:
        await load(zone, "demo")
        await pass_days(DAYS_TO_FORGET - 2, zone)
        await load(zone, "other")
        await pass_days(1, zone)
        await cluster.stop("a")
        await zone.wait_degraded()
        await pass_days(3 * DAYS_TO_FORGET, zone)
        assert projects(zone) == {"demo": False, "other": True}
        assert await zone.names() == ["of alice"]
        await cluster.start("a")
        await zone.drained()
        await catalogue(zone)
        await pass_days(3, zone)
        assert projects(zone) == {"demo": True, "other": True}


@pytest.mark.parametrize("restarts", [False, True])
async def test_a_project_that_has_lost_some_images_is_loaded_whole(cluster, client, tmp_path, monkeypatch, restarts):
    names = [(await register(client, f"own {n}", "demo"))["name"] for n in range(6)]
    drop_some = forgetting.Forgetting.drop_some

    async def drop_one_round(self, *arguments):
        if self.has_work:
            monkeypatch.setattr(forgetting.Forgetting, "drop_some", drop_nothing)
        await drop_some(self, *arguments)

    async def drop_nothing(self, *arguments):
        """Stand for the time in which the changefeed runs between two rounds."""

    monkeypatch.setattr(forgetting, "ROUND_IMAGES", 2)
    monkeypatch.setattr(forgetting.Forgetting, "drop_some", drop_one_round)
    options = {"registry": cluster, "learns": True, "prune_batch_max": 2}
    async with running(tmp_path / "fra", **options) as zone:
        await load(zone, "demo")
        await pass_days(DAYS_TO_FORGET, zone, waits=False)
        await until(lambda: zone.gateway.db.catalogue.count(zone.gateway.store.committed()) == 4, "one round")
        if not restarts:
            assert sorted(await zone.names()) == names
    async with running(tmp_path / "fra", **options) as zone:
        await zone.drained()
        assert sorted(await zone.names()) == names


async def test_the_projects_of_an_earlier_release_get_a_full_idle_time(cluster, client, tmp_path):
    async with running(tmp_path / "fra", registry=cluster, learns=True) as zone:
        await load(zone, "forgotten by the earlier release")
        with zone.gateway.store.transaction() as txn:  # as that release writes them
            txn.set_row(schema.LEARNT_CLOCK, 100 * DAY_S)
            txn.delete(schema.LEARNT_PROJECTS, next(txn.scan(schema.LEARNT_PROJECTS))[0])
            txn.delete(schema.LEARNT_SIZE)
            txn.delete(schema.MIGRATIONS)
            learnt_projects.put(txn, "old", held=True)
    async with running(tmp_path / "fra", registry=cluster, learns=True) as zone:
        await zone.drained()
        await catalogue(zone)
        await pass_days(DAYS_TO_FORGET - 2, zone)
        assert projects(zone) == {"old": True}
        await pass_days(2, zone)
        assert (projects(zone), list(zone.gateway.store.committed().scan(schema.LEARNT_USES))) == ({}, [])


async def test_a_group_forgets_only_when_no_gateway_serves_the_project(cluster, client, tmp_path):
    await register(client, "of alice", "demo")
    await register(client, "of bob", "other")
    async with group(tmp_path / "fra", registry=cluster, learns=True) as peers:
        await until(lambda: peers["a"].gateway.status.state == "online", "online")
        a, b = in_role(peers, "a"), in_role(peers, "b")
        await load(a, "demo", "other")
        await pass_days(20, a, b, daily=b.names)
        await peers.command("a", "leader", "transfer", "c")
        await until(lambda: peers.gateway("c").roles.current.store.is_writable, "the new leader")
        b, c = in_role(peers, "b"), in_role(peers, "c")
        await c.drained()
        await catalogue(c)
        await pass_days(DAYS_TO_FORGET - 20, c, b, daily=b.names)
        assert projects(c) == {"demo": True}
        assert await catalogue(c) == ["of alice"]
        assert await peers["a"].names(user="bob") == ["of bob"]
