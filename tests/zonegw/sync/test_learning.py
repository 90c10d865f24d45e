"""A zone that learns its projects: what it holds, and what its clients get."""

import asyncio
import random

import pytest

from raftreg import stored_peer
from raftreg.api import bulk
from raftreg.offline import recovery
from tests.harness.gateway import running, until
from tests.harness.group import group
from zonegw.database import learnt_projects
from zonegw.sync import forgetting

pytestmark = pytest.mark.slow
QUICK = {"heartbeat_interval_s": 0.1, "heartbeat_failures_max": 1, "retry_delay_max_s": 0.2}


@pytest.fixture(autouse=True)
def small_pages(monkeypatch):
    monkeypatch.setattr(bulk, "PAGE_IMAGES_MAX", 2)


async def register(client, name, owner, visibility="private", **more):
    image = await client.create_image(attributes={"name": name, "owner": owner, "visibility": visibility}, **more)
    return image | {"self": f"/v2/images/{image['uuid']}"}


async def held(zone):
    """The names in the catalogue, once it is current."""
    gateway = zone.gateway
    await until(lambda: gateway.db.feed_state.is_current, "a current feed")
    await gateway.sync.feed.wait_for_position(await gateway.uplink.confirmed_position())
    return sorted(image["name"] for image in gateway.db.catalogue.all(gateway.store.committed()))


def here(key):
    return {"zone": "fra", "store": "far", "key": key * 32, "size": 5, "md5": None, "sha512": None, "status": "active"}


async def test_a_zone_holds_global_images_its_own_and_those_of_the_projects_that_use_it(cluster, client, tmp_path):
    await client.register_zone("fra", all_projects=True)
    await register(client, "public", "x", "public")
    await register(client, "community", "x", "community")
    await register(client, "unowned", None)
    await register(client, "home", "x", home_zone="fra")
    data = await register(client, "data", "x", locations=[here("a")])
    shared = await register(client, "shared", "x", "shared")
    await client.update_image(shared["uuid"], set_members={"demo": {}})
    own = [(await register(client, f"own {n:02}", "demo"))["name"] for n in range(11)]
    y, z, w = [await register(client, owner, owner) for owner in "yzw"]
    await register(client, "v", "v")
    async with running(tmp_path / "fra", registry=cluster, learns=True) as zone:
        assert await held(zone) == ["community", "data", "home", "public", "unowned"]
        lists = await asyncio.gather(*(zone.names() for _ in range(100)))
        assert all(sorted(names) == [*own, "public"] for names in lists)
        assert await zone.status("GET", shared["self"]) == 200
        assert await zone.status("GET", y["self"]) == 404

        await client.delete_image(data["uuid"], force=True)
        await register(client, "more data", "x", locations=[here("b")])
        await register(client, "elsewhere", "x")
        await client.update_image(shared["uuid"], remove_members=["demo"])
        assert await held(zone) == ["community", "home", "more data", *own, "public", "unowned"]

        assert (await zone.get(y["self"], user="root"))["name"] == "y"
        assert await zone.names(f"?id=in:{z['uuid']},{data['uuid']}", user="root") == ["z"]
        assert await zone.status("HEAD", f"/v1/images/{w['number']}", user="root") == 200
        assert await zone.names("?owner=v", user="root") == ["v"]
        assert await zone.names("?owner=", user="root") == []
        for missing in ("/v1/images/0", "/v1/images/999999", "/v2/images/AAAAAAAA-0000-0000-0000-000000000000"):
            assert await zone.status("GET", missing, user="root") == 404
        all_here = set(await held(zone))
        for path, names in {
            "/v2/images?limit=1000&sort_key=created_at&sort_dir=desc": all_here - {"community"},
            "/v2/images?visibility=all": all_here,
            "/v2/images?name=elsewhere": set(),
            "/v2/images?tag=a": set(),
            "/v1/images?is_public=none": all_here - {"community"},
        }.items():
            for _ in range(2):  # the second page comes from the cache
                async with zone.ask("GET", path, user="root") as answer:
                    assert (answer.status, answer.headers["X-Zonegw-Catalogue"]) == (200, "partial")
                    assert {image["name"] for image in (await answer.json())["images"]} == names, path
        for path, user in (("", "alice"), ("?owner=v", "root"), ("?visibility=public", "root")):
            async with zone.ask("GET", f"/v2/images{path}", user=user) as answer:
                assert (answer.status, answer.headers.get("X-Zonegw-Catalogue")) == (200, None)
        assert await zone.status("GET", "/v1/images", user="root") == 200
        assert await zone.names(f"?name=y&marker={y['uuid']}", user="root") == []
        async with zone.ask("GET", "/v2/images?name=y", user="root") as answer:
            assert answer.headers["X-Zonegw-Catalogue"] == "partial"
        assert (await zone.get("/zonegw/v1/status"))["learnt_projects"] == 6


async def test_an_administrators_list_of_an_owner_without_images_teaches_the_zone_nothing(cluster, client, tmp_path):
    async with running(tmp_path / "fra", registry=cluster, learns=True) as zone:
        await zone.drained()
        assert await zone.names("?owner=dmeo", user="root") == []
        assert not learnt_projects.is_requested(zone.gateway.store.committed(), "dmeo")
        await register(client, "first", "dmeo")
        assert await zone.names("?owner=dmeo", user="root") == ["first"]


async def test_cut_off_an_unknown_project_boots_and_backs_up_but_gets_no_list(cluster, client, tmp_path):
    public, private = await register(client, "public", "x", "public"), await register(client, "of bob", "other")
    await register(client, "of alice", "demo")
    await register(client, "elsewhere", "x")
    async with running(tmp_path / "fra", registry=cluster, learns=True, tenants=["demo"]) as zone:
        await zone.drained()
        await until(lambda: learnt_projects.is_held(zone.gateway.store.committed(), "demo"), "the configured project")
    await cluster.stop("a")
    async with running(tmp_path / "fra", registry=cluster, learns=True, **QUICK) as zone:
        assert await zone.names() == ["of alice", "public"]
        for path in ("/v2/images?owner=other", "/v1/images/detail", "/v2/info/usage", private["self"]):
            for user in ("bob", "root"):
                async with zone.ask("GET", path, user=user) as answer:
                    assert (answer.status, "does not hold" in await answer.text()) == (503, True)
        assert await zone.status("GET", public["self"], user="bob") == 200
        assert await zone.names("?visibility=public", user="bob") == ["public"]
        backup = await zone.create_active(b"bytes", user="bob", name="backup", instance_uuid="server")
        assert [await zone.status("GET", "/v2/images", user=user) for user in ("bob", "root")] == [503, 200]
        assert await zone.names("?instance_uuid=server", user="root") == ["backup"]
        assert await zone.names("?name=public", user="root") == ["public"]
        recovery.from_survivor(stored_peer.load_peers(cluster.directory / "a")[0], id_floor=None, now_us=1)
        await cluster.start("a")
        await zone.drained()
        assert await held(zone) == ["backup", "of alice", "of bob", "public"]
        assert await zone.names(user="bob") == ["backup", "of bob", "public"]
        assert await zone.data(backup, user="bob") == b"bytes"


async def test_the_option_can_be_switched_on_and_off(cluster, client, tmp_path, monkeypatch):
    await register(client, "elsewhere", "x")
    async with running(tmp_path / "fra", registry=cluster) as zone:
        assert await held(zone) == ["elsewhere"]
        image = await zone.create_active(b"bytes", name="here")
        await zone.drained()
    async with running(tmp_path / "fra", registry=cluster, learns=True, heartbeat_interval_s=0.1) as zone:
        await until(lambda: zone.gateway.db.catalogue.count(zone.gateway.store.committed()) == 1, "a smaller catalogue")
        assert await zone.data(image) == b"bytes"
        monkeypatch.setattr(forgetting, "PROJECTS_MAX", 1)
        assert await zone.names() == ["here"]
        async with zone.ask("GET", "/v2/images", user="bob") as answer:
            assert (answer.status, "which is its limit" in await answer.text()) == (503, True)
    async with running(tmp_path / "fra", registry=cluster) as zone:
        assert await held(zone) == ["elsewhere", "here"]
        assert learnt_projects.projects(zone.gateway.store.committed()) == {}


async def test_hundreds_of_projects_are_learnt_at_once_while_their_images_change(cluster, client, tmp_path):
    chance, projects = random.Random(1), [f"p{n}" for n in range(300)]
    owners = [*projects[:5], "x", "y"]
    images = [await register(client, f"{n}", chance.choice(owners)) for n in range(40)]

    async def change():
        for _ in range(15):
            await client.delete_image(images.pop(chance.randrange(len(images)))["uuid"])
            moved = images.pop(chance.randrange(len(images)))
            images.append(await client.update_image(moved["uuid"], {"owner": chance.choice(owners)}))

    async with running(tmp_path / "fra", registry=cluster, learns=True) as zone:
        await zone.drained()
        await asyncio.gather(change(), *(zone.gateway.sync.held_projects.require([project]) for project in projects))
        assert await held(zone) == sorted(image["name"] for image in images if image["owner"] in projects)


async def test_any_gateway_of_a_group_learns_for_all(cluster, client, tmp_path):
    await register(client, "of alice", "demo")
    await register(client, "of bob", "other")
    third = await register(client, "third", "x")
    async with group(tmp_path / "fra", registry=cluster, learns=True) as peers:
        await until(lambda: peers["a"].gateway.status.state == "online", "online")
        assert await peers["b"].names() == ["of alice"]
        assert (await peers["c"].get(third["self"], user="root"))["name"] == "third"
        await peers["c"].create(user="bob", name="new")
        await peers.command("a", "leader", "transfer", "b")
        later = await register(client, "later", "demo")
        await until(lambda: int(peers["a"].gateway.status.cursor()[2:]) >= later["revision"], "the change")
        assert await peers["a"].names() == ["later", "of alice"]
        assert await peers["a"].names(user="bob") == ["new", "of bob"]
