"""Data of deleted images are removed after a confirmed delete, however late that is known, and only then."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any
from uuid import UUID, uuid4

import pytest

from raftreg.client.client import Client
from tests.harness.copies.deletions import confirmed, holders
from tests.harness.gateway import FORMATS, Zone, running, until
from tests.harness.images_api.imports import imported, method
from tests.harness.images_api.uploads import TO_AMS
from tests.harness.registry import Registry
from tests.harness.registry import until as until_so
from tests.harness.restoring import PROMPT, in_epoch, restorable, zone_of
from tests.harness.stores.data_files import files, no_bytes
from tests.harness.uplink import LossyLink, hold, lose
from zonegw.blobs.evidence import Inquiry
from zonegw.database import schema
from zonegw.database.store import unpack
from zonegw.records import OperationResult, SessionOperation
from zonegw.stores.interface import DEFAULT_STORE

AT_ONCE: dict[str, Any] = {**PROMPT, "more": "[deletion]\nstrangers_delay_h = 0"}
"""Settings of a zone that keeps no data of deleted images."""


def rows(zone: Zone, table: str) -> int:
    return zone.gateway.store.committed().count(table)


async def forgotten(cluster: Registry) -> None:
    """Compact all changes up to now."""
    async with cluster.client() as client:
        made = await client.create_image(attributes={"name": "the newest change"})
        await client.compact(floor=made["revision"])


@pytest.mark.slow
async def test_every_zone_with_data_confirms_their_deletion(fra: Zone, ams: Zone, client: Client) -> None:
    image = await fra.create_active(b"x" * 99, name="n")
    await imported(fra, image, method("copy-image") | {"stores": ["ams"]})
    await fra.drained()
    await ams.seen(image, stores={"fra", "ams"})
    gate = asyncio.Event()
    confirm = ams.gateway.uplink.confirm_deletions

    async def held(numbers: list[int]) -> None:
        await gate.wait()
        await confirm(numbers)

    ams.gateway.uplink.confirm_deletions = held  # type: ignore[method-assign]
    assert await fra.status("DELETE", image["self"]) == 204
    for zone in (fra, ams):
        await no_bytes(zone)

    async def only_ams() -> bool:
        return await holders(client, image) == ["ams"]

    await fra.drained()
    await until_so(only_ams)
    gate.set()
    await confirmed(client, image)
    await until(lambda: rows(ams, "confirmations") == 0, "nothing to be left to say")


async def _never(images: list[Any]) -> Any:
    await asyncio.get_running_loop().create_future()


@pytest.mark.slow
@pytest.mark.parametrize("compacted", [False, True], ids=["in the feed", "past the compaction floor"])
async def test_a_zone_that_was_down_during_a_delete_removes_the_data_when_it_is_back(
    cluster: Registry, client: Client, tmp_path: Path, compacted: bool
) -> None:
    async with running(tmp_path / "fra", registry=cluster, **AT_ONCE) as fra:
        gone, stays = [await fra.create_active(name.encode(), name=name) for name in ("gone", "stays")]
        await fra.drained()
    await client.delete_image(gone["id"], force=True)
    if compacted:
        await forgotten(cluster)
    async with running(tmp_path / "fra", registry=cluster, **AT_ONCE) as fra:
        await fra.drained()
        await until(lambda: len(files(fra)) == 1, "the bytes of the deleted image to go")
        await confirmed(client, gone)
        assert await fra.data(stays) == b"stays"
        assert await fra.status("GET", gone["self"]) == 404
        assert rows(fra, "unseen") == 0
        assert fra.gateway.sync.feed.resyncs == int(compacted)


@pytest.mark.slow
async def test_data_stay_for_a_day_if_a_resync_says_that_their_image_was_deleted(
    cluster: Registry, client: Client, tmp_path: Path
) -> None:
    """As with a delete of a stranger in the changefeed: the answer doesn't say who it was, or the registry is wrong."""
    async with running(tmp_path / "fra", registry=cluster, **PROMPT) as fra:
        image = await fra.create_active(b"precious", name="n")
        await fra.drained()
    await client.delete_image(image["id"], force=True)
    await forgotten(cluster)
    async with running(tmp_path / "fra", registry=cluster, **PROMPT) as fra:
        await fra.drained()
        await until(lambda: rows(fra, "graves") == 1, "the image to be in the trash")
        assert (fra.gateway.sync.feed.resyncs, rows(fra, "unseen"), rows(fra, "garbage")) == (1, 0, 0)
        again = await fra.gateway.data.undelete.undelete(image["id"])
        assert await fra.data({"self": f"/v2/images/{again['uuid']}"}) == b"precious"


@pytest.mark.slow
async def test_a_location_with_an_invalid_key_does_not_stop_the_gateway(
    cluster: Registry, client: Client, tmp_path: Path
) -> None:
    """The registry accepts any string as a key from clients that may write to it."""
    location = {"zone": "fra", "store": DEFAULT_STORE, "key": "not a data key", "size": 1, "status": "active"}
    async with running(tmp_path / "fra", registry=cluster, **AT_ONCE) as fra:
        attributes = {"name": "n", "status": "active", "size": 1, **FORMATS}
        made = await client.create_image(attributes=attributes, locations=[location])
        image = {"id": made["uuid"]}
        await fra.seen(image)  # a new gateway learns of no delete from before its first catalogue
        await client.delete_image(image["id"], force=True)
        await confirmed(client, image)
        await until(lambda: rows(fra, "garbage") == 0, "the row to go")
        assert not fra.gateway.failed.done()


@pytest.mark.slow
async def test_data_are_removed_even_if_the_feed_never_showed_their_upload(
    cluster: Registry, client: Client, tmp_path: Path
) -> None:
    """The image never was in the catalogue: the zone gets the ack, but misses the feed until all changes are
    compacted."""
    async with running(tmp_path / "fra", registry=cluster, **AT_ONCE) as fra:
        await fra.drained()
        fra.gateway.background.cancel("feed")
        image = await fra.create_active(b"bytes", name="n")
        await until(lambda: fra.gateway.db.queue.depth(fra.gateway.store.read()) == 0, "the upload to be acked")
    await client.delete_image(image["id"], force=True)
    await forgotten(cluster)
    async with running(tmp_path / "fra", registry=cluster, **AT_ONCE) as fra:
        await fra.drained()
        await no_bytes(fra)
        await confirmed(client, image)


@pytest.mark.slow
async def test_a_copy_removed_while_the_zone_was_down_is_deleted_after_a_resync_too(
    cluster: Registry, tmp_path: Path
) -> None:
    async with running(tmp_path / "fra", registry=cluster, **AT_ONCE) as fra:
        async with running(tmp_path / "ams", registry=cluster, zone="ams", **AT_ONCE) as ams:
            await ams.drained()
            await fra.drained()
            await fra.gateway.sync.zones.refresh()
            image = await fra.create(name="n", **FORMATS)
            assert await fra.status("PUT", f"{image['self']}/file", data=b"x", headers=TO_AMS) == 204
            await imported(fra, image, method("copy-image") | {"stores": ["fra"]})
            await fra.drained()
            await ams.seen(image, stores={"fra", "ams"})
        assert await fra.status("DELETE", f"/v2/stores/ams/{image['id']}") == 204
        await fra.drained()
        await forgotten(cluster)
        async with running(tmp_path / "ams", registry=cluster, zone="ams", **AT_ONCE) as ams:
            await ams.drained()
            await no_bytes(ams)
            assert await fra.data(image) == b"x"


@pytest.mark.slow
async def test_data_of_images_unknown_to_the_registry_are_kept_and_checked_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The registry is restored from a backup without these images, and their writes are no longer retained."""
    monkeypatch.setattr(Inquiry, "may_offer", lambda *_, **__: False)  # as if the image came from a live zone
    async with (
        restorable(tmp_path) as registry,
        zone_of(registry, tmp_path, queue_retain_h=1e-9) as fra,
    ):
        file = await registry.save()
        image = await fra.create_active(b"bytes", name="n")
        await fra.drained()
        await until(lambda: rows(fra, "retained") == 0, "the writes to be forgotten")
        await registry.restore(file, fra)
        await in_epoch(fra, 3)
        key = UUID(image["id"]).bytes
        await until(
            lambda: fra.gateway.store.committed().row(schema.UNSEEN, key)["fate"] == "unknown", "the registry's word"
        )
        assert [path.read_bytes() for path in files(fra)] == [b"bytes"]
        async with registry.cluster.client() as client:
            assert await fra.data(image) == b"bytes"
            again = {name: image[name] for name in ("name",)}
            location = fra.gateway.store.committed().row(schema.UNSEEN, key)["image"]["locations"][0]
            await client.create_image(uuid=image["id"], attributes=again, locations=[location])
            fra.gateway.blobs.unseen.wake()
            await until(lambda: fra.known(image)["status"] == "queued", "it")
            # The same UUID under another number: this may be another image.
            assert fra.gateway.store.committed().row(schema.UNSEEN, key)["fate"] == "unknown"
        assert [path.read_bytes() for path in files(fra)] == [b"bytes"]


@pytest.mark.slow
async def test_the_deletion_of_an_unsent_image_is_confirmed(cluster: Registry, fra: Zone) -> None:
    gate = hold(fra)
    first = await fra.create(name="what is in flight")
    image = await fra.create_active(b"x", name="n")
    assert await fra.status("DELETE", image["self"]) == 204
    assert len(files(fra)) == 1
    gate.set()
    await fra.drained()
    await no_bytes(fra)
    async with cluster.client() as client:
        await confirmed(client, image)
        assert await fra.status("GET", first["self"]) == 200


class ProtectingLink(LossyLink):
    """The uplink, but another client protects the image just before its delete arrives."""

    def __init__(self, uplink: Any, client: Client, image: dict[str, Any]) -> None:
        super().__init__(uplink, lambda operations: False)
        self._client, self._image = client, image

    async def session_operations(self, session: str, operations: list[SessionOperation]) -> list[OperationResult]:
        results = []
        for operation in operations:  # the delete may share a request with the image's create
            if unpack(operation["payload"] or b"")["op"] == "delete_image":
                await self._client.update_image(self._image["id"], set={"protected": True}, force=True)
            results += await super().session_operations(session, [operation])
        return results


@pytest.mark.slow
async def test_an_image_that_was_protected_before_its_delete_arrived_can_be_downloaded(
    fra: Zone, client: Client
) -> None:
    """The client deletes it before its create is sent."""
    gate = hold(fra)
    await fra.create(name="what is in flight")
    image = await fra.create_active(b"precious", name="n")
    assert await fra.status("DELETE", image["self"]) == 204
    drainer = fra.gateway.sync.drainer
    drainer._link = ProtectingLink(drainer._link, client, image)
    gate.set()
    await until(
        lambda: [row["reason"]["code"] for row in fra.visibly_parked()] == ["protected"], "the delete to be refused"
    )
    assert (rows(fra, "garbage"), rows(fra, "graves")) == (0, 0)
    assert await fra.data(image) == b"precious"


@pytest.mark.slow
async def test_an_image_deleted_before_the_registry_heard_of_it_leaves_no_data_and_never_reaches_it(
    cluster: Registry, client: Client, tmp_path: Path
) -> None:
    async with running(tmp_path / "fra", registry=cluster, **AT_ONCE) as fra:
        await fra.drained()
    async with running(tmp_path / "fra", **AT_ONCE) as fra:
        image = await fra.create_active(b"x", id=str(uuid4()), name="n")
        for n in range(40):  # more than the overlay keeps apart
            assert await fra.rename(image, f"n{n}") == 200
        assert await fra.status("DELETE", image["self"]) == 204
        assert await fra.status("GET", image["self"]) == 404
        await no_bytes(fra)
        assert [rows(fra, table) for table in ("queue", "overlay", "folded", "numbers", "listing", "usage")] == [0] * 6
        assert await fra.status("POST", "/v2/images", json={"id": image["id"]}) == 409
    async with running(tmp_path / "fra", registry=cluster, **AT_ONCE) as fra:
        await fra.drained()
        assert (await client.list_images())["images"] == []


@pytest.mark.slow
async def test_a_delete_is_sent_if_an_older_copy_of_the_database_takes_the_create_for_unsent(
    cluster: Registry, tmp_path: Path
) -> None:
    database, backup = tmp_path / "fra" / "data" / "store" / "data.mdb", tmp_path / "backup.mdb"
    async with running(tmp_path / "fra", registry=cluster) as fra:
        await fra.drained()
    async with running(tmp_path / "fra") as fra:
        image = await fra.create_active(b"x", name="n")
    backup.write_bytes(database.read_bytes())
    async with running(tmp_path / "fra", registry=cluster) as fra:
        await fra.drained()
    database.write_bytes(backup.read_bytes())
    async with running(tmp_path / "fra") as fra:
        assert await fra.status("DELETE", image["self"]) == 204
    async with running(tmp_path / "fra", registry=cluster) as fra:
        await fra.drained_but_parked()
        assert fra.parked()[-1]["write"]["command"]["op"] == "delete_image"


@pytest.mark.slow
async def test_data_of_an_image_that_the_registry_may_have_are_kept_until_it_accepts_the_delete(
    cluster: Registry, client: Client, tmp_path: Path
) -> None:
    """Its create was applied, the answer was lost with the session, and an operator retries the create offline."""
    async with running(tmp_path / "fra", registry=cluster, **AT_ONCE) as fra:
        await fra.drained()
        link = lose(fra, lambda operations: True)
        image = await fra.create_active(b"precious", name="n")
        await until(lambda: link.lost > 0, "the create to be applied")
    async with running(tmp_path / "fra", **AT_ONCE) as fra:
        fra.gateway.sync.drainer._sessions.replace_lost("session_diverged: test")
        await until(lambda: len(fra.visibly_parked()) == 2, "all to be parked")
        await until(lambda: fra.gateway.sync.sessions.parking.step() is None, "the end of the parking")
        with fra.gateway.store.transaction() as txn:
            fra.gateway.db.catalogue.forget(txn, UUID(image["id"]).bytes)  # as if the feed had been late
        await fra.gateway.sync.retries.retry(fra.parked()[0], image["id"])
        assert await fra.status("DELETE", image["self"]) == 204
        assert rows(fra, "garbage") == 0
        assert len(files(fra)) == 1


@pytest.mark.slow
async def test_a_crash_between_a_resync_and_the_check_of_missing_images_leaves_no_data(
    cluster: Registry, client: Client, tmp_path: Path
) -> None:
    async with running(tmp_path / "fra", registry=cluster, **AT_ONCE) as fra:
        image = await fra.create_active(b"x", name="n")
        await fra.drained()
    await client.delete_image(image["id"], force=True)
    await forgotten(cluster)
    async with running(tmp_path / "fra", registry=cluster, **AT_ONCE) as fra:
        fra.gateway.uplink.standings = _never  # type: ignore[method-assign]
        await fra.drained()
        await until(lambda: rows(fra, "unseen") == 1, "the image to be missed")
        assert len(files(fra)) == 1
    async with running(tmp_path / "fra", registry=cluster, **AT_ONCE) as fra:
        await no_bytes(fra)
        await confirmed(client, image)


@pytest.mark.slow
async def test_data_of_an_image_outside_the_tenant_set_are_removed_only_after_its_deletion(
    cluster: Registry, client: Client, tmp_path: Path
) -> None:
    """The feed no longer contains the image, so the registry is asked regularly."""
    async with running(tmp_path / "fra", registry=cluster, tenants=["demo"], **AT_ONCE) as fra:
        image = await fra.create_active(b"bytes", name="n")
        await fra.drained()
        await client.update_image(image["id"], {"owner": "other"}, force=True)
        await until(lambda: rows(fra, "unseen") == 1, "the image to leave the catalogue")
        fra.gateway.blobs.unseen.wake()
        key = UUID(image["id"]).bytes
        await until(
            lambda: fra.gateway.store.committed().row(schema.UNSEEN, key)["fate"] == "live", "the registry's word"
        )
        assert await fra.status("GET", image["self"]) == 404
        assert len(files(fra)) == 1
        await client.delete_image(image["id"], force=True)
        fra.gateway.blobs.unseen.wake()
        await no_bytes(fra)
        await confirmed(client, image)
