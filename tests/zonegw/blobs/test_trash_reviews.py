"""A review of the trash removes no copy because of a bad row, a failing store or an outdated delete."""

import contextlib

import pytest

from tests.harness.copies.replication import disk, files
from tests.harness.copies.two_zones import site
from tests.harness.gateway import until
from zonegw.blobs.deletions import process_rows
from zonegw.blobs.evidence import Inquiry
from zonegw.errors import RegistryAway

__all__ = ["site"]  # a fixture


async def processed(keys, error):
    """The keys that are processed and those that are set aside, if each batch with the key `bad` raises `error`."""
    done, set_aside = [], []

    async def work(batch):
        if b"bad" in batch:
            raise error
        done.extend(batch)

    @contextlib.contextmanager
    def guard(key):
        try:
            yield
        except type(error):
            set_aside.append(key)

    await process_rows(keys, work, guard)
    return done, set_aside


async def test_a_bad_row_is_set_aside_and_the_others_of_its_batch_are_processed():
    assert await processed([b"a", b"bad", b"c"], KeyError("locations")) == ([b"a", b"c"], [b"bad"])


@pytest.mark.parametrize("error", [RegistryAway("no link"), OSError("the disk fails")])
async def test_an_outage_sets_no_row_aside(error):
    with pytest.raises(type(error)):
        await processed([b"a", b"bad", b"c"], error)


async def replicated(site):
    """A backup with a copy in ams, and its row there with only that copy's location."""
    image = await site.rotate(0)
    await site.server("safe")
    await site.ams.seen(image, stores={"fra", "ams"})
    await site.ams.drained()
    row = site.ams.known(image)
    return image, row | {"locations": [location for location in row["locations"] if location["zone"] == "ams"]}


def inquiry_at(zone):
    return Inquiry(zone.gateway.db, zone.gateway.blobs.own_stores, zone.gateway.uplink)


@pytest.mark.slow
async def test_a_failing_store_is_probed_once_and_its_copies_are_not_taken_for_missing(site, monkeypatch):
    _, copy = await replicated(site)
    probes = []

    async def fail(*arguments):
        probes.append(arguments)
        raise OSError("the store is unreachable")

    monkeypatch.setattr(site.ams.gateway.blobs.own_stores, "find_in", fail)
    inquiry = inquiry_at(site.ams)
    assert [await inquiry.probe_locations(copy) for _ in range(2)] == [copy, copy]
    assert len(probes) == 1


@pytest.mark.slow
async def test_an_inquiry_finds_an_image_without_its_number_and_fails_as_a_whole(site):
    _, copy = await replicated(site)

    async def standing(_image, response):
        return response["standing"], response["number"]

    async def lose_link(_image, _response):
        raise RegistryAway("no link")

    assert await inquiry_at(site.ams).examine_all([copy | {"number": None}], standing) == [("live", copy["number"])]
    with pytest.raises(RegistryAway):
        await inquiry_at(site.ams).examine_all([copy], lose_link)


@pytest.mark.slow
@pytest.mark.parametrize("is_purged", [False, True], ids=["reviewed", "purged"])
async def test_a_copy_stays_if_its_image_exists_again_as_after_a_restore_of_the_registry(site, is_purged):
    image, copy = await replicated(site)
    blobs = site.ams.gateway.blobs
    with site.ams.gateway.store.transaction() as txn:
        blobs.deletions.image_deleted(txn, copy)
        trashed = blobs.ledger.trash.get(txn, image["id"])
        assert trashed is not None
        if is_purged:
            blobs.deletions.purge(txn, trashed, "an operator has purged it")
        assert txn.count("garbage") == 0
    await until(lambda: site.ams.gateway.store.read().count("graves") == 0, "the review")
    assert site.ams.gateway.store.read().count("garbage") == 0
    await site.stop("fra")
    assert len(files(site.ams)) == 1
    assert await site.ams.data(image) == disk(0)


@pytest.mark.slow
async def test_a_damaged_row_of_the_trash_hides_no_other_last_copy(site):
    for server in ("first", "second"):
        await site.rotate(0, server)
        await site.server("safe", server)
    await site.stop("ams")
    for server in ("first", "second"):
        await site.rotate(1, server)
    await site.fra.drained()
    await site.stop("fra")
    await site.start("ams")
    await until(lambda: list(site.trashed().values()) == [True, True], "two last copies")
    damaged, intact = sorted(site.trashed())
    with site.ams.gateway.store.transaction() as txn:
        txn.put("graves", bytes.fromhex(damaged.replace("-", "")), b"\xc1")
        assert [row["image"]["uuid"] for row in site.ams.gateway.blobs.ledger.trash.last_copies(txn)] == [intact]


@pytest.mark.slow
async def test_a_successor_that_is_found_missing_causes_one_check_of_the_stores(site):
    image, copy = await replicated(site)
    blobs = site.ams.gateway.blobs
    checks = []
    with site.ams.gateway.store.transaction() as txn:
        blobs.deletions.image_deleted(txn, copy)
        for standing in ("last", "successor_missing", "successor_missing"):
            before = blobs.own_stores.misses
            trashed = blobs.ledger.trash.get(txn, image["id"])
            blobs.deletions._apply_review(txn, trashed, standing, copy, is_confirmed=True)
            checks.append(blobs.own_stores.misses - before)
    assert checks == [0, 1, 0]
