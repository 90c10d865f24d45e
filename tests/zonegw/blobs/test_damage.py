"""Damaged copies are found, withheld and replaced."""

import errno
import os
import random

import pytest

from tests.harness.gateway import running, until
from tests.harness.group import group
from tests.harness.images_api.imports import imported, method
from zonegw.blobs import checks, scrub

pytestmark = pytest.mark.slow

DATA = random.Random(4).randbytes(300_000)
BAD = DATA[:-1] + bytes([DATA[-1] ^ 1])


@pytest.fixture(autouse=True)
def quick_looks(monkeypatch):
    monkeypatch.setattr(scrub, "POLL_S", 0.02)


def file_of(zone, image):
    own = zone.gateway.blobs.own_stores
    (key,) = (at["key"] for at in zone.known(image)["locations"] if at["zone"] == own.zone)
    return own.local.path(key)


def is_good(path):
    try:
        return path.read_bytes() == DATA
    except FileNotFoundError:
        return False


async def test_the_only_copy_is_withheld_shown_and_kept_until_its_image_is_deleted(tmp_path, cluster):
    async with running(tmp_path, registry=cluster) as zone:
        await zone.drained()
        image = await zone.create_active(DATA)
        file_of(zone, image).write_bytes(BAD)
        assert await zone.status("GET", f"{image['self']}/file", headers={"Range": "bytes=-1"}) == 503
        await until(zone.gateway.blobs.scrub.damaged, "the check")
    async with running(tmp_path, registry=cluster) as zone:
        assert await zone.status("GET", f"{image['self']}/file") == 503
        status = await zone.get("/zonegw/v1/status")
        assert (status["data_damaged"], image["id"] in status["errors"]["damage"]) == (1, True)
        (kept,) = tmp_path.glob("data/data/damaged/*")
        assert kept.read_bytes() == BAD
        assert await zone.status("DELETE", image["self"]) == 204
        await until(lambda: not kept.exists() and zone.gateway.blobs.scrub.problem.text is None, "the file to go")


@pytest.mark.parametrize("source", ["copy", "cache"])
async def test_the_scrub_replaces_a_file_from_another_zone(fra, ams, source):
    image = await fra.create_active(DATA)
    await ams.seen(image, status="active")
    if source == "copy":
        await imported(ams, image, method("copy-image"))
        await fra.seen(image, stores={"fra", "ams"})
    else:
        assert await ams.data(image) == DATA
        await until(lambda: ams.gateway.blobs.cache.files(), "the data to be cached")
    await fra.drained()
    (path := file_of(fra, image)).write_bytes(BAD)
    await fra.gateway.blobs.scrub.begin()
    await until(lambda: is_good(path) and fra.gateway.blobs.scrub.problem.text is None, "the repair")
    assert await fra.data(image) == DATA


async def test_a_damaged_cached_file_is_fetched_again(fra, ams):
    image, cache = await fra.create_active(DATA), ams.gateway.blobs.cache
    await ams.seen(image, status="active")
    key = file_of(fra, image).name
    for by_scrub in (False, True):
        assert await ams.data(image) == DATA
        await until(lambda: cache.peek(key), "the data to be cached")
        cache.peek(key)[0].write_bytes(BAD)
        if by_scrub:
            await ams.gateway.blobs.scrub.begin()
        else:
            assert await ams.data(image) == DATA
        await until(lambda: not cache.peek(key), "the file to be dropped")


@pytest.mark.release
async def test_every_gateway_of_a_group_serves_the_good_copy_which_replaces_the_bad_one(tmp_path):
    async with group(tmp_path) as zone:
        image = await zone["b"].create_active(DATA)
        (path,) = tmp_path.glob("b/data/data/??/*")
        path.write_bytes(BAD)
        assert [await zone[name].data(image) for name in "acb"] == [DATA] * 3
        await until(lambda: is_good(path) and not list(tmp_path.glob("b/data/data/damaged/*")), "the repair")


async def test_a_file_that_the_disk_could_not_read_comes_back_when_it_can(zone, monkeypatch):
    def unreadable(*_arguments):
        raise OSError(errno.EIO, "Input/output error")

    image = await zone.create_active(DATA)
    with monkeypatch.context() as disk:
        disk.setattr(os, "pread", unreadable)
        await zone.gateway.blobs.scrub.begin()
        await until(zone.gateway.blobs.scrub.damaged, "the check")
    await zone.gateway.blobs.scrub.begin()
    await until(lambda: not zone.gateway.blobs.scrub.damaged(), "the next pass")
    assert await zone.data(image) == DATA


async def test_a_pass_keeps_its_rate_and_goes_on_after_a_restart(tmp_path, monkeypatch):
    monkeypatch.setattr(scrub, "_SAVE_US", 0)
    monkeypatch.setattr(scrub, "_SETTLE_S", 0)
    pace, paced = checks.Findings.pace, []

    async def stops_in_the_third(findings, size):
        paced.append(size)
        await pace(findings, size if paced.count(1000) < 3 else 1 << 60)

    async with running(tmp_path) as zone:
        await until(lambda: zone.gateway.blobs.scrub.document()["data_scrub_age_s"] is not None, "the first pass")
        for _ in range(5):
            await zone.create_active(DATA[:1000])
        with monkeypatch.context() as patch:
            patch.setattr(checks.Findings, "pace", stops_in_the_third)
            await zone.gateway.blobs.scrub.begin()
            await until(lambda: paced.count(1000) == 3, "three files")
    async with running(tmp_path) as zone:
        await until(lambda: zone.gateway.blobs.scrub._disks.position()["after"] is None, "the end of the pass")
        assert zone.gateway.blobs.scrub.document()["data_checked_bytes"] == 3000
