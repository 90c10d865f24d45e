"""Two zones whose stores are one place, under other names and addresses: ams has it as `a`, and fra as `b`."""

import asyncio
import contextlib
import hashlib
import json
import shutil
from dataclasses import dataclass
from uuid import uuid4

import pytest

from ops.dev import glance
from raftreg.service.settings import to_toml
from tests.harness.gateway import FORMATS, WAIT_S, running, until
from tests.harness.guide import Guide
from tests.harness.images_api.locations import add, with_nova_of_alice
from tests.harness.registry import registry
from tests.harness.state_life import imported, uuid_of
from tests.harness.stores.streams import pieces
from tests.harness.stores.swift_server import ACCOUNT, USER
from zonegw.blobs import keys
from zonegw.blobs.places import Places
from zonegw.cli.from_glance.translation import translate_config
from zonegw.stores.interface import mint_key

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]
DATA, A, B = b"the only copy", uuid_of("a"), uuid_of("b")
QUICK = {"zones_refresh_s": 0.3, "far_garbage_retry_s": 0.1, "orphan_age_min_h": 1e-9, "store_probe_max_s": 60}
STORES = {"ams": "a", "fra": "b"}
IN_GLANCE = {"central": "central", "both": "central", "edge": "edge", "snapshot": "edge"}
KINDS = [
    "filesystem", pytest.param("rbd", marks=pytest.mark.needs("ceph")),
    pytest.param("s3", marks=pytest.mark.needs("weed")), pytest.param("swift", marks=pytest.mark.needs("openstack")),
]  # fmt: skip
# Those that need a server run before a release.
SELDOM = [KINDS[0], *(pytest.param(*one.values, marks=[*one.marks, pytest.mark.release]) for one in KINDS[1:])]
every_kind = pytest.mark.parametrize("entries", SELDOM, indirect=True)


@dataclass
class Entries:
    """Settings of stores: `first` and `second` are one place, and `apart` is another."""

    first: dict
    second: dict
    apart: dict


@pytest.fixture
async def entries(request, tmp_path):
    kind, names = getattr(request, "param", "filesystem"), [mint_key(), mint_key()]
    if kind == "filesystem":
        (tmp_path / "nfs").mkdir()
        (tmp_path / "mount").symlink_to(tmp_path / "nfs")
        return Entries(*({"type": kind, "directory": str(tmp_path / name)} for name in ("nfs", "mount", "apart")))
    if kind == "rbd":
        ceph = request.getfixturevalue("ceph")
        conf = shutil.copy(ceph.conf, tmp_path / "central.conf")
        one, other = (
            {"type": kind, "pool": pool, "user": pool, "ceph_conf": str(ceph.conf)}
            for pool in (ceph.new_pool(), ceph.new_pool())
        )
        return Entries(one, one | {"ceph_conf": str(conf)}, other)
    if kind == "s3":
        server, address, place = request.getfixturevalue("seaweed_server"), "endpoint", "bucket"
        login = {address: server.url, "access_key": f"{ACCOUNT}:{USER}", "secret_key_file": str(server.key_file)}
        for name in names:
            await server.ask("PUT", name)
    else:
        server, address, place = request.getfixturevalue("swift_server"), "auth_url", "container"
        login = {
            address: server.auth_url,
            "auth": "v1",
            "user": f"{ACCOUNT}:{USER}",
            "password_file": str(server.key_file),
        }
    one, other = ({"type": kind, place: name} | login for name in names)
    return Entries(one, one | {address: login[address].replace("127.0.0.1", "localhost")}, other)


class Sites:
    def __init__(self, client, ams, fra):
        self.client, self.ams, self.fra = client, ams, fra

    def store(self, zone):
        return zone.gateway.blobs.own_stores.get(STORES[zone.gateway.config.zone])

    async def write(self, zone, name=A):
        """As Glance or Nova does."""
        await self.store(zone).write(name, pieces(DATA), len(DATA))

    async def report_places(self):
        await asyncio.gather(*(zone.gateway.blobs.places.report() for zone in (self.ams, self.fra)))

    async def take_over(self, zone, alias="a", name=A, *, finish=True):
        """Import an image whose data are the object with this name."""
        own, takeover = zone.gateway.config.zone, zone.gateway.uplink.takeover
        key = keys.adopted(name, is_borrowed=True)
        at = {"zone": own, "store": STORES[own], "key": key}
        command = imported(
            alias, own, size=len(DATA), checksum=hashlib.md5(DATA).hexdigest(), locations=[at], **FORMATS
        )
        results = await takeover.put([{"image": command["image"], "mark": command["mark"]}])
        if finish:
            results += await takeover.finish([{"uuid": uuid_of(alias), "keys": {key: keys.owned(key)}}])
        assert all("ok" in result for result in results), results

    async def holders(self, uuid=A):
        """As soon as both zones know them."""
        image = await self.client.get_image(uuid)
        for zone in (self.ams, self.fra):
            await zone.gateway.sync.feed.wait_for_position(await zone.gateway.uplink.confirmed_position())
        return [at["zone"] for at in image["locations"]]

    async def remove(self, zone, path):
        """Returns when the zone has dealt with its garbage."""
        assert await zone.status("DELETE", f"/v2/{path}", user="root") == 204
        await self.collected()

    async def collected(self):
        for zone in (self.ams, self.fra):
            await zone.drained()
        for zone in (self.ams, self.fra):
            await zone.gateway.sync.feed.wait_for_position(await zone.gateway.uplink.confirmed_position())
            await until(lambda zone=zone: not zone.gateway.store.read().count("garbage"), "no garbage")

    async def missing(self):
        """How many images lack the copy that a rule wants in the other zone."""
        await self.client.set_rule("twice", {"copies": 2})
        async with asyncio.timeout(WAIT_S):
            while (report := await self.client.rules())["applying"]:  # noqa: ASYNC110
                await asyncio.sleep(0.02)
        return report["rules"]["twice"]["missing"]


def errors(zone):
    return zone.gateway.status.document()["errors"]


@contextlib.asynccontextmanager
async def sites(directory, first, second, *, more="", **options):
    async with registry(directory) as cluster, cluster.client() as client:
        zones = [
            running(
                directory / zone,
                zone=zone,
                registry=cluster,
                more=more + to_toml({"stores": [{"name": STORES[zone]} | entry]}),
                **QUICK,
                **options,
            )
            for zone, entry in zip(STORES, (first, second), strict=True)
        ]
        async with zones[0] as ams, zones[1] as fra:
            for zone in (ams, fra):
                await zone.drained()
            found = Sites(client, ams, fra)
            await found.report_places()
            yield found


async def data(zone, uuid=A):
    return await zone.data({"self": f"/v2/images/{uuid}"}, user="root")


@pytest.mark.release
@pytest.mark.parametrize("entries", KINDS, indirect=True)
async def test_an_object_that_both_zones_import_at_once_has_one_owner(entries, tmp_path):
    async with sites(tmp_path, entries.first, entries.second) as both:
        ams, fra = both.ams, both.fra
        await both.write(ams)
        await asyncio.gather(both.take_over(ams), both.take_over(fra))
        [owner] = await both.holders()
        assert await data(ams) == await data(fra) == DATA
        for zone, store in STORES.items():
            status = await ams.status("DELETE", f"/v2/stores/{zone}.{store}/{A}", user="root")
            assert status == (403 if zone == owner else 404)
        await until(lambda: "shared stores" in errors(ams) and "shared stores" in errors(fra), "both to notice")
        assert "store b is also store a of zone ams" in errors(fra)["shared stores"]
        await both.remove(ams if owner == "ams" else fra, f"images/{A}")
        assert await both.store(ams).size(A) is None


@every_kind
async def test_an_object_recorded_twice_is_one_copy_and_goes_with_its_last_user(entries, tmp_path, monkeypatch):
    identify = Places._identify
    monkeypatch.setattr(Places, "_identify", lambda *_: asyncio.sleep(0))  # the stores have no IDs yet
    async with sites(tmp_path, entries.first, entries.second) as both:
        ams, fra = both.ams, both.fra
        for alias in "ab":
            await both.write(ams, uuid_of(alias))
            for zone in (ams, fra):
                await both.take_over(zone, alias, uuid_of(alias))
        assert await both.holders() == await both.holders(B) == ["ams", "fra"]
        assert await fra.status("DELETE", f"/v2/stores/fra.b/{A}", user="root") == 204
        await until(lambda: "may be the same storage" in errors(fra).get("removal", ""), "the removal to wait")
        monkeypatch.setattr(Places, "_identify", identify)
        await both.report_places()
        await both.collected()
        assert (await both.holders(), await data(ams), "removal" in errors(fra)) == (["ams"], DATA, False)
        await both.remove(ams, f"images/{A}")
        assert await both.store(ams).size(A) is None
        assert await both.missing() == 1


@every_kind
async def test_objects_with_one_name_in_two_places_are_two_copies(entries, tmp_path):
    async with sites(tmp_path, entries.first, entries.apart) as both:
        for alias in "ab":
            for zone in (both.ams, both.fra):
                await both.write(zone, uuid_of(alias))
                await both.take_over(zone, alias, uuid_of(alias))
        assert await both.holders() == ["ams", "fra"]
        await both.remove(both.fra, f"stores/fra.b/{A}")
        assert [await both.store(zone).size(A) for zone in (both.ams, both.fra)] == [len(DATA), None]
        await both.remove(both.ams, f"images/{A}")
        assert (await both.missing(), errors(both.ams), errors(both.fra)) == (0, {}, {})


async def test_an_object_stays_while_another_image_of_another_zone_names_it(entries, tmp_path):
    async with sites(tmp_path, entries.first, entries.second) as both:
        await both.write(both.ams)
        await both.take_over(both.ams)
        await both.take_over(both.fra, "b", A, finish=False)
        assert await both.holders(B) == ["fra"]
        await both.remove(both.ams, f"images/{A}")
        assert await data(both.fra, B) == DATA


async def test_a_further_directory_of_one_zone_may_be_the_store_of_the_other(entries, tmp_path):
    async with sites(
        tmp_path, entries.first, entries.apart | {"more_directories": [entries.second["directory"]]}
    ) as both:
        await both.write(both.ams)
        await both.take_over(both.fra, name=f"{A}..1")
        await both.take_over(both.ams)
        assert (await both.holders(), await data(both.ams)) == (["fra"], DATA)


async def test_a_copied_directory_is_another_place_once_its_id_has_another_line(entries, tmp_path):
    (tmp_path / "nfs/store.id").write_text(f"{uuid4()}\n")
    shutil.copytree(tmp_path / "nfs", tmp_path / "apart")
    async with sites(tmp_path, entries.first, entries.apart) as both:
        await until(lambda: "add a line to its store.id" in errors(both.fra).get("shared stores", ""), "the advice")
        with (tmp_path / "apart/store.id").open("a") as file:
            file.write("fra\n")
        await until(lambda: not errors(both.ams) and not errors(both.fra), "both to be content")
        assert not await both.fra.gateway.blobs.machine.mounts.identify()
        assert await both.fra.data(await both.fra.create_active(DATA)) == DATA


async def test_a_rules_copy_in_the_place_of_the_original_is_neither_replicated_nor_safe(entries, tmp_path):
    async with sites(tmp_path, entries.first, entries.second) as both:
        image = await both.ams.create_active(DATA, image_type="backup", instance_uuid="web")
        await both.ams.drained()
        await both.missing()
        await both.ams.seen(image, stores={"ams", "fra"})
        [server] = (await both.client.servers())["servers"]
        assert (await both.missing(), server["state"], server["restorable"]) == (1, "behind", False)


@pytest.mark.parametrize("deduplicate", [False, True])
async def test_no_clean_up_takes_what_the_other_zone_has_in_its_trash(entries, tmp_path, deduplicate):
    first, second = (entry | {"deduplicate": deduplicate} for entry in (entries.first, entries.second))
    async with sites(tmp_path, first, second, more="[deletion]\ndelay_h = 1\n") as both:
        ams, fra = both.ams, both.fra
        image = await ams.create_active(DATA)
        [at] = ams.known(image)["locations"]
        await both.remove(ams, f"images/{image['id']}")
        await fra.gateway.blobs.places.exchange()
        assert await fra.gateway.blobs.orphans.find() == ([], False)
        with fra.gateway.store.transaction() as txn:  # as if it was listed before the zones knew of each other
            fra.gateway.blobs.ledger.garbage.add_orphan(txn, at["key"], "b")
        await both.collected()
        if deduplicate:  # its first image sets off a sweep
            await fra.create_active(b"other")
            await until(lambda: fra.gateway.blobs.upkeep._stores["b"].swept_chores is not None, "a sweep")
        found = await ams.gateway.blobs.reader.find(at)
        assert b"".join([piece async for piece in found.whole(100)]) == DATA


@pytest.mark.release
@pytest.mark.parametrize("entries", KINDS[1:2], indirect=True)
async def test_a_snapshot_that_nova_registers_in_both_zones_has_one_owner(entries, tmp_path):
    async with sites(tmp_path, entries.first, entries.second) as both:
        ams, fra = both.ams, both.fra
        image = await ams.create(id=A, **FORMATS)
        await fra.seen(image)
        await both.write(ams)
        url = both.store(ams).url(A)
        assert 202 in await asyncio.gather(*(add(with_nova_of_alice(zone), image, url) for zone in (ams, fra)))
        await both.collected()
        assert (len(await both.holders()), await data(ams), await data(fra)) == (1, DATA, DATA)


def fill(old, directory):
    """An image in each store and one in both; a snapshot without hashes at the edge; an image without data."""
    ids = {name: old.add(name.encode(), store=store) for name, store in IN_GLANCE.items()}
    shutil.copy(directory / "central" / ids["both"], directory / "edge")
    with old.database() as database:
        database.execute(
            "INSERT INTO image_locations (image_id, value, meta_data, status, created_at, deleted) "
            "SELECT image_id, ?, ?, status, created_at, 0 FROM image_locations WHERE image_id = ?",
            (f"file://{directory}/edge/{ids['both']}", '{"store": "edge"}', ids["both"]),
        )
        no_hashes = "checksum = NULL, os_hash_algo = NULL, os_hash_value = NULL"
        database.execute(f"UPDATE images SET {no_hashes} WHERE id = ?", (ids["snapshot"],))
    return ids | {"queued": old.add(None)}


def follow_guide(old, directory):
    clouds = directory / "clouds.yaml"
    clouds.write_text(json.dumps({"clouds": {"ams": old.cloud()}}))
    with Guide(directory) as guide:
        guide.values[guide.real("http://10.0.1.9:9292")] = old.url
        guide.path("/etc/glance", "10.0.1.9").symlink_to(old.directory)
        for zone, machine in (("ams", "10.0.1.1"), ("fra", "10.0.2.1")):
            guide.sh(f"ZONEGW_CONFIG={directory}/{zone}/zonegw.toml OS_CLIENT_CONFIG_FILE={clouds}", on=machine)
        guide.run("takeover.md", "3. Freeze Glance")
        guide.run("regions.md", "One Glance for several sites")


@pytest.mark.release
@pytest.mark.needs("glance")
async def test_a_central_and_an_edge_site_take_over_one_glance_by_the_guide(tmp_path):
    stores = {name: ("file", {"filesystem_store_datadir": tmp_path / name}) for name in ("central", "edge")}
    with contextlib.closing(glance.Glance(tmp_path / "glance", stores=stores)) as old:
        old.process.start()
        carried = translate_config([old.conf]).values["stores"]
        async with registry(tmp_path) as cluster, contextlib.AsyncExitStack() as stack:
            zones = {}
            for zone, own, other in (("ams", "central", "fra"), ("fra", "edge", "ams")):
                mine = [
                    one if one["name"] == own else one | {"zone": other, "aliases": [], "default": False}
                    for one in carried
                ]
                gateway = running(tmp_path / zone, zone=zone, registry=cluster, more=to_toml({"stores": mine}), **QUICK)
                zones[zone] = await stack.enter_async_context(gateway)
                await zones[zone].drained()
            await asyncio.to_thread(old.wait)
            ids = await asyncio.to_thread(fill, old, tmp_path)
            await asyncio.to_thread(follow_guide, old, tmp_path)
            ams, fra = zones.values()
            places = {
                name: [
                    (at["zone"], at["store"], keys.is_borrowed(at["key"]))
                    for at in fra.known({"id": uuid})["locations"]
                ]
                for name, uuid in ids.items()
            }
            central, edge = ("ams", "central", False), ("fra", "edge", False)
            assert places == {
                "central": [central],
                "both": [central, edge],
                "edge": [edge],
                "snapshot": [edge],
                "queued": [],
            }
            assert [fra.known({"id": ids[name]})["home_zone"] for name in IN_GLANCE] == ["ams", "ams", "fra", "fra"]
            for zone in (ams, fra):
                assert len(await zone.names(user="root")) == len(ids)
                assert [await data(zone, ids[name]) for name in IN_GLANCE] == [name.encode() for name in IN_GLANCE]
                assert errors(zone) == {}
            assert not [*(tmp_path / "central").glob("??/*"), *(tmp_path / "edge").glob("??/*")], "nothing is copied"


@pytest.mark.release
@pytest.mark.needs("ceph", "glance")
async def test_two_zones_that_keep_glances_pool_as_their_own_cannot_remove_its_only_data(ceph, tmp_path):
    pool = ceph.new_pool()
    stores = {"central": ("rbd", {"rbd_store_pool": pool, "rbd_store_user": pool, "rbd_store_ceph_conf": ceph.conf})}
    with glance.glance(tmp_path, stores=stores) as old:
        uuid, [entry] = old.add(DATA), translate_config([old.conf]).values["stores"]
        async with sites(tmp_path, entry, entry) as both:
            await asyncio.to_thread(follow_guide, old, tmp_path)
            assert await both.holders(uuid) == ["ams"]
            asked = (both.fra.status("DELETE", f"/v2/stores/{zone}.central/{uuid}", user="root") for zone in STORES)
            assert await asyncio.gather(*asked) == [403, 404]
            assert (await data(both.fra, uuid), ceph.rbd("ls", pool).split()) == (DATA, [uuid])
