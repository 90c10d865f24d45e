"""Whichever bit flips in a single gateway's database or state files, each response is right or an error."""

import asyncio
import json
import random
import subprocess
import sys
from uuid import UUID

import lmdb
import pytest

from chaos.checkout import ROOT
from tests.harness.flipped_bits import ERROR, HUNG, flip, offsets_of
from tests.harness.gateway import PROMPT, running, until
from tests.harness.group import group
from tests.harness.seeds import SEED
from zonegw.database import schema
from zonegw.database.checksums import CODES
from zonegw.gateway.floor_file import FILE_NAME, FloorFile

pytestmark = pytest.mark.slow

DATABASE = "data/store/data.mdb"
PRIVATE = {"op": "replace", "path": "/visibility", "value": "private"}
LISTS = ("/v2/images", "/v2/images?sort=name:asc", "/v2/images?visibility=community", "/v1/images/detail")


async def fill(directory, cluster):
    """Leave a stopped gateway with registered images and queued writes that withdraw access. Return the images."""
    async with running(directory, registry=cluster) as zone:
        images = [await zone.create_active(b"data %d" % number, name=f"image {number}") for number in range(5)]
        _, shared, revoked, hidden, deleted = images
        for image in (shared, revoked):
            assert await zone.status("POST", f"{image['self']}/members", json={"member": "other"}) == 200
        assert await zone.patch(hidden, PRIVATE | {"value": "community"}) == 200
        images.append(await zone.create_active(b"another's", name="another's", user="bob"))
        await zone.drained()
    async with running(directory) as zone:
        assert await zone.status("DELETE", f"{revoked['self']}/members/other") == 204
        assert await zone.patch(hidden, PRIVATE) == 200
        assert await zone.status("DELETE", deleted["self"]) == 204
        images.append(await zone.create_active(b"queued", name="queued"))
    floor = FloorFile(directory / "data")
    with floor.in_use():
        await floor.worker().step()
    return images


def drop_unused_pages(file):
    """Compact the LMDB file in place, and return the size of its pages."""
    copy = file.parents[2] / "compact"
    copy.mkdir()
    with lmdb.open(str(file.parent), readonly=True) as env:
        env.copy(str(copy), compact=True)
        page_bytes = env.stat()["psize"]
    file.write_bytes((copy / "data.mdb").read_bytes())
    return page_bytes


def choose_flips(directory, images, count):
    """Return files and bits: in the database's rows, keys and page headers, and in the other state files."""
    chance = random.Random(SEED)
    database = directory / DATABASE
    page_bytes = drop_unused_pages(database)
    content = database.read_bytes()
    used = [(database, offset) for offset, byte in enumerate(content) if byte]
    headers = [(database, page + offset) for page in range(0, len(content), page_bytes) for offset in range(24)]
    keys = [(database, at + 15) for image in images for at in offsets_of(database, UUID(image["id"]).bytes)]
    owners = [(database, at) for owner in (b"demo", b"other") for at in offsets_of(database, owner)]
    files = [file for file in (directory / "data").glob("*.json") if file.is_file()]
    assert directory / "data" / FILE_NAME in files
    state = [(file, offset) for file in files for offset in range(file.stat().st_size)]
    kinds = (used, headers, keys, owners, used, headers, state)
    places = [chance.choice(kinds[number % len(kinds)]) for number in range(count)]
    return [(str(file), 8 * offset + chance.randrange(8)) for file, offset in places]


@pytest.mark.parametrize("count", [21, pytest.param(280, marks=[pytest.mark.exhaustive, pytest.mark.timeout(3600)])])
async def test_each_response_is_right_or_an_error(cluster, tmp_path, count):
    print(f"repeat with SEED={SEED}")
    directory = tmp_path / "fra"
    images = await fill(directory, cluster)
    paths = [*LISTS, *(image["self"] + part for image in images for part in ("", "/members", "/file"))]
    requests = [(user, path) for user in ("alice", "bob") for path in paths]
    flips = choose_flips(directory, images, count)

    command = [sys.executable, "-m", "tests.harness.flipped_bits", str(directory)]
    plan = json.dumps([requests, flips]).encode()
    output = await asyncio.to_thread(subprocess.check_output, command, input=plan, cwd=ROOT)
    intact, *runs = map(json.loads, output.splitlines())
    assert (intact["status"], len(intact["results"])) == (0, len(requests) + 1)
    assert {result[0] for result in intact["results"][:-1]} >= {200, 404}
    assert ERROR not in intact["results"]
    for chosen, run in zip(flips, runs, strict=True):
        assert run["status"] != HUNG, chosen
        for request, right, result in zip([*requests, "queue"], intact["results"], run["results"], strict=False):
            assert result in (right, ERROR), (chosen, request)
    unharmed = runs.count(intact)
    print(
        f"{unharmed} of {count} flips changed nothing, and {sum(bool(run['status']) for run in runs)} ended the process"
    )
    assert unharmed >= count * 4 // 7  # only a page header is beyond repair


async def test_flipped_bits_in_queued_writes_do_not_reach_the_registry(cluster, client, tmp_path):
    async with running(tmp_path) as zone:
        image = await zone.create(name="as the client wrote it")
    for offset in offsets_of(tmp_path / DATABASE, b"as the client wrote it"):
        flip(tmp_path / DATABASE, 8 * offset)
    async with running(tmp_path, registry=cluster) as zone:
        await zone.drained()
    assert (await client.get_image(image["id"]))["name"] == "as the client wrote it"


@pytest.mark.parametrize("flipped_bits", [1, 2])
async def test_a_corrupt_owner_gives_a_running_gateway_s_image_to_no_other_project(cluster, tmp_path, flipped_bits):
    """One bit is corrected. With more, the image comes from the registry again."""
    async with running(tmp_path, registry=cluster, **PROMPT) as zone:
        image = await zone.create_active(b"private")
        await zone.drained()
        owner = b"\xa5owner\xa4demo"
        for offset in offsets_of(tmp_path / DATABASE, owner):
            for bit in range(flipped_bits):
                flip(tmp_path / DATABASE, 8 * (offset + len(owner) - 1) + bit)
        assert await zone.status("GET", image["file"]) == (200 if flipped_bits == 1 else 503)
        while (status := await zone.status("GET", image["file"])) == 503:  # noqa: ASYNC110
            await asyncio.sleep(0.05)
        assert (status, (await zone.get(image["self"]))["owner"]) == (200, "demo")


async def test_a_table_that_has_lost_rows_fails_its_readers_and_the_queue_still_drains(cluster, client, tmp_path):
    async with running(tmp_path) as zone:
        image = await zone.create(name="queued")
    with lmdb.open(str(tmp_path / "data/store")) as env, env.begin() as txn:
        root = int.from_bytes(txn.get(b"listing")[-8:], sys.byteorder)  # the last field of LMDB's record of a table
        offset = root * env.stat()["psize"]
    with (tmp_path / DATABASE).open("r+b") as file:
        file.seek(offset + 12)  # the end of the page's two-byte pointers to its rows
        end = int.from_bytes(file.read(2), sys.byteorder)
        file.seek(-2, 1)
        file.write((end - 2).to_bytes(2, sys.byteorder))
    async with running(tmp_path, registry=cluster) as zone:
        assert await zone.status("GET", "/v2/images") == 503
        assert (await zone.get(image["self"]))["name"] == "queued"
        assert "the table listing" in (await zone.get("/zonegw/v1/status"))["errors"]["database"]
        await until(lambda: not zone.gateway.db.queue.depth(zone.gateway.store.committed()), "the drain")
    assert (await client.get_image(image["id"]))["name"] == "queued"


@pytest.mark.parametrize("change", [b"demn", b"evil"])
async def test_the_only_peer_of_a_group_uses_no_corrupt_row(tmp_path, change):
    async with group(tmp_path, "a") as zone:
        image = await zone["a"].create()
        view = zone.gateway("a").replica.view()
        key = CODES[schema.OVERLAY.name] + UUID(image["id"]).bytes
        view.put(key, view.get(key).replace(b"demo", change, 1))
        while (status := await zone["a"].status("GET", image["self"])) == 503:  # noqa: ASYNC110
            await asyncio.sleep(0.05)
        assert (status, (await zone["a"].get(image["self"]))["owner"]) == (200, "demo")


async def test_no_flipped_bit_moves_the_floor_of_the_time(tmp_path):
    floor = FloorFile(tmp_path)
    nothing = floor._read()
    with floor.in_use():
        await floor.worker().step()
    intact = floor._read()
    assert intact != nothing
    for bit in range(8 * (tmp_path / FILE_NAME).stat().st_size):
        flip(tmp_path / FILE_NAME, bit)
        assert floor._read().with_checksum() in (intact, nothing.with_checksum())
        flip(tmp_path / FILE_NAME, bit)
