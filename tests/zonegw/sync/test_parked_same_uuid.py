"""Parked writes and staged data of an image never reach another image with the same UUID."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path
from uuid import UUID, uuid4

import pytest

from raftreg.client.client import Client
from tests.harness.gateway import FORMATS, running, until
from tests.harness.parked import lost_chain, operator, parked_positions, retry
from tests.harness.registry import Registry, registry
from tests.harness.restoring import in_epoch, restorable, zone_of
from tests.harness.uplink import hold
from zonegw.cli import main as cli
from zonegw.database import schema
from zonegw.database.store import u64


async def test_an_upload_never_reaches_another_image_of_the_same_zone_with_the_same_uuid(
    cluster: Registry, client: Client, tmp_path: Path
) -> None:
    """This zone has no image numbers, by which it would recognize its own image."""
    uuid = str(uuid4())
    await client.register_zone("fra", all_projects=True)
    async with running(tmp_path / "fra") as fra:
        image = await fra.create(id=uuid, name="ours", **FORMATS)
        await fra.upload(image, b"ours")
        assert image.get("os_glance_v1_id") is None
    theirs = {"name": "theirs", "visibility": "public", **FORMATS}
    await client.create_image(uuid=uuid, home_zone="fra", attributes=theirs)
    async with running(tmp_path / "fra", registry=cluster) as fra:
        await fra.drained_but_parked()
        assert [row["reason"]["code"] for row in fra.parked()] == ["uuid_taken", "image_not_found"]
        registered = await client.get_image(uuid)
        assert (registered["name"], registered["status"]) == ("theirs", "queued")


@pytest.mark.slow
async def test_writes_of_others_never_follow_a_parked_create_with_the_same_uuid(tmp_path: Path) -> None:
    """Alice's create is parked, since Bob has an image with this UUID. Bob's writes must not reach Alice's image."""
    async with registry(tmp_path) as cluster, contextlib.AsyncExitStack() as zones:
        fra, ams = [
            await zones.enter_async_context(running(tmp_path / name, registry=cluster, zone=name))
            for name in ("fra", "ams")
        ]
        for zone in (fra, ams):
            await zone.drained()
        gate = hold(fra)
        uuid = str(uuid4())
        mine = await fra.create(id=uuid, name="alice", **FORMATS)
        await ams.create(user="bob", id=uuid, name="bob", **FORMATS)
        await ams.drained()
        gate.set()
        await fra.drained_but_parked()
        await until(lambda: fra.known(mine)["owner"] == "other", "Bob's image in fra")
        community = {"op": "replace", "path": "/visibility", "value": "community"}
        assert await fra.patch(mine, community, user="bob") == 409
        assert await fra.status("DELETE", mine["self"], user="bob") == 409
        ((position, _),) = parked_positions(fra)
        done = await retry(fra, position, new_uuid=True)
        await fra.drained()
        assert (await fra.get(f"/v2/images/{done['uuid']}"))["visibility"] == "shared"


@pytest.mark.slow
async def test_no_part_of_a_long_chain_reaches_another_image_with_the_same_uuid(
    cluster: Registry, client: Client, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """The registry refuses its create again."""
    uuid, small = str(uuid4()), {"park_batch_max": 3}
    async with running(tmp_path / "fra", registry=cluster) as zone:
        await zone.drained()
    async with running(tmp_path / "fra", **small) as zone:
        await lost_chain(zone, 6, id=uuid)
    await client.create_image(uuid=uuid, attributes={"name": "theirs", "owner": "other", **FORMATS})
    async with running(tmp_path / "fra", **small) as zone:
        zone.gateway.sync.retries.retry_all("session_lost")
        await until(lambda: zone.gateway.sync.retries.current_job() is None, "the end of the retries")
        assert zone.parked() == []
    async with running(tmp_path / "fra", registry=cluster, **small) as zone:
        for _ in range(2):
            await zone.drained_but_parked()
            first = parked_positions(zone)[0][0]
            assert [behind for _, behind in parked_positions(zone)] == [None] + [first] * 7
            other = await client.get_image(uuid)
            assert (other["name"], other["status"]) == ("theirs", "queued")
            retry_all = ["retry", "--all", "--reason", "uuid_taken", "--config", str(tmp_path / "fra" / "zonegw.toml")]
            assert await asyncio.to_thread(cli.main, ["parked", *retry_all]) == 5
            assert "1 creates stay parked" in capsys.readouterr().out
            await until(lambda: zone.gateway.sync.retries.current_job() is None, "the end of the retries")


@pytest.mark.slow
@pytest.mark.parametrize("created_in", ["registry", "zone"])
async def test_a_parked_update_reaches_no_other_image_after_a_restore_of_the_registry(
    tmp_path: Path, created_in: str
) -> None:
    """The backup lacks the image, and another client creates one with its UUID: at the registry, or in this zone while
    it is cut off."""
    async with restorable(tmp_path) as reg:
        async with zone_of(reg, tmp_path) as zone:
            await zone.drained()
            file = await reg.save()
            image = await zone.create(name="old")
            await zone.drained()
            if created_in == "zone":
                with zone.gateway.store.transaction() as txn:  # otherwise the zone creates the image again
                    assert zone.gateway.db.queue.prune(txn, under_pressure=True)
        async with running(tmp_path / "fra") as zone:
            assert await zone.rename(image, "ours") == 200
        async with reg.cluster.client() as client:
            await client.update_image(image["id"], set={"name": "newer"}, force=True)
        async with zone_of(reg, tmp_path) as zone:
            await zone.drained_but_parked()
            ((position, _),) = parked_positions(zone)
        await reg.stop()
        await reg.start_from(file)
        if created_in == "registry":
            async with reg.cluster.client() as client:
                await client.create_image(uuid=image["id"], attributes={"name": "theirs", "owner": "other"})
        async with zone_of(reg, tmp_path) as zone:
            await in_epoch(zone, 3)
            if created_in == "zone":
                await zone.gone(image)
        async with running(tmp_path / "fra") as zone:
            if created_in == "zone":
                await zone.create(user="bob", id=image["id"], name="theirs")
            with pytest.raises(RuntimeError, match="another image with the UUID"):
                await operator(zone, "POST", f"/parked/{position}/retry")
        async with zone_of(reg, tmp_path) as zone, reg.cluster.client() as client:
            await zone.drained_but_parked()
            zone.gateway.sync.retries.retry_all("conflict")
            await until(lambda: zone.gateway.sync.retries.current_job() is None, "the end of the retries")
            await zone.drained_but_parked()
            assert (await client.get_image(image["id"]))["name"] == "theirs"


@pytest.mark.slow
async def test_staged_data_of_a_discarded_image_don_t_become_those_of_another_one_with_its_uuid(
    cluster: Registry, client: Client, tmp_path: Path
) -> None:
    uuid = str(uuid4())
    async with running(tmp_path, registry=cluster) as zone:
        await zone.drained()
    async with running(tmp_path) as zone:
        image = await zone.create(id=uuid, name="ours", **FORMATS)
        headers = {"Content-Type": "application/octet-stream"}
        assert await zone.status("PUT", f"{image['self']}/stage", data=b"data", headers=headers) == 204
    created = await client.create_image(uuid=uuid, attributes={"name": "theirs", "owner": "other", **FORMATS})
    async with running(tmp_path, registry=cluster) as zone:
        await zone.drained_but_parked()
        await zone.seen(image, name="theirs")
        await client.delete_image(created["number"])
        await until(lambda: zone.known(image) is None or zone.known(image)["name"] != "theirs", "the delete")
        assert uuid in zone.gateway.activity.staged  # the other image's tombstone is not for them
        discard = f"/parked/{parked_positions(zone)[0][0]}/discard"
        with pytest.raises(RuntimeError, match="would delete image data"):
            await operator(zone, "POST", discard)
        await operator(zone, "POST", discard, yes=True)
        assert uuid not in zone.gateway.activity.staged


@pytest.mark.slow
@pytest.mark.parametrize("where", ["file", "stage"])
async def test_an_upload_that_was_begun_for_a_discarded_image_does_not_end_in_another_one_with_its_uuid(
    cluster: Registry, client: Client, tmp_path: Path, where: str
) -> None:
    uuid, headers, go_on = str(uuid4()), {"Content-Type": "application/octet-stream"}, asyncio.Event()

    async def slow() -> AsyncIterator[bytes]:
        yield b"da"
        await go_on.wait()
        yield b"ta"

    async with running(tmp_path, registry=cluster) as zone:
        await zone.drained()
        gate = hold(zone)
        image = await zone.create(id=uuid, name="ours", **FORMATS)
        upload = asyncio.create_task(zone.status("PUT", f"{image['self']}/{where}", data=slow(), headers=headers))
        await until(lambda: zone.gateway.activity.transfer(uuid) is not None, "the upload")
        await client.create_image(uuid=uuid, attributes={"name": "theirs", "owner": "demo", **FORMATS})
        gate.set()
        await zone.drained_but_parked()
        await operator(zone, "POST", f"/parked/{parked_positions(zone)[0][0]}/discard")
        await zone.seen(image, name="theirs")
        go_on.set()
        assert await upload == 409
        assert uuid not in zone.gateway.activity.staged
        assert (await client.get_image(uuid))["status"] == "queued"


@pytest.mark.slow
async def test_staged_data_follow_an_image_that_is_created_again(
    cluster: Registry, client: Client, tmp_path: Path
) -> None:
    uuid, headers = str(uuid4()), {"Content-Type": "application/octet-stream"}
    async with running(tmp_path, registry=cluster) as zone:
        await zone.drained()
    async with running(tmp_path) as zone:
        image = await zone.create(id=uuid, name="ours", **FORMATS)
        assert await zone.status("PUT", f"{image['self']}/stage", data=b"data", headers=headers) == 204
    active = {"status": "active", "size": 1, "checksum": "0" * 32, "os_hash_algo": "sha512", "os_hash_value": "0" * 128}
    place = {"zone": "ams", "store": "default", "key": "a" * 32, "size": 1, "md5": "0" * 32, "sha512": "0" * 128}
    theirs = {"name": "theirs", "owner": "other", **FORMATS, **active}
    await client.create_image(uuid=uuid, attributes=theirs, locations=[place])
    async with running(tmp_path, registry=cluster) as zone:
        await zone.drained_but_parked()
        await until(
            lambda: zone.gateway.db.catalogue.has_uuid_collision(zone.gateway.store.read(), uuid), "the other image"
        )
        await zone.gateway.importing.imports._discard_useless()
        again = (await retry(zone, parked_positions(zone)[0][0], new_uuid=True))["uuid"]
        self = f"/v2/images/{again}"
        assert await zone.status("POST", f"{self}/import", json={"method": {"name": "glance-direct"}}) == 202
        await zone.seen({"id": again}, status="active")
        assert await zone.data({"self": self}) == b"data"


@pytest.mark.slow
async def test_staged_data_of_an_image_that_vanished_are_not_those_of_a_new_one_with_its_uuid(
    cluster: Registry, tmp_path: Path
) -> None:
    async with running(tmp_path, registry=cluster) as zone:
        image = await zone.create(name="ours", **FORMATS)
        headers = {"Content-Type": "application/octet-stream"}
        assert await zone.status("PUT", f"{image['self']}/stage", data=b"data", headers=headers) == 204
        await zone.drained()
        await until(lambda: zone.gateway.db.catalogue.is_settled(zone.gateway.store.read(), image["id"]), "the feed")
    async with running(tmp_path) as zone:  # only a partitioned zone accepts the UUID again
        assert image["id"] in zone.gateway.activity.staged
        with zone.gateway.store.transaction() as txn:
            assert zone.gateway.db.catalogue.forget(txn, UUID(image["id"]).bytes)  # as a resync does
        await zone.create(user="bob", id=image["id"], name="theirs", **FORMATS)
        assert image["id"] not in zone.gateway.activity.staged


@pytest.mark.slow
async def test_writes_whose_create_is_damaged_reach_no_other_image(
    cluster: Registry, client: Client, tmp_path: Path
) -> None:
    uuid = str(uuid4())
    async with running(tmp_path / "fra", registry=cluster) as zone:
        await zone.drained()
    async with running(tmp_path / "fra") as zone:
        await lost_chain(zone, 1, id=uuid)
        (first, _), *_ = parked_positions(zone)
        with zone.gateway.store.transaction() as txn:
            txn.put("parked", u64(first), b"damaged")
        assert zone.gateway.db.quarantine.quarantine_invalid_rows(schema.PARKED, zone.gateway.sync.retries.check)
    await client.create_image(uuid=uuid, attributes={"name": "theirs", "owner": "other", **FORMATS})
    async with running(tmp_path / "fra", registry=cluster) as zone:
        await zone.seen({"id": uuid})
        assert len(zone.parked()) == 2
        with pytest.raises(RuntimeError, match="another image with the UUID"):
            await retry(zone, parked_positions(zone)[0][0])
        zone.gateway.sync.retries.retry_all("session_lost")
        await until(lambda: zone.gateway.sync.retries.current_job() is None, "the end of the retries")
        await zone.drained_but_parked()
        other = await client.get_image(uuid)
        assert (other["name"], other["status"]) == ("theirs", "queued")
