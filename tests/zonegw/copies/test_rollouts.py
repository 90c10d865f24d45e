"""A rollout has no gap: tenants get the predecessor until the data of the new build have arrived."""

import asyncio
import random

import pytest

from tests.harness.base_images import NAME, PINS, edge_site
from tests.harness.gateway import FORMATS, until
from tests.harness.seeds import SEED
from zonegw.copies import rollouts
from zonegw.database import former_names

pytestmark = pytest.mark.slow
ZONES = {
    "new": {}, "group": {"has_group": True}, "deduplicating": {"deduplicates": True},
    "pins": {"holds": False, "store": PINS}, "copies": {"holds": False, "store": PINS + 'store = "default"\n'},
}  # fmt: skip


@pytest.fixture(autouse=True)
def prompt(monkeypatch):
    monkeypatch.setattr(rollouts, "POLL_S", 0.02)


@pytest.mark.parametrize("zone", [pytest.param(zone, marks=[pytest.mark.release] * (zone != "new")) for zone in ZONES])
async def test_the_name_boots_after_every_step_of_random_rollouts(tmp_path, zone, monkeypatch):
    draw = random.Random(f"{SEED} {zone}")
    async with edge_site(tmp_path, **ZONES[zone]) as edge:
        current = arrived = await edge.held(await edge.publish())
        replaced = []
        deleted = []

        async def boots():
            if draw.random() < 0.1:
                await edge.partition()
                await edge.ams.stop()
                await edge.ams.start()
            assert await edge.boot() == arrived["id"]
            await edge.ams.uplink.enable()

        await edge.fra.link.disable()
        orders = ["swap", "rename first", "hide", "same name"] * 2
        for month, order in enumerate(draw.sample(orders, len(orders))):
            old, dated = current, f"{NAME} ({month})"
            if order == "swap":
                current = await edge.publish(f"{NAME} ({month + 1})")
            if order in ("swap", "rename first"):
                await edge.change(old, name=dated)
            if order == "swap":
                await boots()
                await edge.change(current, name=NAME)
            else:
                current = await edge.publish()
            await boots()
            if order == "hide":
                await edge.change(old, os_hidden=True)
            if order == "same name":
                await edge.change(old, name=dated)
            replaced.append(old)
            await boots()
            assert await edge.named(user="bob") == await edge.named(user="root") == [current["id"]]
            if draw.random() < 0.6:
                await edge.heal()
                arrived = await edge.held(current)
                await edge.fra.link.disable()
                while replaced:
                    deleted.append(replaced.pop())
                    await edge.ask("DELETE", deleted[-1]["self"])
                await boots()
        await edge.heal()
        monkeypatch.setattr(rollouts, "GAP_MAX_S", 0.05)
        monkeypatch.setattr(rollouts, "VACANCY_MAX_S", 0.05)
        await edge.resolves_to(current)
        await until(lambda: not former_names.rows(edge.ams.role.store.committed()), "all rollouts to end")
        await until(lambda: not edge.ams.role.store.committed().count("graves"), "the trash to empty")
        await until(lambda: not any(map(edge.files, deleted)), "the data of deleted builds to go")


@pytest.mark.release
async def test_every_list_has_the_predecessor_once_and_in_order(tmp_path):
    async with edge_site(tmp_path) as edge:
        others = [await edge.publish(name) for name in ("Alma", f"{NAME} !", "Rocky")]
        old = await edge.held(await edge.publish())
        new, ams = await edge.swap(old), edge.ams.clients
        assert await edge.named(f"{NAME} (1)") == [old["id"]]
        by_name = [image["id"] for image in (others[0], old, *others[1:])]
        by_age = [image["id"] for image in (*others, old)]
        orders = {
            "name:asc": by_name,
            "name:desc": by_name[::-1],
            "size:desc,name:asc": by_name,
            "created_at:asc": by_age,
        }
        for sort, expected in orders.items():
            for limit in (1, 25):
                assert [image["id"] for image in await ams.all_pages(f"?sort={sort}&limit={limit}")] == expected
        shown = await ams.get(old["self"])
        assert (shown["name"], shown["os_glance_predecessor_of"]) == (NAME, new["id"])
        assert await ams.status("HEAD", f"/v1/images/{shown['os_glance_v1_id']}") == 200
        assert [image["id"] for image in await ams.all_pages(f"?id=in:{new['id']}")] == [new["id"]]
        assert await ams.status("GET", new["file"]) == 503


@pytest.mark.release
@pytest.mark.parametrize("end", ["deactivate", "private", "owner"])
@pytest.mark.parametrize("zone", ["new", "pins"])
async def test_a_withdrawn_predecessor_stands_in_no_more(tmp_path, end, zone):
    async with edge_site(tmp_path, **ZONES[zone]) as edge:
        old = await edge.held(await edge.publish())
        new = await edge.swap(old)
        assert await edge.boot() == old["id"]
        if end in ("private", "owner"):
            await edge.change(old, **{"visibility": "private"} if end == "private" else {"owner": "third"})
        if end == "deactivate":
            await edge.ask("POST", f"{old['self']}/actions/deactivate")
        assert await edge.named() == [new["id"]]
        assert (await edge.ams.clients.status("GET", old["file"]) == 200) == (end == "owner")


async def test_the_image_of_another_owner_is_no_predecessor(tmp_path):
    async with edge_site(tmp_path) as edge:
        new = await edge.swap(await edge.held(await edge.publish(owner="third")))
        assert await edge.named() == [new["id"]]


@pytest.mark.release
async def test_a_vacant_name_is_bridged_through_a_partition_and_ends_after_it(tmp_path, monkeypatch):
    async with edge_site(tmp_path) as edge:
        old = await edge.held(await edge.publish())
        await edge.publish(f"{NAME} (2)")
        await edge.change(old, name=f"{NAME} (1)")
        await edge.partition()
        await edge.ams.clients.wait_degraded()
        monkeypatch.setattr(rollouts, "GAP_MAX_S", 0.1)
        await asyncio.sleep(0.5)
        assert await edge.boot() == old["id"]
        await edge.heal()
        await edge.resolves_to()


@pytest.mark.release
async def test_a_zone_that_fetches_nothing_uses_its_cached_predecessor_only_during_a_partition(tmp_path):
    async with edge_site(tmp_path, holds=False) as edge:
        old = await edge.publish()
        await edge.boot()
        new = await edge.publish()
        await edge.change(old, os_hidden=True)
        await edge.resolves_to(new)
        await edge.partition()
        await edge.resolves_to(old)
        assert await edge.boot() == old["id"]
        await edge.heal()
        await edge.resolves_to(new)


@pytest.mark.parametrize(
    "zone", [pytest.param(zone, marks=[pytest.mark.release] * (zone not in ("new", "pins"))) for zone in ZONES]
)
async def test_a_deleted_build_is_served_on_no_route_and_its_data_go(tmp_path, zone):
    async with edge_site(tmp_path, **ZONES[zone]) as edge:
        ams = edge.ams.clients
        old = await edge.held(await edge.publish())
        number = (await ams.get(old["self"]))["os_glance_v1_id"]
        new = await edge.swap(old)
        assert await edge.boot() == old["id"]
        await edge.ask("DELETE", old["self"])
        await edge.partition()
        for user in ("alice", "bob", "root"):
            assert await edge.named(user=user) == [new["id"]]
            assert await ams.all_pages(f"?id={old['id']}", user=user) == []
            listed = (await ams.get("/v1/images/detail", user=user))["images"]
            assert number not in [image["id"] for image in listed]
            for path in (old["self"], old["file"], f"/v1/images/{number}"):
                assert await ams.status("GET", path, user=user) == 404, (user, path)
        assert await ams.status("GET", f"{old['self']}/locations", user="nova") == 404
        assert edge.verdicts() == {}
        await edge.heal()
        await until(lambda: not edge.files(old), "the data of the deleted build to go")


@pytest.mark.parametrize("order", ["delete first", "delete last"])
async def test_an_older_build_stands_in_where_a_deleted_one_would(tmp_path, order):
    async with edge_site(tmp_path) as edge:
        oldest = await edge.held(await edge.publish())
        await edge.fra.link.disable()
        bad = await edge.publish()
        await edge.change(oldest, os_hidden=True)
        if order == "delete first":
            await edge.ask("DELETE", bad["self"])
        await edge.publish()
        if order == "delete last":
            await edge.ask("DELETE", bad["self"])
        assert await edge.boot() == oldest["id"]


async def test_a_deleted_build_that_the_previous_release_has_retained_does_not_stand_in(tmp_path):
    async with edge_site(tmp_path) as edge:
        old = await edge.held(await edge.publish())
        new = await edge.swap(old)
        store = edge.ams.role.store
        (row,) = former_names.rows(store.read(), old["id"])
        last_state = edge.ams.clients.known(old)
        await edge.ask("DELETE", old["self"])
        with store.transaction() as txn:
            former_names.put(txn, row | {"deleted": last_state, "tombstone_epoch": edge.registry.epoch})
        await store.durable()
        assert await edge.named() == [new["id"]]
        assert await edge.ams.clients.status("GET", old["file"]) == 404


@pytest.mark.release
async def test_a_build_stands_in_only_for_an_active_successor_of_its_architecture(tmp_path):
    async with edge_site(tmp_path) as edge:
        x86, arm = [await edge.held(await edge.publish(architecture=name)) for name in ("x86_64", "aarch64")]
        await until(lambda: arm["id"] in edge.ams.role.copies.prefetch.builds, "the scan")
        assert not edge.ams.role.copies.prefetch.builds[x86["id"]].is_superseded
        await edge.fra.link.disable()
        await edge.change(x86, os_hidden=True)
        assert edge.verdicts() == {x86["id"]: "no_successor"}

        attributes = {"name": NAME, "visibility": "public", "owner": "other", "hw_architecture": "x86_64"}
        new = await edge.fra.clients.create(user="root", **FORMATS, **attributes)
        await edge.synced()
        assert edge.verdicts() == {x86["id"]: "uploading"}
        assert await edge.named() == [new["id"], arm["id"]]

        await edge.fra.clients.upload(new, b"new", user="root")
        await edge.synced()
        assert edge.verdicts() == {x86["id"]: "stands_in"}
        assert await edge.named() == [arm["id"], x86["id"]]


async def test_in_a_partition_the_newest_image_boots_if_it_was_tagged_after_its_copy(tmp_path):
    async def newest(query):
        return (await edge.ams.clients.get(f"/v2/images?{query}&sort=created_at:desc&limit=2", user="bob"))["images"][0]

    async with edge_site(tmp_path) as edge:
        old = await edge.held(await edge.publish("debian-20260101"))
        await edge.change(old, tags=["released"])
        await edge.fra.link.disable()
        await edge.publish("debian-20260201")
        await edge.partition()
        assert await edge.ams.clients.status("GET", (await newest("visibility=public"))["file"]) == 503
        assert await edge.ams.clients.data(await newest("tag=released")) == edge.data[old["id"]]
