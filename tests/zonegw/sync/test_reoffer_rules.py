"""Rules of a rewind: conflicts, refusals, several restores, sessions and numbers."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest

from raftreg import errors
from raftreg.client.client import Client
from raftreg.protocol import wire
from tests.harness.gateway import Zone, running, until
from tests.harness.restoring import Restorable, files, garbage, in_epoch, parked, restorable, zone_of
from tests.harness.uplink import HeldLink, fence, hold
from zonegw.database import schema
from zonegw.records import Handshake, HandshakeAnswer

pytestmark = pytest.mark.slow  # a cluster and its restore for each; `test_reoffers` has a quick one for all
BLOB = b"image data"


@pytest.fixture
async def registry(tmp_path: Path) -> AsyncIterator[Restorable]:
    async with restorable(tmp_path) as one:
        yield one


@pytest.fixture
async def zone(registry: Restorable, tmp_path: Path) -> AsyncIterator[Zone]:
    async with zone_of(registry, tmp_path) as one:
        yield one


def reoffered(zone: Zone) -> list[int]:
    """Number of writes in each rewind."""
    return [reoffer["writes"] for reoffer in zone.gateway.status.document()["reoffers"]]


async def drain_error(zone: Zone, words: str) -> None:
    await until(lambda: words in (zone.gateway.sync.drainer.problem.text or ""), f"the drainer to say: {words}")


# -- changes of other clients --------------------------------------------------------------------------------------


async def test_rewound_writes_conflict_with_changes_in_the_new_epoch_like_pending_writes(
    registry: Restorable, tmp_path: Path
) -> None:
    """The conflict table of the gateway design holds for writes that were acked before the restore. This zone's own
    earlier writes never conflict, although their base versions are from the lost epoch."""
    image: dict[str, dict[str, Any]] = {}
    async with zone_of(registry, tmp_path) as zone:
        for name in ("both", "other attribute", "deleted", "protected", "ours alone", "pending"):
            image[name] = await zone.create_active(BLOB, name=name)
        assert await zone.rename(image["ours alone"], "before the backup") == 200
        await zone.drained()
        file = await registry.save()
        for n in range(2):  # the second one's base version is higher than any version in the backup
            for name in ("both", "other attribute", "ours alone"):
                if (name, n) != ("both", 0):
                    assert await zone.rename(image[name], f"ours {n}") == 200
            if n == 0:
                assert await zone.patch(image["both"], {"op": "replace", "path": "/min_disk", "value": 5}) == 200
            await zone.drained()
        assert await zone.rename(image["deleted"], "ours") == 200
        await zone.drained()
        await registry.stop(zone)
        for name in ("pending", "ours alone"):
            assert await zone.rename(image[name], "ours, pending") == 200
        assert await zone.status("DELETE", image["protected"]["self"]) == 204
    await registry.start_from(file)
    async with registry.cluster.client() as client:
        theirs: dict[str, dict[str, Any]] = {
            "both": {"name": "theirs"}, "other attribute": {"min_ram": 7}, "pending": {"name": "theirs"},
            "protected": {"protected": True},
        }  # fmt: skip
        for name, change in theirs.items():
            await client.update_image(image[name]["id"], set=change, force=True)
        await client.delete_image(image["deleted"]["id"], force=True)
    async with zone_of(registry, tmp_path) as zone:
        await in_epoch(zone, 3)
        assert parked(zone) == [
            (image["both"]["id"], "update_image", "conflict"),
            (image["deleted"]["id"], "update_image", "image_deleted"),
            (image["pending"]["id"], "update_image", "conflict"),
            (image["protected"]["id"], "delete_image", "protected"),
        ]
        shown = {name: await zone.get(image[name]["self"]) for name in image if name != "deleted"}
        assert (shown["both"]["name"], shown["pending"]["name"]) == ("theirs", "theirs")
        assert shown["both"]["min_disk"] == 5
        assert (shown["other attribute"]["name"], shown["other attribute"]["min_ram"]) == ("ours 1", 7)
        assert shown["ours alone"]["name"] == "ours, pending"
        assert reoffered(zone) == [7]
        # The delete was refused, so the data are kept.
        assert await zone.data(image["protected"]) == BLOB


async def bind(client: Client, number: int) -> None:
    """Another gateway restores an image with this number first."""
    session = await fence(client, "ams-1")
    create = {"op": "create_image", "uuid": str(uuid4()), "attributes": {}, "home_zone": "ams", "number": number}
    operation = {"sequence": 1, "previous_hash": wire.CHAIN_START, "payload": wire.pack(create)}
    results: list[Any] = [*await client.session_operations(session, [operation], gateway="ams-1")]
    assert results[0]["ok"]["result"]["ok"]["number"] == number


async def test_a_rewound_create_whose_number_or_uuid_is_taken_is_parked_and_keeps_its_data(
    registry: Restorable, tmp_path: Path
) -> None:
    file = await registry.save()
    async with zone_of(registry, tmp_path) as zone:
        formats = {"disk_format": "raw", "container_format": "bare"}
        images = [await zone.create(name=name, **formats) for name in ("number", "uuid", "fine")]
        await zone.drained()
        for image in images:  # each by itself: it names its image by number and UUID
            await zone.upload(image, BLOB)
        await zone.drained()
        before = files([zone])
        await registry.stop(zone)
    await registry.start_from(file)
    async with registry.cluster.client() as client:
        await bind(client, images[0]["os_glance_v1_id"])
        await client.create_image(uuid=images[1]["id"], attributes={"name": "theirs", "visibility": "public"})
    async with zone_of(registry, tmp_path) as zone:
        await in_epoch(zone, 3)
        assert parked(zone) == [
            (images[0]["id"], "create_image", "number_taken"),
            (images[1]["id"], "create_image", "uuid_taken"),
            (images[0]["id"], "update_image", "image_mismatch"),
            (images[1]["id"], "update_image", "image_mismatch"),
        ]
        assert files([zone]) == before
        assert (await zone.get(images[0]["self"]))["os_glance_parked"] is True
        assert await zone.data(images[0]) == BLOB
        assert (await zone.get(images[1]["self"]))["name"] == "theirs"
        found = await registry.images()
        assert found[images[2]["id"]]["status"] == "active"
        assert (found[images[1]["id"]]["status"], found[images[1]["id"]]["locations"]) == ("queued", [])


async def test_refused_writes_are_not_rewound(zone: Zone, registry: Restorable) -> None:
    """One update was parked, another one was refused to its client. The restored registry would accept both and must
    get neither."""
    async with registry.cluster.client() as client:
        image = await zone.create(name="old")
        await zone.drained()
        created = await client.create_image(attributes={"name": "of nobody", "visibility": "public", "owner": "demo"})
        foreign = {"self": f"/v2/images/{created['uuid']}"}
        await until(
            lambda: zone.gateway.db.catalogue.is_used(zone.gateway.store.committed(), created["uuid"]), "the image"
        )
        file = await registry.save()
        await registry.stop(zone)
        assert await zone.rename(image, "ours") == 200
        await registry.cluster.start("a")
        await client.update_image(image["id"], set={"name": "theirs"}, force=True)
        await client.update_image(created["uuid"], set={"protected": True}, force=True)
        await zone.drained()
        assert parked(zone) == [(image["id"], "update_image", "conflict")]
        assert await zone.status("DELETE", foreign["self"]) == 403
        later = await zone.create(name="later")
        await zone.drained()
        await registry.restore(file, zone)
        await in_epoch(zone, 3)
        assert reoffered(zone) == [1]
        assert parked(zone) == [(image["id"], "update_image", "conflict")]
        images = await registry.images()
        assert (images[image["id"]]["name"], images[later["id"]]["name"]) == ("old", "later")
        assert created["uuid"] in images


@pytest.mark.parametrize("changed", [True, False])
async def test_a_write_from_before_two_restores_replaces_no_value_from_between_them(
    registry: Restorable, tmp_path: Path, changed: bool
) -> None:
    async with zone_of(registry, tmp_path) as zone:
        image = await zone.create(name="old")
        await zone.drained()
        first = await registry.save()
    async with running(tmp_path / "fra") as zone:
        for name in ("ours", "ours too"):
            assert await zone.rename(image, name) == 200
    await registry.restore(first)
    if changed:
        async with registry.cluster.client() as client:
            await client.update_image(image["id"], set={"name": "theirs"}, force=True)
    await registry.restore(await registry.save("second"))
    async with zone_of(registry, tmp_path) as zone:
        await in_epoch(zone, 5)
        codes = [code for _, _, code in parked(zone)]
        name = (await registry.images())[image["id"]]["name"]
        assert (name, codes) == (("theirs", ["conflict", "parked_behind"]) if changed else ("ours too", []))


async def test_an_image_created_and_deleted_after_the_backup_is_deleted_again(zone: Zone, registry: Restorable) -> None:
    """An image whose data were removed after its delete is deleted in the new epoch as well."""
    older = await zone.create_active(BLOB, name="older")
    kept = await zone.create_active(BLOB, name="kept")
    await zone.drained()
    file = await registry.save()
    newer = await zone.create_active(BLOB, name="newer")
    await zone.drained()
    for image in (older, newer):
        assert await zone.status("DELETE", image["self"]) == 204
    await zone.drained()
    await registry.restore(file, zone)
    await in_epoch(zone, 3)
    assert parked(zone) == []
    assert await zone.names() == ["kept"]
    assert set(await registry.images()) == {kept["id"]}
    async with registry.cluster.client() as client:
        with pytest.raises(errors.ImageDeleted) as deleted:
            await client.get_image(newer["id"])
    assert deleted.value.details["number"] == newer["os_glance_v1_id"]
    assert await zone.data(kept) == BLOB


async def test_data_of_a_rewound_image_are_removed_only_after_its_acknowledged_delete(
    zone: Zone, registry: Restorable
) -> None:
    """Its create is pending and unsent again, like that of a new image. But other zones knew the image, and the
    registry may refuse the delete."""
    file = await registry.save()
    image = await zone.create_active(BLOB, name="lost")
    await zone.drained()
    gate = hold(zone)
    await registry.restore(file, zone)
    await until(lambda: reoffered(zone) == [2], "the rewind")
    held = files([zone])
    assert await zone.status("DELETE", image["self"]) == 204
    assert garbage(zone) == 0
    gate.set()
    await in_epoch(zone, 3)
    assert held
    await until(lambda: files([zone]) == {}, "the bytes to go")
    assert (await registry.images(), parked(zone)) == ({}, [])


class SilentLink(HeldLink):
    """The uplink, but the handshake is answered only after `gate` is set."""

    async def open_session(self, handshake: Handshake) -> HandshakeAnswer:
        await self._gate.wait()
        answer: HandshakeAnswer = await self._uplink.open_session(handshake)
        return answer


async def test_the_catalogue_enters_an_epoch_only_after_missing_writes_are_in_the_overlay(
    zone: Zone, registry: Restorable
) -> None:
    """Otherwise readers would miss acknowledged writes for a moment, because the feed arrives before the handshake."""
    file = await registry.save()
    image = await zone.create_active(BLOB, name="lost")
    await zone.drained()
    gate = asyncio.Event()
    zone.gateway.sync.drainer._sessions._link = SilentLink(zone.gateway.uplink, gate)
    await registry.restore(file, zone)
    await until(
        lambda: "must wait for this gateway's session handshake" in (zone.gateway.sync.feed.problem.text or ""),
        "the feed to wait",
    )
    assert zone.gateway.db.catalogue.epoch(zone.gateway.store.committed()) == 1
    assert await zone.data(image) == BLOB
    gate.set()
    await in_epoch(zone, 3)
    assert await zone.data(image) == BLOB


# -- several restores, and wrong ones -----------------------------------------------------------------------------


async def test_two_restores_in_a_row_lose_nothing(zone: Zone, registry: Restorable) -> None:
    """The backup of epoch 1, then one of epoch 3, then the first one again."""
    images = [await zone.create_active(BLOB, name="0")]
    await zone.drained()
    first = await registry.save("first")

    async def write(name: str) -> None:
        images.append(await zone.create_active(BLOB, name=name))
        assert await zone.rename(images[0], f"renamed {name}") == 200

    await write("1")
    await zone.drained()
    await registry.restore(first, zone)
    await in_epoch(zone, 3)
    second = await registry.save("second")
    await write("2")
    await zone.drained()
    for file, epoch in ((second, 5), (first, 6)):
        await registry.stop(zone)
        await write(f"pending in {epoch}")
        await registry.start_from(file, epoch=epoch)
        await in_epoch(zone, epoch)
        found = await registry.images()
        assert {image["number"]: uuid for uuid, image in found.items()} == {
            image["os_glance_v1_id"]: image["id"] for image in images
        }
        assert all(image["status"] == "active" for image in found.values())
        assert found[images[0]["id"]]["name"] == f"renamed pending in {epoch}"
        assert parked(zone) == []
    assert reoffered(zone) == [3, 3, 9]
    assert zone.gateway.status.document()["sessions_lost"] == []


async def test_a_gateway_refuses_a_registry_of_an_older_epoch(zone: Zone, registry: Restorable) -> None:
    """The same backup is restored again, under the same epoch number and under an older one. The gateway works offline
    and joins once the epoch is newer."""
    file = await registry.save()
    image = await zone.create_active(BLOB, name="lost")
    await zone.drained()
    await registry.restore(file, zone, epoch=4)
    await in_epoch(zone, 4)
    for epoch, error in ((4, "peers were rolled back"), (3, "restore it once more with --epoch 5 or higher")):
        await registry.restore(file, zone, epoch=epoch)
        await drain_error(zone, error)
        offline = await zone.create_active(BLOB, name=f"while it waits {epoch}")
        assert await zone.data(image) == BLOB
        assert await registry.images() == {}
    status = zone.gateway.status.document()
    assert (status["parked"], status["sessions_lost"], reoffered(zone)) == (0, [], [2])
    await registry.restore(file, zone, epoch=5)
    await in_epoch(zone, 5)
    assert (await registry.images())[offline["id"]]["number"] == offline["os_glance_v1_id"]
    assert reoffered(zone) == [2, 2]
    assert sorted(await zone.names()) == ["lost", "while it waits 3", "while it waits 4"]


async def test_a_gateway_whose_store_is_older_than_the_backup_is_fenced_in_a_new_epoch_too(
    zone: Zone, registry: Restorable
) -> None:
    """The registry has a different operation under the same sequence: nothing is rewound, and all writes are parked."""
    await zone.create(name="a")
    await zone.drained()
    file = await registry.save()
    await zone.create(name="b")
    await zone.drained()
    await registry.stop(zone)
    with zone.gateway.store.transaction() as txn:
        first, _ = next(txn.scan("retained"))
        txn.put_row("retained", first, txn.row(schema.RETAINED, first) | {"hash": bytes(16)})
    await registry.start_from(file)
    await in_epoch(zone, 3)
    status = zone.gateway.status.document()
    assert "operation 1 of the session is another one" in status["sessions_lost"][0]["reason"]
    assert [(op, code) for _, op, code in parked(zone)] == [("create_image", "session_lost")]
    assert reoffered(zone) == []


# -- sessions -----------------------------------------------------------------------------------------------------


async def test_sessions_that_began_after_the_backup_are_rewound_completely(zone: Zone, registry: Restorable) -> None:
    """The session was lost after the backup: its drained writes return, and then those of the next session."""
    old = await zone.create(name="in the backup")
    await zone.drained()
    file = await registry.save()
    image = await zone.create(name="0")
    assert await zone.rename(image, "1") == 200
    await zone.drained()
    async with registry.cluster.client() as client:
        await fence(client)
    zone.gateway.sync.drainer._link_changed(True)
    await until(lambda: bool(zone.gateway.status.document()["sessions_lost"]), "the session to be lost")
    await until(lambda: zone.gateway.db.ids.on_hand(zone.gateway.store.read()) > 0, "IDs of the next session")
    assert await zone.rename(image, "2") == 200
    newer = await zone.create(name="newer")
    await zone.drained()
    await registry.restore(file, zone)
    await in_epoch(zone, 3)
    assert reoffered(zone) == [4]
    found = await registry.images()
    assert {one["id"]: one["os_glance_v1_id"] for one in (old, image, newer)} == {
        uuid: one["number"] for uuid, one in found.items()
    }
    assert found[image["id"]]["name"] == "2"
    assert parked(zone) == []


# -- numbers ------------------------------------------------------------------------------------------------------


async def test_an_image_numbered_by_the_lost_registry_keeps_its_number(zone: Zone, registry: Restorable) -> None:
    file = await registry.save()
    await registry.stop(zone)
    with zone.gateway.store.transaction() as txn:
        zone.gateway.db.ids.seal(txn, "for a test")
    image = await zone.create(name="without a number")
    assert image["os_glance_v1_id"] is None
    assert await zone.rename(image, "renamed") == 200
    await registry.cluster.start("a")
    await zone.drained()
    number = (await zone.get(image["self"]))["os_glance_v1_id"]
    assert number is not None
    await registry.restore(file, zone)
    await in_epoch(zone, 3)
    found = (await registry.images())[image["id"]]
    assert (found["number"], found["name"]) == (number, "renamed")


async def test_known_numbers_above_the_skipped_range_raise_the_next_number(zone: Zone, registry: Restorable) -> None:
    """The gateway holds a block whose numbers must not be issued in the new epoch."""
    file = await registry.save()
    beyond = 30_000_000
    await registry.stop(zone)
    with zone.gateway.store.transaction() as txn:
        zone.gateway.db.ids.seal(txn, "for a test")
        zone.gateway.db.ids.add(txn, beyond, beyond + 9, 1)
    image = await zone.create(name="of a block that was lost")
    await registry.start_from(file)
    await in_epoch(zone, 3)
    assert (await registry.images())[image["id"]]["number"] == image["os_glance_v1_id"] == beyond
    async with registry.cluster.client() as client:
        assert (await client.create_image(attributes={}))["number"] > beyond + 9


# -- retention ----------------------------------------------------------------------------------------------------


async def test_writes_no_longer_retained_are_reported_and_the_others_return(
    registry: Restorable, tmp_path: Path
) -> None:
    async with zone_of(registry, tmp_path, queue_retain_max_writes=2) as zone:
        file = await registry.save()
        images = []
        for n in range(5):
            images.append(await zone.create(name=f"{n}"))
            await zone.drained()
        store = zone.gateway.store
        await until(lambda: store.read().count("retained") == 2, "the older ones to be pruned")
        await registry.restore(file, zone)
        await in_epoch(zone, 3)
        assert sorted(image["name"] for image in (await registry.images()).values()) == ["3", "4"]
        (reoffer,) = zone.gateway.status.document()["reoffers"]
        assert (reoffer["writes"], reoffer["missing"]) == (2, 3)
        for _ in range(2):  # a second scrape counts nothing again
            status = zone.gateway.status
            metrics = (await zone.gateway.machine.metrics.render(status.FIGURES, status.figures())).decode()
            assert "zonegw_reoffered_total 2.0" in metrics
            assert "zonegw_reoffers_missing_total 3.0" in metrics
