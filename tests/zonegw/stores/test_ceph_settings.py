"""Ceph's settings for new RBD images hold as they do for Glance: features, a data pool, and mirroring."""

import json
import re
import shlex

import pytest

from chaos.cluster.processes import ProcessError
from raftreg.service.settings import to_toml
from tests.harness.gateway import running, until
from tests.harness.guide import blocks_of
from tests.harness.stores.rbd import CEPH_MARKS, DATA, SMALL, pool, soon, store_in, written
from tests.harness.stores.streams import read
from zonegw.errors import DataUnavailable
from zonegw.stores import checks

__all__ = ["pool"]  # a fixture

pytestmark = CEPH_MARKS


def conf_with(ceph, directory, *lines):
    (conf := directory / "ceph.conf").write_text("\n".join([ceph.conf.read_text(), "[client]", *lines, ""]))
    return conf


def info(ceph, pool, name):
    return json.loads(ceph.rbd("info", "--format=json", f"{pool}/{name}"))


def by_the_guide(ceph, word, names):
    """Run the guide's line with this word, for other names of pools and users."""
    (line,) = (line for block in blocks_of("ceph.md") for line in block.text.splitlines() if word in line)
    program, *arguments = shlex.split(re.sub("|".join(names), lambda found: names[found[0]], line))
    ceph.run(program, *arguments)


@pytest.mark.parametrize(
    "lines",
    [
        [],
        ["rbd default features = 1"],
        ["rbd default features = layering, exclusive-lock, journaling"],
        ["rbd default stripe unit = 65536", "rbd default stripe count = 4"],
    ],
    ids=["defaults", "layering", "journaling", "striping"],
)
async def test_an_image_is_made_as_ceph_makes_it_and_its_delete_leaves_nothing(ceph, pool, tmp_path, lines):
    conf = conf_with(ceph, tmp_path, *lines)
    ceph.rbd("create", "-c", conf, "--size=1", "--object-size=8M", f"{pool}/theirs")
    async with store_in(ceph, pool, ceph_conf=conf) as store:
        key = await written(store, DATA)
        ours, theirs = (info(ceph, pool, name) for name in (key, "theirs"))
        for name in ("features", "flags", "object_size", "stripe_unit", "stripe_count"):
            assert ours.get(name) == theirs.get(name)
        assert await read(store, key, 0, len(DATA)) == ceph.run("rbd", "export", f"{pool}/{key}@snap", "-") == DATA
        for name in (key, "theirs"):
            await store.delete(name)
    assert (ceph.objects(pool), ceph.rbd("trash", "ls", pool)) == ([], "")


@pytest.mark.parametrize("where", ["file", "pool"])
async def test_a_data_pool_works_by_the_guide_and_a_check_names_the_missing_right(ceph, pool, tmp_path, where):
    data = ceph.new_pool()
    conf = conf_with(ceph, tmp_path, f"rbd default data pool = {data}" if where == "file" else "")
    if where == "pool":
        by_the_guide(ceph, "rbd_default_data_pool", {"images-data": data, "images": pool})
    async with store_in(ceph, pool, ceph_conf=conf) as store:
        with pytest.raises(DataUnavailable, match=f"denies access.*`profile rbd pool={data}`"):
            await store.check()
        by_the_guide(ceph, "auth caps", {"images-data": data, "images": pool, "zonegw": pool})
        await store.check()
        key = await written(store)
        assert (info(ceph, pool, key)["data_pool"], await read(store, key, 0, len(SMALL))) == (data, SMALL)
        await store.delete(key)
    assert ceph.objects(pool) == ceph.objects(data) == []


async def test_a_check_names_other_pools_that_new_images_can_not_use(ceph, pool, tmp_path):
    for lines, advice in (
        (["rbd default data pool = none"], "no pool none, which Ceph's settings name"),
        (["rbd default features = 125", "rbd journal pool = vms"], "`profile rbd pool=vms`"),
    ):
        async with store_in(ceph, pool, ceph_conf=conf_with(ceph, tmp_path, *lines)) as store:
            with pytest.raises(DataUnavailable, match=advice):
                await store.check()


@pytest.mark.release
async def test_a_download_from_an_earlier_data_pool_brings_the_missing_right_into_the_status(
    ceph, pool, tmp_path, monkeypatch
):
    monkeypatch.setattr(checks, "FAILING_EVERY_S", 0.1)
    data = ceph.new_pool()
    async with running(tmp_path, more=to_toml({"stores": [ceph.store(pool=pool)]})) as zone:
        image = await zone.create_active(SMALL)
        name, errors = (
            f"{pool}/{zone.known(image)['locations'][0]['key']}",
            lambda: zone.gateway.status.document()["errors"],
        )
        ceph.rbd("deep", "cp", f"--data-pool={data}", name, f"{pool}/moved")
        ceph.rbd("trash", "mv", name)
        ceph.rbd("mv", f"{pool}/moved", name)
        assert "store ceph" not in errors()
        assert await zone.status("GET", image["file"]) == 503
        await until(lambda: f"`profile rbd pool={data}`" in errors().get("store ceph", ""), "the missing right")
        by_the_guide(ceph, "auth caps", {"images-data": data, "images": pool, "zonegw": pool})
        await until(lambda: "store ceph" not in errors(), "the next check")
        assert await zone.data(image) == SMALL


async def test_a_check_says_that_a_mirrored_pool_needs_journaling_until_it_is_set(ceph, pool, tmp_path):
    ceph.rbd("mirror", "pool", "enable", pool, "pool")
    async with store_in(ceph, pool, ceph_conf=conf_with(ceph, tmp_path)) as store:
        with pytest.raises(DataUnavailable, match=f"gets no new images: add `journaling` .* client.{pool}"):
            await store.check()
        conf_with(ceph, tmp_path, "rbd default features = 125")
        await store.check()
        assert info(ceph, pool, await written(store))["mirroring"]["state"] == "enabled"


@pytest.mark.needs("rbd-mirror")
async def test_the_mirror_in_a_second_cluster_receives_a_new_image_and_its_delete(ceph, second_ceph, pool, tmp_path):
    def mirrored(key):
        try:
            return second_ceph.run("rbd", "export", f"{pool}/{key}@snap", "-")
        except ProcessError:
            return None

    def of_images(cluster):
        return [name for name in cluster.objects(pool) if not name.startswith("rbd_mirror")]

    (line,) = (line for block in blocks_of("ceph.md") for line in block.text.splitlines() if "default features" in line)
    entry = ceph.store(pool=pool) | {"ceph_conf": str(conf_with(ceph, tmp_path, line))}
    with second_ceph.mirroring(ceph, pool):
        async with running(tmp_path, more=to_toml({"stores": [entry]}), far_garbage_retry_s=0.3) as zone:
            image = await zone.create_active(DATA)
            key = zone.known(image)["locations"][0]["key"]
            await soon(lambda: mirrored(key) == DATA)
            async with store_in(second_ceph, pool) as there:
                assert [row async for row in there.names()] == [], "a gateway there would take it for its orphan"
            assert [row[0] async for row in zone.gateway.blobs.own_stores.get("ceph").names()] == [key]
            assert await zone.status("DELETE", image["self"]) == 204
            await soon(lambda: of_images(ceph) == of_images(second_ceph) == [])
