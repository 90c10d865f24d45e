"""Zones as stores: data are uploaded, imported and copied to other zones, and removed from single ones."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest

from raftreg.client.client import Client
from tests.harness.gateway import FORMATS, OCTETS, Zone, running, until
from tests.harness.images_api.imports import BLOB, imported, job_is_over, last_message, method, staged, start
from tests.harness.images_api.uploads import TO_AMS
from tests.harness.parked import parked_positions, retry
from tests.harness.registry import Registry
from tests.harness.stores.data_files import files, no_bytes
from tests.harness.uplink import hold
from tests.harness.uploads import written
from zonegw.errors import DataUnavailable, GatewayError, StorageFull
from zonegw.stores.interface import Stored, mint_key

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("limits", [{"store_probe_keep_s": 1e-6}])
async def test_zones_are_listed_as_stores_and_the_own_zone_is_the_default(fra: Zone, ams: Zone) -> None:
    rows = (await fra.get("/v2/info/stores"))["stores"]
    assert [(row["id"], row.get("default"), row["reachable"]) for row in rows] == [
        ("fra", "true", "true"), ("ams", None, "true"),
    ]  # fmt: skip
    assert await fra.status("GET", "/v2/info/stores/detail") == 403
    details = (await fra.get("/v2/info/stores/detail", user="root"))["stores"]
    assert [row["type"] for row in details] == ["file", "zone"]
    assert details[0]["properties"]["data_dir"] == str(fra.gateway.blobs.own_stores.local.directory)
    await ams.close()
    rows = (await fra.get("/v2/info/stores"))["stores"]
    assert [row["reachable"] for row in rows] == ["true", "false"]


async def test_an_upload_for_another_zones_store_goes_there_and_nowhere_else(fra: Zone, ams: Zone) -> None:
    image = await fra.create(name="n", **FORMATS)
    assert await fra.status("PUT", f"{image['self']}/file", data=BLOB, headers=TO_AMS) == 204
    shown = await fra.get(image["self"])
    assert (shown["status"], shown["size"], shown["stores"]) == ("active", len(BLOB), "ams")
    assert files(fra) == []
    await ams.seen(image, status="active", stores={"ams"})
    assert await ams.data(image) == BLOB
    assert await fra.data(image) == BLOB
    assert ams.gateway.store.read().count("deposits") == 0  # the image has them
    assert await ams.status("DELETE", image["self"]) == 204
    await no_bytes(ams)


async def test_an_upload_to_an_unknown_or_unreachable_store_is_refused(fra: Zone, ams: Zone) -> None:
    image = await fra.create(name="n", **FORMATS)
    unknown = OCTETS | {"X-Image-Meta-Store": "nowhere"}
    assert await fra.status("PUT", f"{image['self']}/file", data=b"x", headers=unknown) == 400
    await ams.close()
    async with fra.ask("PUT", f"{image['self']}/file", data=b"x", headers=TO_AMS) as answer:
        assert answer.status == 503
        assert "zone ams" in await answer.text()
    assert (await fra.get(image["self"]))["status"] == "queued"
    await no_bytes(fra)
    assert fra.gateway.store.read().count("uploads") == 0


@pytest.mark.parametrize("limits", [{"data_store_max_bytes": 1000}])
async def test_an_upload_to_a_full_store_of_another_zone_fails_with_507_and_leaves_nothing(
    fra: Zone, ams: Zone
) -> None:
    image = await fra.create(name="n", **FORMATS)
    assert await fra.status("PUT", f"{image['self']}/file", data=BLOB, headers=TO_AMS) == 507
    assert (await fra.get(image["self"]))["status"] == "queued"
    await no_bytes(ams)


async def test_an_interrupted_upload_leaves_nothing_in_the_other_zone(fra: Zone, ams: Zone) -> None:
    image = await fra.create(name="n", **FORMATS)
    begun = asyncio.Event()

    async def body() -> AsyncIterator[bytes]:
        yield BLOB
        begun.set()
        await asyncio.Event().wait()

    upload = asyncio.create_task(fra.status("PUT", f"{image['self']}/file", data=body(), headers=TO_AMS))
    await begun.wait()
    await until(lambda: bool(files(ams)), "the data to arrive")
    upload.cancel()
    await no_bytes(ams)
    await until(lambda: fra.gateway.store.committed().count("uploads") == 0, "the note of the upload to go")
    assert (await fra.get(image["self"]))["status"] == "queued"


@pytest.mark.release
async def test_remote_uploads_that_a_crash_left_unregistered_are_withdrawn(cluster: Registry, tmp_path: Path) -> None:
    """The crash happens between the other zone's response and the transaction that gives the data to an image."""

    async with running(tmp_path / "ams", registry=cluster, zone="ams") as ams:
        await ams.drained()
        async with running(tmp_path / "fra", registry=cluster) as fra:
            await fra.drained()
            await fra.gateway.sync.zones.refresh()
            placed = await written(fra, BLOB, "ams")
            assert ams.gateway.blobs.own_stores.local.exists(placed["key"])
        async with running(tmp_path / "fra", registry=cluster):
            await no_bytes(ams)


async def test_only_the_sender_can_withdraw_a_remote_upload_and_only_before_an_image_owns_it(
    fra: Zone, ams: Zone
) -> None:
    image = await fra.create(name="n", **FORMATS)
    assert await fra.status("PUT", f"{image['self']}/file", data=BLOB, headers=TO_AMS) == 204
    shown = await ams.seen(image, stores={"ams"})
    key = shown["locations"][0]["key"]
    await fra.gateway.machine.blobs.link.client.withdraw("ams", key)
    own = await ams.create_active(b"x")
    own_key = (await ams.seen(own))["locations"][0]["key"]
    await fra.gateway.machine.blobs.link.client.withdraw("ams", own_key)
    assert ams.gateway.blobs.own_stores.local.exists(key)
    assert ams.gateway.blobs.own_stores.local.exists(own_key)


async def test_a_staged_image_is_imported_to_all_stores_at_once(fra: Zone, ams: Zone, client: Client) -> None:
    image = await staged(fra, BLOB)
    shown = await imported(fra, image, method("glance-direct") | {"all_stores": True})
    assert (shown["status"], shown["stores"]) == ("active", "ams,fra")
    await ams.seen(image, stores={"fra", "ams"})
    assert await ams.data(image) == BLOB
    assert ams.gateway.blobs.cache.misses == 0
    await fra.drained()
    assert (await client.get_image(image["id"]))["version"] == 2


@pytest.mark.parametrize(("must_succeed", "limits"), [(True, {"import_outage_max_s": 0.3}), (False, {})])
async def test_an_unreachable_store_fails_the_import_unless_partial_success_is_allowed(
    fra: Zone, ams: Zone, must_succeed: bool
) -> None:
    image = await staged(fra, BLOB)
    await ams.close()
    body = method("glance-direct") | {"stores": ["ams", "fra"], "all_stores_must_succeed": must_succeed}
    shown = await imported(fra, image, body)
    assert shown["os_glance_failed_import"] == "ams"
    assert shown["status"] == ("queued" if must_succeed else "active")
    assert shown.get("stores") == (None if must_succeed else "fra")
    if must_succeed:
        await no_bytes(fra)
    else:
        assert await fra.data(image) == BLOB


async def test_an_image_is_copied_to_another_zone_and_from_there(fra: Zone, ams: Zone) -> None:
    image = await fra.create_active(BLOB, name="n")
    assert await start(fra, image, method("copy-image") | {"stores": ["fra"]}) == 400
    shown = await imported(fra, image, method("copy-image") | {"stores": ["ams"]})
    assert (shown["status"], shown["stores"]) == ("active", "ams,fra")
    await ams.seen(image, stores={"fra", "ams"})
    assert await ams.data(image) == BLOB
    assert await start(fra, image, method("copy-image") | {"all_stores": True}) == 202
    other = await ams.create_active(BLOB[:1000], name="other")
    await fra.seen(other, status="active")
    shown = await imported(fra, other, method("copy-image"))
    assert shown["stores"] == "ams,fra"
    assert len(files(fra)) == 2
    await ams.seen(other, stores={"fra", "ams"})


async def test_a_copy_with_a_wrong_checksum_is_discarded(fra: Zone, ams: Zone) -> None:
    image = await fra.create_active(BLOB, name="n")
    fra.gateway.blobs.reader._in_zone = lambda source: source.data  # it verifies nothing
    (path,) = files(fra)
    path.write_bytes(BLOB[:-1] + bytes([BLOB[-1] ^ 1]))
    shown = await imported(fra, image, method("copy-image") | {"stores": ["ams"]})
    assert (shown["stores"], shown["os_glance_failed_import"]) == ("fra", "ams")
    assert "is corrupt" in await last_message(fra, image)  # after the order has failed, fra reads the data itself
    await no_bytes(ams)


@pytest.mark.release
async def test_a_copy_is_removed_by_its_zone_after_the_registry_removed_the_location(
    fra: Zone, ams: Zone, cluster: Registry
) -> None:
    image = await fra.create_active(BLOB, name="n", protected=True)
    assert await fra.status("DELETE", f"/v2/stores/fra/{image['id']}") == 403
    assert await fra.status("DELETE", f"/v2/stores/ams/{image['id']}") == 404
    await imported(fra, image, method("copy-image") | {"stores": ["ams"]})
    await fra.drained()
    await ams.seen(image, stores={"fra", "ams"})
    await cluster.stop("a")
    await fra.wait_degraded()
    assert await fra.status("DELETE", f"/v2/stores/ams/{image['id']}") == 204
    assert (await fra.get(image["self"]))["stores"] == "fra"
    assert len(files(ams)) == 1
    await cluster.start("a")
    await no_bytes(ams)
    assert len(files(fra)) == 1
    assert await ams.data(image) == BLOB


@pytest.mark.release
async def test_data_reach_another_zone_while_the_registry_is_away(fra: Zone, ams: Zone, cluster: Registry) -> None:
    await cluster.stop("a")
    await fra.wait_degraded()
    image = await fra.create(name="n", **FORMATS)
    assert await fra.status("PUT", f"{image['self']}/file", data=BLOB, headers=TO_AMS) == 204
    assert await fra.data(image) == BLOB
    doomed = await fra.create(name="doomed", **FORMATS)
    assert await fra.status("PUT", f"{doomed['self']}/file", data=b"x", headers=TO_AMS) == 204
    assert await fra.status("DELETE", doomed["self"]) == 204
    await until(lambda: len(files(ams)) == 1, "the bytes of the image that the registry never had to go")
    await cluster.start("a")
    await ams.seen(image, stores={"ams"})
    assert await ams.data(image) == BLOB


async def test_locations_are_shown_where_configured_to_clients_whose_policy_allows_it(
    cluster: Registry, tmp_path: Path
) -> None:
    async with (
        running(tmp_path / "ams", registry=cluster, zone="ams") as ams,
        running(tmp_path / "fra", registry=cluster, images="show_locations = true") as fra,
    ):
        for zone in (ams, fra):
            await zone.drained()
            await zone.gateway.sync.zones.refresh()
        image = await fra.create_active(BLOB, name="n", visibility="community")
        await imported(fra, image, method("copy-image") | {"stores": ["ams"]})
        for user in ("alice", "root"):
            located = await fra.get(image["self"], user=user)
            assert [place["metadata"]["store"] for place in located["locations"]] == ["fra", "ams"]
            assert located["direct_url"] == located["locations"][0]["url"] == files(fra)[0].as_uri()
            assert located["locations"][1]["url"].startswith("zonegw://ams/default/")
        await ams.seen(image, status="active")
        for hidden in (await fra.get(image["self"], user="bob"), await ams.get(image["self"])):
            assert not {"locations", "direct_url"} & hidden.keys()


async def test_data_that_arrive_after_their_withdrawal_are_not_kept(fra: Zone, ams: Zone) -> None:
    """Nobody can ask a sender that died, so the receiver must remember the withdrawal."""

    async def body() -> AsyncIterator[bytes]:
        yield b"late"

    image, key = await fra.create(name="n"), mint_key()
    await fra.gateway.machine.blobs.link.client.withdraw("ams", key)
    with pytest.raises(DataUnavailable):
        await fra.gateway.machine.blobs.link.client.write("ams", key, image["id"], body())
    await no_bytes(ams)


async def test_data_that_are_still_arriving_are_withdrawn_later(fra: Zone, ams: Zone) -> None:
    begun, goes_on = asyncio.Event(), asyncio.Event()

    async def body() -> AsyncIterator[bytes]:
        yield b"first"
        begun.set()
        await goes_on.wait()
        yield b"last"

    image, key = await fra.create(name="n"), mint_key()
    writing = asyncio.create_task(fra.gateway.machine.blobs.link.client.write("ams", key, image["id"], body()))
    await begun.wait()
    await until(lambda: ams.gateway.store.committed().count("uploads") == 1, "the data to come in")
    with pytest.raises(DataUnavailable):
        await fra.gateway.machine.blobs.link.client.withdraw("ams", key)
    goes_on.set()
    assert (await writing).size == len(b"firstlast")
    await fra.gateway.machine.blobs.link.client.withdraw("ams", key)
    await no_bytes(ams)


async def test_data_in_another_zone_follow_an_image_that_was_created_again(
    fra: Zone, ams: Zone, client: Client
) -> None:
    """Its UUID had been taken."""
    gate, uuid = hold(fra), str(uuid4())
    image = await fra.create(id=uuid, name="n", visibility="community", **FORMATS)
    assert await fra.status("PUT", f"{image['self']}/file", data=BLOB, headers=TO_AMS) == 204
    await client.create_image(uuid=uuid, attributes={"name": "first", "visibility": "public"})
    gate.set()
    await fra.drained_but_parked()
    uuid = (await retry(fra, parked_positions(fra)[0][0], new_uuid=True))["uuid"]
    again = {"id": uuid, "self": f"/v2/images/{uuid}"}
    await ams.seen(again, status="active")
    assert await ams.data(again) == BLOB
    await client.delete_image(uuid, force=True)
    await ams.gone(again)
    await no_bytes(ams)


async def test_a_late_withdrawal_takes_no_data_from_an_image_that_was_undeleted(
    cluster: Registry, tmp_path: Path
) -> None:
    more = "[deletion]\ndelay_h = 1\n"
    async with (
        running(tmp_path / "ams", registry=cluster, zone="ams", more=more) as ams,
        running(tmp_path / "fra", registry=cluster) as fra,
    ):
        for zone in (ams, fra):
            await zone.drained()
            await zone.gateway.sync.zones.refresh()
        image = await fra.create(name="n", visibility="community", **FORMATS)
        assert await fra.status("PUT", f"{image['self']}/file", data=BLOB, headers=TO_AMS) == 204
        await ams.seen(image, status="active")
        key = ams.known(image)["locations"][0]["key"]
        async with cluster.client() as client:
            await client.delete_image(image["id"], force=True)
        await ams.gone(image)
        made = await ams.gateway.data.undelete.undelete(image["id"])
        await ams.drained()
        with contextlib.suppress(GatewayError):
            await fra.gateway.machine.blobs.link.client.withdraw("ams", key)
        await until(lambda: ams.gateway.store.committed().count("garbage") == 0, "the garbage to be looked at")
        assert await ams.data({"self": f"/v2/images/{made['uuid']}"}) == BLOB


async def test_data_of_images_that_a_zone_does_not_see_count_as_owned_and_are_removed_with_them(
    cluster: Registry, client: Client, tmp_path: Path
) -> None:
    """The zone serves other tenants."""
    settings: dict[str, Any] = {"tenants": ["other"], "remote_uploads_max": 1}
    settings["more"] = "[deletion]\nstrangers_delay_h = 0\n"
    async with (
        running(tmp_path / "ams", registry=cluster, zone="ams", **settings) as ams,
        running(tmp_path / "fra", registry=cluster) as fra,
    ):
        for zone in (ams, fra):
            await zone.drained()
            await zone.gateway.sync.zones.refresh()
        uploads, ids = ams.gateway.copies.remote_uploads, []
        for _ in range(3):
            image = await fra.create(name="n", **FORMATS)
            assert await fra.status("PUT", f"{image['self']}/file", data=BLOB, headers=TO_AMS) == 204
            await fra.drained()
            ids.append(image["id"])
            await uploads.query_owners()
            uploads._recounted_at = float("-inf")
        await client.delete_image(ids[0], force=True)
        await uploads.query_owners()
        await until(lambda: len(files(ams)) == 2, "the data of the deleted image to go")


async def test_the_delay_for_deleted_data_that_a_zone_does_not_see_is_running_time(
    cluster: Registry, client: Client, tmp_path: Path
) -> None:
    async with (
        running(tmp_path / "ams", registry=cluster, zone="ams", tenants=["other"]) as ams,
        running(tmp_path / "fra", registry=cluster) as fra,
    ):
        for zone in (ams, fra):
            await zone.drained()
            await zone.gateway.sync.zones.refresh()
        uploads = ams.gateway.copies.remote_uploads
        image = await fra.create(name="n", **FORMATS)
        assert await fra.status("PUT", f"{image['self']}/file", data=BLOB, headers=TO_AMS) == 204
        await fra.drained()
        await uploads.query_owners()
        await client.delete_image(image["id"], force=True)
        await uploads.query_owners()
        ams.gateway.db.catalogue.now_us = lambda: 1 << 52
        await uploads.query_owners()
        assert ams.gateway.store.read().count("garbage") == 0
        assert len(files(ams)) == 1
        ams.gateway.db.running_clock._started -= ams.gateway.config.deletion.strangers_delay_h * 3600
        await uploads.query_owners()
        await no_bytes(ams)


async def test_a_copy_for_an_image_that_was_deleted_meanwhile_is_withdrawn(fra: Zone, ams: Zone) -> None:
    begun, goes_on = asyncio.Event(), asyncio.Event()
    write = ams.gateway.blobs.own_stores.local.write

    async def held(key: str, body: AsyncIterator[bytes], size: int | None = None) -> Stored:
        stored = await write(key, body)
        begun.set()
        await goes_on.wait()
        return stored

    ams.gateway.blobs.own_stores.local.write = held  # type: ignore[method-assign]
    image = await fra.create_active(b"x", name="n")
    assert await start(fra, image, method("copy-image") | {"stores": ["ams"]}) == 202
    await begun.wait()
    assert await fra.status("DELETE", image["self"]) == 204
    goes_on.set()
    await until(lambda: job_is_over(fra, image), "the import to end")
    await no_bytes(ams)
    await no_bytes(fra)
    await until(lambda: fra.gateway.store.read().count("far_garbage") == 0, "the confirmation of the removal")


async def test_an_import_to_zones_that_do_not_answer_is_refused_at_once(fra: Zone, ams: Zone) -> None:
    image = await fra.create_active(BLOB, name="n")
    await ams.close()
    async with fra.ask("POST", f"{image['self']}/import", json=method("copy-image") | {"stores": ["ams"]}) as answer:
        assert answer.status == 503
        assert "zone ams" in await answer.text()
        assert answer.headers["Retry-After"]
    assert (await fra.get(image["self"])).get("os_glance_importing_to_stores", "") == ""


async def test_a_remote_upload_that_was_altered_on_the_way_is_not_used(fra: Zone, ams: Zone) -> None:
    write = ams.gateway.blobs.own_stores.local.write

    async def spoiled(key: str, body: AsyncIterator[bytes], size: int | None = None) -> Stored:
        async def zeroed() -> AsyncIterator[bytes]:
            async for piece in body:
                yield bytes(len(piece))

        return await write(key, zeroed())

    ams.gateway.blobs.own_stores.local.write = spoiled  # type: ignore[method-assign]
    image = await fra.create(name="n", **FORMATS)
    assert await fra.status("PUT", f"{image['self']}/file", data=BLOB, headers=TO_AMS) == 503
    assert (await fra.get(image["self"]))["status"] == "queued"
    await no_bytes(ams)


async def test_removing_both_copies_at_the_same_time_leaves_one(fra: Zone, ams: Zone, client: Client) -> None:
    image = await fra.create_active(BLOB, name="n")
    await imported(fra, image, method("copy-image") | {"stores": ["ams"]})
    await fra.drained()
    keys = {row["zone"]: row["key"] for row in (await ams.seen(image, stores={"fra", "ams"}))["locations"]}
    gate = hold(fra)
    assert await fra.status("DELETE", f"/v2/stores/ams/{image['id']}") == 204
    await client.update_image(image["id"], remove_locations=[keys["fra"]])
    gate.set()
    await fra.drained_but_parked()
    assert (await client.get_image(image["id"]))["locations"][0]["key"] == keys["ams"]
    await no_bytes(fra)
    assert await fra.data(image) == BLOB
    parked = fra.parked()
    assert [row["reason"]["code"] for row in parked] == ["invalid"]


@pytest.mark.parametrize("limits", [{"prune_batch_max": 2}])
async def test_rows_of_remote_uploads_are_deleted_in_bounded_steps_after_an_image_owns_them(
    fra: Zone, ams: Zone
) -> None:
    for n in range(3):
        image = await fra.create(name=f"{n}", **FORMATS)
        assert await fra.status("PUT", f"{image['self']}/file", data=b"x", headers=TO_AMS) == 204
    await ams.seen(image, stores={"ams"})
    for _ in range(3):
        ams.gateway.copies.remote_uploads.forget_owned()
    assert ams.gateway.store.read().count("deposits") == 0
    assert len(files(ams)) == 3


@pytest.mark.parametrize("limits", [{"remote_uploads_max_bytes": 100}])
async def test_a_zone_takes_a_bounded_amount_of_data_that_no_image_owns(
    fra: Zone, ams: Zone, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("zonegw.copies.remote_uploads._RECOUNT_S", 0)

    async def body(size: int) -> AsyncIterator[bytes]:
        for _ in range(size):
            yield b"x"

    image = await fra.create(name="n", **FORMATS)
    write = fra.gateway.machine.blobs.link.client.write
    await write("ams", mint_key(), image["id"], body(60))
    with pytest.raises(StorageFull):
        await write("ams", mint_key(), image["id"], body(60))
    assert await fra.status("PUT", f"{image['self']}/file", data=b"x" * 40, headers=TO_AMS) == 204
    await ams.seen(image, stores={"ams"})
    await write("ams", mint_key(), image["id"], body(40))
    with pytest.raises(StorageFull):
        await write("ams", mint_key(), image["id"], body(1))
    assert len(files(ams)) == 3
    await ams.gateway.copies.remote_uploads.query_owners()
    assert "zone fra has 100 of 100 bytes" in ams.gateway.status.document()["errors"]["limits"]


@pytest.mark.parametrize("limits", [{"remote_uploads_max_bytes": 100}])
async def test_uploads_of_a_zone_that_run_at_the_same_time_have_one_bound(fra: Zone, ams: Zone) -> None:
    begun, go_on = [], asyncio.Event()

    async def body(number: int) -> AsyncIterator[bytes]:
        yield b"x"
        begun.append(number)
        await go_on.wait()
        yield b"x" * 39

    image = await fra.create(name="n", **FORMATS)
    write = fra.gateway.machine.blobs.link.client.write
    uploads = [asyncio.create_task(write("ams", mint_key(), image["id"], body(number))) for number in range(5)]
    await until(lambda: len(begun) == 5, "all uploads to begin")
    go_on.set()
    results = await asyncio.gather(*uploads, return_exceptions=True)
    assert sum(not isinstance(result, BaseException) for result in results) <= 2
    assert {type(result) for result in results if isinstance(result, BaseException)} == {StorageFull}
    await until(lambda: len(files(ams)) <= 2, "the bytes that were refused at their end to go")
