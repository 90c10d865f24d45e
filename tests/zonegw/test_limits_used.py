"""A gateway shows how near it is to each limit, and refuses only the new entry there."""

import pytest

from tests.harness.gateway import FORMATS, OCTETS, running, size_of, until

pytestmark = pytest.mark.slow
DATA = bytes(400)


def used(zone, name):
    return zone.gateway.status.document()["limits_used"][name]


def warning(zone):
    return zone.gateway.status.document()["errors"].get("limits", "")


async def put(zone, path, user="alice"):
    image = await zone.create(user=user, **FORMATS)
    return await zone.status("PUT", f"{image['self']}/{path}", data=DATA, headers=OCTETS | size_of(DATA), user=user)


async def test_an_empty_gateway_is_far_from_all_limits(tmp_path):
    async with running(tmp_path) as zone:
        ratios = (await zone.get("/zonegw/v1/status"))["limits_used"]
        assert {"database_bytes", "quarantine_bytes", "retained_copies", "static_tokens"} <= ratios.keys()
        assert (max(ratios.values()) < 0.01, warning(zone)) == (True, "")


async def test_a_full_write_queue_is_shown_and_reads_go_on(tmp_path):
    async with running(tmp_path, queue_depth_max=4, scarce_part=0.01) as zone:
        image = await zone.create_active(DATA)
        assert (used(zone, "write_queue"), warning(zone)) == (0.5, "")
        await zone.create(user="bob")
        assert "limits.queue_depth_max" in warning(zone)
        await zone.create(user="root")
        assert (used(zone, "write_queue"), await zone.status("POST", "/v2/images", json={})) == (1, 507)
        assert await zone.data(image) == DATA


async def test_a_full_data_store_is_named_and_refuses_only_uploads(tmp_path):
    async with running(tmp_path, data_store_max_bytes=1000) as zone:
        image = await zone.create_active(DATA)
        assert (await put(zone, "file", "bob"), await put(zone, "file", "root")) == (204, 507)
        assert used(zone, "data_store_bytes") == 0.8
        assert "store default has 800 of 1,000 bytes" in warning(zone)
        assert (await zone.rename(image, "new"), await zone.data(image)) == (200, DATA)


async def test_staged_images_are_counted_and_their_limit_refuses_no_upload(tmp_path):
    async with running(tmp_path, staged_images_max=2) as zone:
        assert [await put(zone, "stage", user) for user in ("alice", "bob", "root")] == [204, 204, 503]
        assert (used(zone, "staged_images"), "staged_images_max" in warning(zone)) == (1, True)
        assert await put(zone, "file") == 204


async def test_a_single_project_is_warned_before_its_share_of_the_staged_images_is_used_up(tmp_path):
    async with running(tmp_path, staged_images_max=8) as zone:
        assert [await put(zone, "stage") for _ in range(3)] == [204] * 3
        assert "one project has 3 of 4 places" in warning(zone)
        assert [await put(zone, "stage", user) for user in ("alice", "alice", "bob")] == [204, 503, 204]


async def test_pins_and_queued_fetches_are_counted_and_their_limits_refuse_no_download(cluster, tmp_path):
    async with (
        running(tmp_path / "ams", zone="ams", registry=cluster) as ams,
        running(tmp_path / "fra", registry=cluster, data_pinned_max_bytes=500, prefetch_queue_max=4) as fra,
    ):
        await ams.drained()
        images = [await ams.create_active(DATA) for _ in range(2)]
        for image in images:
            await fra.seen(image, status="active")
        await until(lambda: fra.gateway.sync.zones.endpoints("ams"), "the other zone's address")
        fra.gateway.blobs.cache.pin(images[0]["id"], len(DATA), "operator")
        fra.gateway.copies.prefetch.request_fetch(images[0]["id"], len(DATA))
        assert (used(fra, "pinned_bytes"), used(fra, "prefetch_queue")) == (0.8, 0.25)
        assert "zonegw cache unpin" in warning(fra)
        assert await fra.data(images[1]) == DATA


async def test_a_full_quarantine_is_shown_and_refuses_no_write(tmp_path):
    async with running(tmp_path, quarantine_records_max=2, quarantine_max_bytes=1000) as zone:
        with zone.gateway.store.transaction() as txn:
            kept = [zone.gateway.db.quarantine.put(txn, "test", key, DATA, ValueError()) for key in (b"a", b"b", b"c")]
        await zone.create_active(DATA)
        assert kept == [True, True, False]
        assert (used(zone, "quarantine_records"), used(zone, "quarantine_bytes")) == (1, 0.8)
