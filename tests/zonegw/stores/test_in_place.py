"""Data that the real glance_store wrote are found by their URL, read where they are, and deleted only once owned."""

import asyncio
import configparser
import contextlib
import random
import subprocess
from pathlib import Path
from types import SimpleNamespace
from uuid import uuid4

import pytest

from chaos.cluster.ceph import bindings
from ops.dev import keystone, setup
from tests.harness.ceph import entry as ceph_entry
from tests.harness.gateway import settings
from tests.harness.sizes import MIB
from tests.harness.stores.entries import entry
from tests.harness.stores.streams import pieces
from tests.harness.stores.swift_server import ACCOUNT, KEY, USER
from zonegw.blobs import keys
from zonegw.blobs.in_place import InPlace, MustCopy, locate, without_secrets
from zonegw.blobs.stores import OwnStores
from zonegw.errors import DataUnavailable
from zonegw.stores.interface import mint_key

DATA = random.Random(1).randbytes(2 * MIB + 5)
# Glance's store, its type, and the size that it is told.
WRITTEN = [
    ("first", "file", 0), ("second", "file", 0), ("ceph", "rbd", 0), ("bucket", "s3", len(DATA)),
    ("plain", "swift", len(DATA)), ("segments", "swift", 0), ("suffix", "swift", 0),
]  # fmt: skip


@contextlib.asynccontextmanager
async def stores(directory, more):
    own = OwnStores(settings(directory, more=more, store_probe_max_s=60))
    try:
        yield own
    finally:
        await own.close()


AT_THE_SITE = pytest.mark.needs("ceph", "glance", "openstack", "weed")


def files(base):
    return (
        f'[[stores]]\nname = "file"\ntype = "filesystem"\ndirectory = "{base}/a"\nmore_directories = ["{base}/b %41"]\n'
    )


@pytest.fixture(scope="module")
def site(tmp_path_factory, ceph, swift_server, users, seaweed_server):
    """Two images in each of Glance's stores, and our stores for the same places, each named after its type."""
    base, pool = tmp_path_factory.mktemp("site"), ceph.new_pool()
    asyncio.run(seaweed_server.ask("PUT", "glance"))
    (base / "data").write_bytes(DATA)
    (base / "swift.conf").write_text(
        f"[ref1]\nauth_address = {users.auth_url}\nuser = {keystone.PROJECT}:{keystone.USER}\nkey = {keystone.PASSWORD}"
    )
    swift = {
        "swift_store_config_file": base / "swift.conf", "swift_store_create_container_on_put": True,
        "swift_store_large_object_chunk_size": 1,
    }  # fmt: skip
    conf = configparser.ConfigParser(interpolation=None)
    conf.read_dict({
        "glance_store": {"default_backend": "first"},
        "first": {"filesystem_store_datadir": base / "a"},
        "second": {"filesystem_store_datadir": f"{base}/b %41/"},
        "ceph": {"rbd_store_pool": pool, "rbd_store_user": pool, "rbd_store_ceph_conf": ceph.conf},
        "bucket": {
            "s3_store_host": seaweed_server.url, "s3_store_bucket": "glance", "s3_store_bucket_url_format": "path",
            "s3_store_access_key": f"{ACCOUNT}:{USER}", "s3_store_secret_key": KEY, "s3_store_region_name": "us-east-1",
        },
        "plain": swift, "segments": swift, "suffix": swift | {"swift_store_multiple_containers_seed": 10},
    })  # fmt: skip
    with (base / "glance.conf").open("w") as file:
        conf.write(file)
    images = [f"{store}:{kind}:{base}/data:{size}" for store, kind, size in WRITTEN] * 2
    command = [setup.GLANCE.python, Path(__file__).with_name("glance_writes.py"), base / "glance.conf", *images]
    env = {"PYTHONPATH": str(bindings(base)), "AWS_EC2_METADATA_DISABLED": "true"}
    done = subprocess.run(command, env=env, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    login = {"auth": "v3", "auth_url": users.auth_url, "user": keystone.USER, "project": keystone.PROJECT}
    ours = (
        files(base) + ceph_entry(ceph, "rbd", pool) + entry("s3", seaweed_server, "glance", name="s3")
        + entry("swift", swift_server, "glance", name="swift", password_file=str(users.password_file), **login)
    )  # fmt: skip

    async def remains(own, url):
        *_, container, name = url.removesuffix("/snap").split("/")
        rows = [row.name for row in await own.get("swift")._list_page(container)] if url.startswith("swift") else []
        rows += [*map(str, base.rglob("*")), *ceph.objects(pool), *await seaweed_server.names("glance")]
        return [row for row in rows if name in row]

    return SimpleNamespace(urls=done.stdout.splitlines(), ours=ours, pool=pool, remains=remains)


async def content(own, found, start=0):
    data = await own.find_in(found.store, keys.adopted(found.name, is_borrowed=True), found.size)
    return b"".join([piece async for piece in data.read(start, data.size, MIB)])


@pytest.mark.parametrize("index", range(len(WRITTEN)), ids=[store for store, _, _ in WRITTEN])
@AT_THE_SITE
@pytest.mark.release
async def test_glances_data_are_read_in_place_and_only_their_owner_repairs_and_deletes_them(site, index, tmp_path):
    (url, neighbour), (store, kind, _) = site.urls[index :: len(WRITTEN)], WRITTEN[index]
    async with stores(tmp_path, site.ours) as own:
        found = await locate(own, url)
        assert (found.store, found.size) == (kind, len(DATA))
        assert len(await site.remains(own, url)) == (4 if store in ("segments", "suffix") else 1)
        assert found.name.partition("..")[0] in await own.get(kind).foreign_names()
        key = keys.adopted(found.name, is_borrowed=True)
        await own.delete(kind, key)
        assert (await content(own, found), await content(own, found, MIB - 1)) == (DATA, DATA[MIB - 1 :])
        if store in ("first", "ceph"):
            assert own.url(kind, key) == url
        if kind in ("s3", "swift"):  # as older releases wrote it
            assert await locate(own, url.replace("+config", "+https").replace("://", "://a%3Ab:c/d+e@")) == found
        if store != "segments":
            await own.write(own.get(kind), keys.owned(key), pieces(DATA[::-1]), len(DATA), "repair")
            assert await content(own, found) == DATA[::-1]
        await own.delete(kind, keys.owned(key))
        assert await site.remains(own, url) == []
        assert "has no object at" in (await locate(own, url)).reason
        assert await content(own, await locate(own, neighbour)) == DATA


@AT_THE_SITE
@pytest.mark.release
async def test_the_short_form_of_ceph_names_the_snapshot_if_there_is_one(site, ceph, tmp_path):
    url, old = site.urls[len(WRITTEN) + 2], str(uuid4())
    ceph.run("rbd", "import", "-", f"{site.pool}/{old}", data=DATA)
    async with stores(tmp_path, site.ours) as own:
        assert await locate(own, f"rbd://{url.split('/')[-2]}") == await locate(own, url)
        found = await locate(own, f"rbd://{old}")
        key = keys.adopted(found.name, is_borrowed=False)
        assert (await content(own, found), own.url("rbd", key)) == (DATA, f"rbd://{old}")
        await own.delete("rbd", key)
        assert old not in ceph.rbd("ls", site.pool) + ceph.rbd("trash", "ls", site.pool)


@AT_THE_SITE
@pytest.mark.release
async def test_an_equal_name_in_another_cluster_pool_service_or_container_must_be_copied(site, ceph, tmp_path):
    rbd, s3, swift = site.urls[len(WRITTEN) + 2 : len(WRITTEN) + 5]
    async with stores(tmp_path, site.ours) as own:
        for url in (
            rbd.replace(ceph.fsid, str(uuid4())), rbd.replace(site.pool, "vms"), f"{rbd}2", f"{rbd}/",
            s3.replace("127.0.0.1", "s3.example"), s3.replace("/glance/", "/other/"), "s3://", "swift://",
            swift.replace("/glance/", "/glance_segments/"), swift.replace("/glance/", "/glance_/"),
        ):  # fmt: skip
            assert "no store of zone fra holds" in (await locate(own, url)).reason, url


async def test_only_glances_files_in_the_configured_directories_are_found(tmp_path):
    async with stores(tmp_path, files(tmp_path)) as own:
        name, key = str(uuid4()), mint_key()
        await own.write(own.get("file"), key, pieces(b"private"), None, "")
        (tmp_path / "link").symlink_to("a")
        for path in (f"a/{name}", name, f"a/{key}.manifest"):
            (tmp_path / path).write_bytes(b"data")
        assert await locate(own, f"filesystem://{tmp_path}/link//{name}") == InPlace("file", name, 4)
        for path in (f"a/../{name}", f"a/{key}", f"a/{key[:2]}/{key}", f"a/{key}.manifest", "a/", f"\0/{name}"):
            assert isinstance(await locate(own, f"file://{tmp_path}/{path}"), MustCopy), path
        (unreadable := tmp_path / "a" / str(uuid4()) / "inside").mkdir(parents=True)
        with pytest.raises(DataUnavailable, match="can't be read"):
            await locate(own, f"file://{unreadable.parent}")


async def test_no_secret_of_a_url_is_kept(tmp_path):
    async with stores(tmp_path, "") as own:
        for url, left in {
            "swift+https://a%3Ab:SECRET@keystone.example/v3/glance/x": "swift+https://keystone.example/v3/glance/x",
            "s3://SECRET:SECRET/SECRET@SECRET@s3.example/b/x": "s3://s3.example/b/x",
            "https://web.example/x?token=SECRET#SECRET": "https://web.example/x",
            "https://web.example/x?user=a@b&token=SECRET": "https://",
            "https://web.example/SECRET": "https://web.example/SECRET",
            "SECRET": "invalid://",
        }.items():
            assert without_secrets(url) == left
            assert "SECRET" not in (await locate(own, url)).reason


def test_a_seed_gives_the_same_key_in_each_pass():
    first, again, other = (keys.adopted("name", is_borrowed=True, seed=seed) for seed in "aab")
    assert first == again != other
    assert keys.owned(first) == keys.owned(keys.owned(first)) == keys.adopted("name", is_borrowed=False, seed="a")
