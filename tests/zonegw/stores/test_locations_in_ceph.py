"""Who learns where an image lies in Ceph, and who may add a location there."""

import asyncio
import hashlib

import pytest

from raftreg.service.settings import to_toml
from tests.harness.gateway import FORMATS, running, until
from tests.harness.group import group
from tests.harness.images_api.locations import add, with_nova_of_alice

pytestmark = pytest.mark.needs("ceph")


async def written(zone, image):
    """The URL of an RBD image that has the image's UUID as its name."""

    async def body():
        yield b"disk"

    store = zone.gateway.machine.blobs.own_stores.get("ceph")
    await store.write(image["id"], body())
    return store.url(image["id"])


def add_by_patch(zone, image, url, user="nova"):
    return zone.patch(image, {"op": "add", "path": "/locations/-", "value": {"url": url, "metadata": {}}}, user=user)


@pytest.mark.release
async def test_only_a_service_adds_one_and_only_that_of_the_image_itself(ceph, tmp_path):
    pool = ceph.new_pool()
    async with running(tmp_path, more=to_toml({"stores": [ceph.store(pool=pool)]})) as zone:
        with_nova_of_alice(zone)
        image, empty, of_bob = [await zone.create(user=user, **FORMATS) for user in ("alice", "alice", "bob")]
        labelled = await zone.create(disk_format="qcow2", container_format="bare")
        url, bobs, labelled_url = [await written(zone, one) for one in (image, of_bob, labelled)]
        wrong = [bobs, url.replace(pool, "vms"), url.replace(ceph.fsid, image["id"]), url + "2", "rbd://", "rbd://[/%"]
        for way in (add, add_by_patch):
            assert [await way(zone, image, url, user) for user in ("alice", "root")] == [403, 403]
            assert [await way(zone, image, one) for one in wrong] == [400] * len(wrong)
            assert await way(zone, empty, url.replace(image["id"], empty["id"])) == 400
            assert [await way(zone, labelled, labelled_url), await way(zone, of_bob, bobs)] == [400, 404]
        assert [await add(zone, image, url), await zone.data(image)] == [202, b"disk"]
        await zone.upload(empty, b"other")
        assert await add(zone, empty, await written(zone, empty)) == 409
        assert len(ceph.rbd("ls", pool).split()) == 5, "a refusal deletes nothing"


@pytest.mark.parametrize(
    ("images", "policy", "knowing"),
    [
        ("", {}, ["nova"]),
        ("show_locations = true", {}, ["nova", "alice"]),
        ("show_locations = true", {"get_image_location": "role:admin"}, ["nova"]),
        ("show_locations = true", {"download_image": "role:admin"}, []),
    ],
)
async def test_that_of_a_shared_image_is_shown_for_clones(images, policy, knowing, ceph, tmp_path):
    async def shown_to():
        return [user for user in ("nova", "alice") if "direct_url" in await zone.get(image["self"], user=user)]

    async with running(tmp_path, images=images, more=to_toml({"stores": [ceph.store()], "policy": policy})) as zone:
        image = await with_nova_of_alice(zone).create_active(b"disk", user="bob")
        assert await zone.status("POST", f"{image['self']}/members", json={"member": "demo"}, user="bob") == 200
        assert await shown_to() == knowing
        assert await zone.status("POST", f"{image['self']}/actions/deactivate", user="bob") == 204
        assert await shown_to() == []


@pytest.mark.release
async def test_any_gateway_of_a_group_takes_a_snapshot_and_the_leader_hashes_it(ceph, cluster, tmp_path):
    async with group(tmp_path, "ab", registry=cluster, more=to_toml({"stores": [ceph.store()]})) as gateways:
        role = gateways.gateway(leader := await gateways.leader()).roles.current
        await until(lambda: role.db.feed_state.is_current, "the catalogue")
        zone = with_nova_of_alice(gateways["ab".replace(leader, "")])
        for way, status in ((add, 202), (add_by_patch, 200)):
            url = await written(zone, image := await zone.create(**FORMATS))
            assert [await way(zone, image, url), await way(zone, image, url)] == [status] * 2
            assert (await zone.get(image["self"], user="nova"))["direct_url"] == url
        await until(lambda: all(one["checksum"] for one in role.db.catalogue.all(role.store.committed())), "hashes")
        assert (await zone.get(image["self"]))["os_hash_value"] == hashlib.sha512(b"disk").hexdigest()


async def test_nova_finds_the_alias_of_a_store_wherever_it_looks_for_its_copy(ceph, tmp_path):
    """The name of the other store has the alias in it, so Nova must see that its own copy is under way."""
    pool = ceph.new_pool()
    files = {"name": "not-rbd", "type": "filesystem", "directory": "files", "aliases": ["file"]}
    stores = [files, ceph.store(pool=pool) | {"aliases": ["rbd", "ceph"]}]
    copy = {"method": {"name": "copy-image"}, "stores": ["rbd"]}

    async def after_import(image):
        while (shown := await zone.get(image["self"], user="nova")).get("os_glance_importing_to_stores"):
            assert shown["os_glance_importing_to_stores"] == "fra.ceph,rbd"
            await asyncio.sleep(0.05)
        return shown

    async with running(tmp_path, more=to_toml({"stores": stores})) as zone:
        image, refused = [await with_nova_of_alice(zone).create_active(b"disk") for _ in range(2)]
        with ceph.paused():
            assert await zone.status("POST", f"{image['self']}/import", json=copy, user="root") == 202
            assert (await zone.get(image["self"], user="nova"))["os_glance_importing_to_stores"] == "fra.ceph,rbd"
        assert (await after_import(image))["stores"] == "fra.ceph,fra.not-rbd,rbd"
        assert (await zone.get(image["self"]))["stores"] == "fra.ceph,fra.not-rbd"

        key = zone.known(refused)["locations"][0]["key"]
        zone.gateway.blobs.own_stores.get("not-rbd").path(key).write_bytes(b"junk")
        assert await zone.status("POST", f"{refused['self']}/import", json=copy, user="root") == 202
        assert (await after_import(refused))["os_glance_failed_import"] == "fra.ceph,rbd"
