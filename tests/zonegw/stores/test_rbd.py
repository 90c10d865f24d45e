"""The store in a real Ceph, beyond the common contract: clones, the trash, holes, others' images, and faults."""

import asyncio
import base64
import contextlib
import json
import re
import struct
from uuid import uuid4

import aiohttp
import pytest

from chaos.cluster.ports import listens
from chaos.cluster.processes import Process, ProcessError, python_command
from tests.harness.ceph import entry
from tests.harness.gateway import FORMATS, OCTETS, running
from tests.harness.gateway import until as until_true
from tests.harness.images_api.uploads import put
from tests.harness.registry import free_ports
from tests.harness.sizes import MIB
from tests.harness.stores.rbd import CEPH_MARKS, DATA, SMALL, pool, soon, store_in, written
from tests.harness.stores.streams import broken, pieces, read
from zonegw.config.limits import Limits
from zonegw.config.stores import RbdConfig
from zonegw.errors import BadRequest, ConfigError, DataUnavailable, NotFound
from zonegw.stores import checks
from zonegw.stores.interface import mint_key
from zonegw.stores.rbd import RbdStore, library
from zonegw.stores.rbd.image import open_image

__all__ = ["pool"]  # a fixture

pytestmark = CEPH_MARKS
FILES = '[[stores]]\nname = "files"\ntype = "filesystem"\ndirectory = "files"\n'


@pytest.fixture
async def store(ceph, pool):
    async with store_in(ceph, pool) as store:
        yield store


def gateway(directory, ceph, pool, **limits):
    return running(directory, more=entry(ceph, "default", pool) + FILES, far_garbage_retry_s=0.3, **limits)


def clone(ceph, parent, clone_format=1):
    ceph.rbd("clone", "--id=nova", f"--rbd-default-clone-format={clone_format}", parent, child := f"vms/{uuid4()}")
    return child


async def test_clones_of_both_formats_are_listed_without_access_to_their_pool(ceph, pool, store):
    key = await written(store, SMALL)
    assert await store.list_clones(key) == []
    children = [clone(ceph, f"{pool}/{key}@snap", clone_format) for clone_format in (1, 1, 2, 2)]
    ids = [json.loads(ceph.run("rbd", "info", "--format=json", child))["id"] for child in children]
    assert await store.list_clones(key) == sorted(ids)
    for child in children:
        ceph.rbd("rm", child)
    assert await store.list_clones(key) == []


@pytest.mark.release
@pytest.mark.parametrize("clone_format", [1, 2])
async def test_a_deleted_parent_is_purged_after_its_last_clone_also_by_a_later_process(
    ceph, pool, store, tmp_path, clone_format
):
    async with gateway(tmp_path, ceph, pool) as zone:
        image = await zone.create_active(SMALL)
        key = zone.known(image)["locations"][0]["key"]
        assert zone.gateway.blobs.own_stores.url("default", key) == f"rbd://{ceph.fsid}/{pool}/{key}/snap"
        first, last = (clone(ceph, f"{pool}/{key}@snap", clone_format) for _ in range(2))
        assert await zone.status("DELETE", image["self"]) == 204
        await soon(lambda: not ceph.rbd("ls", pool))
    ceph.rbd("rm", first)
    await store.purge()
    assert (await store.properties())["images_in_trash"] == 1
    assert "because clones need them" in await store.space_kept()
    assert ceph.run("rbd", "export", last, "-") == SMALL
    ceph.rbd("rm", last)
    async with gateway(tmp_path, ceph, pool):
        await soon(lambda: not ceph.objects(pool))
    await store.purge()
    assert await store.space_kept() is None


async def test_the_status_names_a_snapshot_that_keeps_deleted_data_and_its_advice_frees_them(
    ceph, pool, tmp_path, monkeypatch
):
    monkeypatch.setattr(checks, "FAILING_EVERY_S", 0.1)
    async with gateway(tmp_path, ceph, pool) as zone:
        image, status = await zone.create_active(SMALL), zone.gateway.status
        ceph.rbd("snap", "create", f"{pool}/{zone.known(image)['locations'][0]['key']}@kept")
        assert await zone.status("DELETE", image["self"]) == 204
        await until_true(lambda: "snapshots" in status.document()["space_kept"].get("default", ""), "the reason")
        assert b'zonegw_space_kept{store="default"} 1.0' in await zone.gateway.machine.metrics.render(
            status.FIGURES, status.figures()
        )
        assert "store default" not in status.document()["errors"]
        text = (await zone.get("/zonegw/v1/status", user="root"))["space_kept"]["default"]
        image_id, advice = re.search(r"ID (\w+).*`rbd (.*)`", text).groups()
        ceph.rbd(*advice.replace("POOL", pool).replace("ID", image_id).split())
        await until_true(lambda: not status.document()["space_kept"], "the purge")
    assert ceph.objects(pool) == []


async def test_the_trash_of_others_and_their_snapshots_of_our_images_stay(ceph, pool, store):
    theirs, ours = await written(store), await written(store)
    ceph.rbd("trash", "mv", f"{pool}/{theirs}")
    ceph.rbd("snap", "create", f"{pool}/{ours}@kept")
    for key in (theirs, ours):
        await store.delete(key)
    await store.purge()
    for row in json.loads(ceph.rbd("trash", "ls", "--format=json", pool)):
        ceph.rbd("trash", "restore", f"{pool}/{row['id']}")
    for snapshot in (f"{theirs}@snap", f"{ours}@kept"):
        assert ceph.run("rbd", "export", f"{pool}/{snapshot}", "-") == SMALL


@pytest.mark.release
async def test_only_what_a_gateway_has_written_can_be_an_orphan(ceph, pool, store, cluster, tmp_path):
    lost, unfinished, theirs = await written(store), mint_key(), [str(uuid4()), mint_key()]
    with pytest.raises(BadRequest):
        await store.write(unfinished, broken(SMALL))
    for name in theirs:  # a copy inherits the mark
        ceph.rbd("deep", "cp", f"{pool}/{lost}", f"{pool}/{name}")
    async with gateway(tmp_path / "fra", ceph, pool, registry=cluster, orphan_age_min_h=1e-9) as zone:
        used = zone.known(await zone.create_active(SMALL))["locations"][0]["key"]
        await zone.drained()
        await until_true(zone.gateway.blobs.last_copies.is_complete, "the first comparison with the registry")
        for name in theirs:
            with pytest.raises(NotFound, match="is not an orphan"):
                await zone.gateway.blobs.orphans.delete([name])
        assert {orphan.key for orphan in await zone.gateway.blobs.orphans.delete(None)} == {lost, unfinished}
        await soon(lambda: set(ceph.rbd("ls", pool).split()) == {used, *theirs})


async def test_nothing_can_be_cloned_from_data_that_fail_their_last_check(ceph, pool, store):
    for body, size in ((broken(SMALL), len(SMALL)), (pieces(SMALL), len(SMALL) + 1), (pieces(SMALL), 1)):
        with pytest.raises(BadRequest):
            await store.write(key := mint_key(), body, size)
        with pytest.raises(ProcessError, match="No such file"):
            clone(ceph, f"{pool}/{key}@snap", 2)


async def test_a_repair_leaves_clones_their_parent_and_fails_an_earlier_attempt(ceph, pool, store):
    key = await written(store)
    child = clone(ceph, f"{pool}/{key}@snap")

    async def overtaken():
        yield b"earlier"
        await store.write(key, pieces(b"later"))

    with pytest.raises(DataUnavailable, match="while being written"):
        await store.write(key, overtaken())
    await store.purge()
    assert (await read(store, key, 0, 5), ceph.run("rbd", "export", child, "-")) == (b"later", SMALL)
    ceph.rbd("rm", child)


async def test_what_an_interrupted_creation_has_left_is_deleted(ceph, pool, store):
    for lacking in (("rbd_header",), ("rbd_header", "rbd_id")):
        ceph.rbd("create", "--size=1", "--image-feature=layering", f"{pool}/{(key := mint_key())}")
        ceph.run("rados", "-p", pool, "rm", *(name for name in ceph.objects(pool) if name.startswith(lacking)))
        await store.delete(key)
        assert (ceph.objects(pool), ceph.rbd("ls", pool), ceph.rbd("trash", "ls", "--all", pool)) == ([], "", "")


async def test_zeros_are_not_written_but_read(ceph, pool, store):
    disk = SMALL.ljust(16 * MIB - 5, b"\0") + SMALL.ljust(17 * MIB, b"\0")
    key = await written(store, disk)
    assert sum(name.startswith("rbd_data") for name in ceph.objects(pool)) == 3
    assert await read(store, key, 0, len(disk)) == ceph.run("rbd", "export", f"{pool}/{key}@snap", "-") == disk


async def test_a_download_outlasts_the_delete_of_its_image(ceph, pool, store):
    key = await written(store, DATA)
    first = await anext(download := store.read(key, 0, len(DATA)))
    await store.delete(key)
    assert await store.size(key) is None
    assert "they are open" in await store.space_kept()
    assert first + b"".join([piece async for piece in download]) == DATA
    await store.purge()
    assert ceph.objects(pool) == []


async def test_data_that_another_service_destroys_end_the_download_with_an_error(ceph, pool, store):
    key = await written(store, DATA)
    await anext(download := store.read(key, 0, len(DATA)))
    for command in ("unprotect", "rm"):
        ceph.rbd("snap", command, f"{pool}/{key}@snap")
    with pytest.raises(DataUnavailable, match="removed from store s while being read"):
        _ = [piece async for piece in download]


async def test_a_handle_that_is_not_told_of_the_removal_gives_no_zeros(ceph, pool, store):
    key = await written(store)
    with open_image(await store._ceph.pool(), key, "snap") as image:
        await store.delete(key)
        with pytest.raises(FileNotFoundError):
            image.read(0, 100)


async def test_many_transfers_at_once_and_cancelled_ones_leave_no_image_open(ceph, pool, store):
    key = await written(store, DATA)
    reads = [asyncio.create_task(read(store, key, start, start + MIB)) for start in range(60)]
    await reads[0]
    for task in reads[1::2]:
        task.cancel()
    await asyncio.wait(reads)
    assert [task.result() for task in reads[::2]] == [DATA[start : start + MIB] for start in range(0, 60, 2)]
    await soon(lambda: "Watchers: none" in ceph.rbd("status", f"{pool}/{key}"))


@pytest.mark.release
async def test_with_a_stopped_osd_requests_get_503_and_other_stores_go_on(ceph, pool, tmp_path):
    async with gateway(tmp_path, ceph, pool) as zone:
        image, cut = await zone.create_active(SMALL), await zone.create(**FORMATS)
    before = [name for name in ceph.objects(pool) if name.startswith("rbd_")]
    async with gateway(tmp_path, ceph, pool, store_idle_max_s=5) as zone:
        with contextlib.ExitStack() as stopped:

            async def body():
                yield DATA
                await soon(lambda: len(ceph.objects(pool)) > len(before) + 2)
                stopped.enter_context(ceph.paused())
                yield SMALL

            status, text, _ = await put(zone, cut, body())
            assert status == 503
            assert "store default is unavailable" in text or "store default can't be reached" in text
            downloads = asyncio.gather(*(zone.status("GET", f"{image['self']}/file") for _ in range(40)))
            assert (await put(zone, cut, SMALL, **{"X-Image-Meta-Store": "fra.files"}))[0] == 204
            assert await zone.data(cut) == SMALL
            assert set(await downloads) == {503}
        await soon(lambda: ceph.objects(pool) == before)
        assert await zone.data(image) == SMALL


@contextlib.asynccontextmanager
async def full(ceph):
    async def set_ratio(ratio, is_full):
        for level in ("nearfull", "backfillfull", "full"):
            ceph.command(f"osd set-{level}-ratio", ratio=ratio)
        flags = lambda: ceph.command("osd dump")["pools"][-1]["flags_names"].split(",")  # noqa: E731
        await soon(lambda: ("full" in flags()) == is_full)
        ceph.objects()  # a new client makes the OSD fetch that map

    try:
        await set_ratio(1e-9, True)
        yield
    finally:
        await set_ratio(0.95, False)


@pytest.mark.release
async def test_a_full_pool_refuses_uploads_with_507_and_still_reads_and_deletes(ceph, pool, tmp_path):
    async with gateway(tmp_path, ceph, pool) as zone:
        image, refused = await zone.create_active(SMALL), await zone.create(**FORMATS)
        async with contextlib.AsyncExitStack() as stack:

            async def filling():
                yield DATA
                await stack.enter_async_context(full(ceph))
                yield DATA

            for body in (filling(), SMALL):
                status, text, _ = await put(zone, refused, body)
                assert (status, "store default is full" in text) == (507, True), text
            assert await zone.data(image) == SMALL
            assert await zone.status("DELETE", image["self"]) == 204
            with contextlib.suppress(TimeoutError):
                await soon(lambda: not ceph.objects(pool) and not ceph.rbd("ls", pool))
            assert (ceph.objects(pool), ceph.rbd("ls", pool)) == ([], ""), ceph.rbd("trash", "ls", "--long", pool)
        await zone.upload(refused, SMALL)


@pytest.mark.release
async def test_a_gateway_killed_in_an_upload_leaves_nothing_and_a_retry_works(ceph, pool, cluster, tmp_path):
    async with gateway(tmp_path, ceph, pool, registry=cluster) as zone:
        await zone.drained()
        image, headers = await zone.create(**FORMATS), OCTETS | {"X-Auth-Token": zone.tokens["alice"]}
    config, address = tmp_path / "zonegw.toml", f"127.0.0.1:{free_ports(1)[0]}"
    config.write_text(config.read_text().replace("127.0.0.1:0", address))
    process = Process("gateway", python_command("zonegw.cli.main", "serve", "--config", config), log=tmp_path / "log")

    async def body():
        yield DATA
        await soon(lambda: any(name.startswith("rbd_data") for name in ceph.objects(pool)))
        process.kill()

    try:
        process.start()
        await soon(lambda: listens(address))
        async with aiohttp.ClientSession() as http:
            with pytest.raises(aiohttp.ClientError):
                await http.put(f"http://{address}{image['file']}", data=body(), headers=headers)
    finally:
        process.kill()
    assert ceph.objects(pool)
    async with gateway(tmp_path, ceph, pool, registry=cluster) as zone:
        await soon(lambda: not ceph.objects(pool))
        await zone.upload(image, SMALL)
        assert await zone.data(image) == SMALL


async def test_wrong_settings_are_explained_and_a_corrected_keyring_needs_no_restart(ceph, pool, tmp_path):
    (keyring := tmp_path / "keyring").write_text(f"[client.{pool}]\nkey = AQAAAAAAAAAAABAA{'A' * 22}==\n")
    newer = base64.b64encode(struct.pack("<HQH", 2, 0, 32) + bytes(32)).decode()
    (of_newer_ceph := tmp_path / "aes256k").write_text(f"[client.{pool}]\nkey = {newer}\n")
    for options, advice in (
        ({"keyring_file": of_newer_ceph}, "too old for its key"),
        ({"pool": "none"}, "the cluster has no pool none"),
        ({"pool": "vms"}, "denies access.*profile rbd pool=vms"),
        ({"user": "nobody"}, "keyring of client.nobody"),
        ({"ceph_conf": tmp_path / "none"}, "none can't be read as Ceph's configuration"),
    ):
        async with store_in(ceph, pool, **options) as store:
            with pytest.raises(DataUnavailable, match=advice):
                await store.check()
    async with store_in(ceph, pool, keyring_file=keyring) as store:
        with pytest.raises(DataUnavailable, match="denies access"):
            await store.size(mint_key())
        keyring.write_text(ceph.keyring.read_text())
        await store.check()
    assert ceph.objects(pool) == []


def test_without_the_library_the_error_names_its_package(monkeypatch):
    monkeypatch.setattr(library, "FILE", "librbd.so.0")
    library.library.cache_clear()
    with pytest.raises(ConfigError, match="install the package librbd1"):
        RbdStore(RbdConfig(name="s"), Limits())
