"""Parked writes: retried in order and never twice, retried under a new UUID, or discarded with their dependents."""

import asyncio
import json
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest

from raftreg.client.client import Client
from tests.harness.gateway import FORMATS, running, until
from tests.harness.parked import create_with_taken_uuid, lost_chain, operator, parked_positions, retry
from tests.harness.registry import Registry
from tests.harness.restoring import in_epoch, restorable, zone_of
from zonegw.cli import main as cli
from zonegw.database.write_queue import PendingWrite, Session
from zonegw.errors import Conflict
from zonegw.operators.parked_writes import ParkedWrites
from zonegw.sync.drainer import Drainer


async def conflicting(cluster: Registry, directory: Path, renames: int = 1, **limits: Any) -> dict[str, Any]:
    """An image that this zone and another client renamed while the zone was offline."""
    async with running(directory, registry=cluster) as zone, cluster.client() as client:
        await zone.drained()
        image = await zone.create(name="old", min_ram=1)
        await zone.drained()
    async with running(directory, **limits) as zone:
        for n in range(renames):
            assert await zone.rename(image, f"ours-{n}") == 200
        assert await zone.patch(image, {"op": "replace", "path": "/min_ram", "value": 7}) == 200
    async with cluster.client() as client:
        await client.update_image(image["id"], set={"name": "theirs"}, force=True)
    return image


@pytest.mark.slow
@pytest.mark.parametrize(("renames", "limits"), [(3, {}), (40, {"park_batch_max": 4})], ids=["short", "long"])
async def test_a_retried_update_overrides_the_conflicting_value_and_retries_its_dependents_in_order(
    cluster: Registry, tmp_path: Path, renames: int, limits: dict[str, Any]
) -> None:
    """The long chain has more updates than the overlay keeps separately, and than one transaction parks."""
    image = await conflicting(cluster, tmp_path / "fra", renames=renames, **limits)
    async with running(tmp_path / "fra", registry=cluster, **limits) as zone, cluster.client() as client:
        await zone.drained_but_parked()
        first = parked_positions(zone)[0][0]
        assert parked_positions(zone) == [(first, None), *((first + n, first) for n in range(1, renames + 1))]
        assert (await zone.get(image["self"]))["name"] == "theirs"
        assert (await retry(zone, first))["retried"] == renames + 1
        registered = await client.get_image(image["id"])
        assert (registered["name"], registered["min_ram"]) == (f"ours-{renames - 1}", 7)
        assert zone.parked() == []
        await zone.drained()


@pytest.mark.slow
async def test_a_dependent_write_is_not_retried_or_discarded_alone(cluster: Registry, tmp_path: Path) -> None:
    await conflicting(cluster, tmp_path / "fra")
    async with running(tmp_path / "fra", registry=cluster) as zone:
        await zone.drained_but_parked()
        (first, _), (second, _) = parked_positions(zone)
        for verb in ("retry", "discard"):
            with pytest.raises(RuntimeError, match=f"depends on position {first}"):
                await operator(zone, "POST", f"/parked/{second}/{verb}")
        with pytest.raises(RuntimeError, match="no write is parked at position 99"):
            await operator(zone, "POST", "/parked/99/retry")
        shown = await operator(zone, "GET", f"/parked/{first}")
        assert [row["write"]["position"] for row in shown["chain"]] == [second]
        assert shown["registered"]["name"] == "theirs"
        assert (await operator(zone, "POST", f"/parked/{first}/discard"))["discarded"] == 1
        await zone.drained()
        assert zone.parked() == []


@pytest.mark.slow
async def test_an_image_whose_uuid_was_taken_gets_a_new_one_everywhere(cluster: Registry, tmp_path: Path) -> None:
    image = await create_with_taken_uuid(cluster, tmp_path / "fra")
    async with running(tmp_path / "fra", registry=cluster) as zone, cluster.client() as client:
        await zone.drained_but_parked()
        first = parked_positions(zone)[0][0]
        assert [behind for _, behind in parked_positions(zone)] == [None, first, first, first]
        with pytest.raises(RuntimeError, match="--new-uuid"):
            await operator(zone, "POST", f"/parked/{first}/retry")
        done = await retry(zone, first, new_uuid=True)
        await zone.drained()
        renamed = await zone.get(f"/v2/images/{done['uuid']}")
        assert (renamed["name"], renamed["status"], renamed["tags"]) == ("second", "active", ["nightly"])
        assert await zone.data(renamed) == b"second's"
        assert await zone.status("GET", renamed["self"], user="bob") == 200
        registered = await client.get_image(done["uuid"])
        assert registered["number"] == renamed["os_glance_v1_id"] == image["os_glance_v1_id"]
        assert (await zone.get(image["self"]))["name"] == "first"
        assert zone.parked() == []
        assert sorted(await zone.names()) == ["first", "second"]


@pytest.mark.slow
async def test_a_chain_waits_for_room_in_the_queue_and_is_retried_as_a_whole(cluster: Registry, tmp_path: Path) -> None:
    """The queue takes fewer writes than the chain has."""
    small: dict[str, Any] = {"queue_depth_max": 5, "retry_delay_max_s": 0.2}
    async with running(tmp_path / "fra", registry=cluster) as zone:
        await zone.drained()
    async with running(tmp_path / "fra") as zone:
        image = await lost_chain(zone, 6)
    async with running(tmp_path / "fra", **small) as zone:
        await zone.create(name="other")
        zone.gateway.sync.retries.retry_all("session_lost")
        with pytest.raises(RuntimeError, match="session_lost are being retried"):
            await operator(zone, "POST", "/parked/retry", reason="conflict")
        with pytest.raises(RuntimeError, match="queue is full"):
            await retry(zone, parked_positions(zone)[0][0])
        assert len(zone.parked()) == 8
    async with running(tmp_path / "fra", registry=cluster, **small) as zone:
        await until(lambda: zone.gateway.sync.retries.current_job() is None, "the end of the retries")
        await zone.drained()
        assert zone.parked() == []
        assert await zone.data(image) == b"data"


@pytest.mark.slow
async def test_a_chain_is_neither_retried_nor_discarded_before_all_of_it_is_parked(
    cluster: Registry, tmp_path: Path
) -> None:
    """Its other writes would reach the image behind newer ones, or another image."""
    async with running(tmp_path, registry=cluster) as zone:
        await zone.drained()
    async with running(tmp_path, park_batch_max=2, retry_delay_max_s=0.1) as zone:
        image, gateway = await zone.create(name="n"), zone.gateway
        for n in range(6):
            assert await zone.rename(image, f"n{n}") == 200
        gateway.sync.sessions.replace_lost("test")
        assert gateway.sync.sessions.parking.step() is not None
        head = zone.parked()[0]
        parked = ParkedWrites(
            gateway.images,
            gateway.sync.retries,
            gateway.activity,
            gateway.blobs.ledger.garbage,
            gateway.sync.feed.wait_until_current,
        )
        for attempt in (gateway.sync.retries.retry(head, image["id"]), parked.discard(head["write"]["position"])):
            with pytest.raises(Conflict, match="still being parked"):
                await attempt
        assert len(zone.parked()) < 7
        gateway.sync.retries.retry_all("session_lost")
        await until(lambda: gateway.sync.retries.current_job() is None, "the end of the retries")
        assert zone.parked() == []
        assert (await zone.get(image["self"]))["name"] == "n5"


@pytest.mark.slow
async def test_a_create_is_not_discarded_while_its_upload_is_unanswered(
    cluster: Registry, client: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The process ended between the answers to both. Alone, the upload could later reach the other image."""
    uuid = str(uuid4())
    async with running(tmp_path, registry=cluster) as zone:
        await zone.drained()
    async with running(tmp_path) as zone:
        await zone.upload(await zone.create(id=uuid, name="ours", **FORMATS), b"data")
    await client.create_image(uuid=uuid, attributes={"name": "theirs", "owner": "other", **FORMATS})
    settle = Drainer._settle

    async def first_only(self: Drainer, session: Session, batch: list[PendingWrite], results: list[Any]) -> None:
        await settle(self, session, batch[:1], results[:1])
        await asyncio.Event().wait()

    with monkeypatch.context() as patched:
        patched.setattr(Drainer, "_settle", first_only)
        async with running(tmp_path, registry=cluster) as zone:
            await until(lambda: len(zone.visibly_parked()) == 1, "the refused create")
    async with running(tmp_path) as zone:
        ((first, _),) = parked_positions(zone)
        with pytest.raises(RuntimeError, match="has yet to respond"):
            await operator(zone, "POST", f"/parked/{first}/discard")
        with pytest.raises(Conflict, match="has yet to respond"):
            await zone.gateway.sync.retries.retry(zone.parked()[0], str(uuid4()))
    async with running(tmp_path, registry=cluster) as zone:
        await zone.drained_but_parked()
        assert parked_positions(zone) == [(first, None), (first + 1, first)]


@pytest.mark.slow
async def test_an_unanswered_upload_follows_its_refused_create_after_a_restore_of_the_registry(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The process ended between the answers to both. The zone had no image numbers."""
    uuid, settle = str(uuid4()), Drainer._settle
    async with restorable(tmp_path) as reg:
        async with running(tmp_path / "fra") as zone:
            await zone.upload(await zone.create(id=uuid, name="ours", **FORMATS), b"data")
        async with reg.cluster.client() as client:
            await client.register_zone("fra", all_projects=True)
            await client.create_image(uuid=uuid, attributes={"name": "theirs", "owner": "other", **FORMATS})
        file = await reg.save()

        async def first_only(self: Drainer, session: Session, batch: list[PendingWrite], results: list[Any]) -> None:
            await settle(self, session, batch[:1], results[:1])
            await asyncio.Event().wait()

        with monkeypatch.context() as patched:
            patched.setattr(Drainer, "_settle", first_only)
            async with running(tmp_path / "fra", registry=reg.cluster) as zone:
                await until(lambda: len(zone.visibly_parked()) == 1, "the refused create")
        await reg.stop()
        await reg.start_from(file)
        async with zone_of(reg, tmp_path) as zone, reg.cluster.client() as client:
            await in_epoch(zone, 3)
            ((first, _), (second, behind)) = parked_positions(zone)
            assert (second, behind) == (first + 1, first)
            other = await client.get_image(uuid)
            assert (other["name"], other["status"]) == ("theirs", "queued")


@pytest.mark.slow
async def test_writes_retried_together_delete_no_image_that_was_changed_since(
    cluster: Registry, client: Client, tmp_path: Path
) -> None:
    """After the loss of the session the image was back, and in use."""
    async with running(tmp_path, registry=cluster) as zone:
        await zone.drained()
        images = [await zone.create(name=name) for name in ("used", "unused")]
        await zone.drained()
    async with running(tmp_path) as zone:
        for image in images:
            assert await zone.status("DELETE", image["self"]) == 204
        zone.gateway.sync.sessions.replace_lost("test")
        await until(lambda: len(zone.visibly_parked()) == 2, "the parked deletes")
    async with running(tmp_path, registry=cluster) as zone:
        await zone.drained_but_parked()
        assert await zone.rename(images[0], "changed") == 200
        await zone.drained_but_parked()
        zone.gateway.sync.retries.retry_all("session_lost")
        await until(lambda: zone.gateway.sync.retries.current_job() is None, "the end of the retries")
        await zone.drained_but_parked()
        assert [image["name"] for image in (await client.list_images())["images"]] == ["changed"]
        await retry(zone, parked_positions(zone)[0][0])
        assert (await client.list_images())["images"] == []


async def test_an_image_takes_no_more_changes_than_can_be_retried_together(tmp_path: Path) -> None:
    async with running(tmp_path, image_writes_max=20) as zone:
        image = await zone.create(name="n")
        for n in range(19):
            assert await zone.rename(image, f"n{n}") == 200
        assert await zone.rename(image, "late") == 503
        assert (await zone.get(image["self"]))["name"] == "n18"
        assert await zone.status("DELETE", image["self"]) == 204


@pytest.mark.slow
async def test_discarding_an_image_with_data_needs_confirmation_and_removes_the_data(
    cluster: Registry, tmp_path: Path
) -> None:
    await create_with_taken_uuid(cluster, tmp_path / "fra")
    async with running(tmp_path / "fra", registry=cluster) as zone:
        await zone.drained_but_parked()
        first = parked_positions(zone)[0][0]
        with pytest.raises(RuntimeError, match="--yes"):
            await operator(zone, "POST", f"/parked/{first}/discard")
        assert zone.gateway.blobs.own_stores.local.used_bytes == len(b"second's")
        assert (await operator(zone, "POST", f"/parked/{first}/discard", yes=True))["discarded"] == 4
        await until(lambda: zone.gateway.blobs.own_stores.local.used_bytes == 0, "the bytes to be removed")
        assert zone.parked() == []
        await zone.drained()
        assert await zone.names() == ["first"]


@pytest.mark.slow
async def test_data_that_a_registered_image_may_own_are_not_removed_while_the_registry_is_away(
    cluster: Registry, tmp_path: Path
) -> None:
    await create_with_taken_uuid(cluster, tmp_path / "fra")
    async with running(tmp_path / "fra", registry=cluster) as zone:
        await zone.drained_but_parked()
        first = parked_positions(zone)[0][0]
    async with running(tmp_path / "fra") as zone:
        await operator(zone, "POST", f"/parked/{first}/discard", yes=True)
        assert zone.parked() == []
        assert zone.gateway.blobs.own_stores.local.used_bytes == len(b"second's")
    async with running(tmp_path / "fra", registry=cluster) as zone:
        await until(lambda: zone.gateway.blobs.own_stores.local.used_bytes == 0, "the bytes to be removed")


@pytest.mark.slow
async def test_operators_list_show_retry_and_discard_on_the_command_line(
    cluster: Registry, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    directory = tmp_path / "fra"
    image = await conflicting(cluster, directory)
    settings = ["--config", str(directory / "zonegw.toml")]
    async with running(directory, registry=cluster) as zone:
        await zone.drained_but_parked()
        first = str(parked_positions(zone)[0][0])

        async def said(code: int, *arguments: str) -> str:
            assert await asyncio.to_thread(cli.main, ["parked", *arguments, *settings]) == code
            captured = capsys.readouterr()
            return captured.err if code else captured.out

        assert "conflict" in await said(0, "show", first)
        assert "no write is parked at position 99" in await said(1, "discard", "99")
        nothing = await said(0, "retry", "--all")
        assert "nothing is parked for session_lost" in nothing
        assert "parked for other reasons: conflict (1). Choose them with --reason CODE" in nothing
        assert parked_positions(zone)
        assert "The registry has applied" in await said(0, "retry", "--all", "--reason", "conflict", "--yes")
        await zone.drained()
        assert parked_positions(zone) == []
        assert "--new-uuid needs a position" in await said(2, "retry", "--all", "--new-uuid")
        await zone.drained()
    await conflicting_again(cluster, directory, image)
    assert cli.main(["parked", "list", *settings]) == 0
    assert "conflict" in capsys.readouterr().out
    assert cli.main(["parked", "list", "--limit", "1", "--json", *settings]) == 0
    (row,) = json.loads(capsys.readouterr().out)
    assert row["write"]["uuid"] == image["id"]
    position = str(row["write"]["position"])
    assert cli.main(["parked", "show", position, *settings]) == 1
    assert "needs the running gateway" in capsys.readouterr().err
    async with running(directory, registry=cluster):
        assert f"retried: 1 writes of image {image['id']}" in await said(0, "retry", position, "--yes")


async def conflicting_again(cluster: Registry, directory: Path, image: dict[str, Any]) -> None:
    async with running(directory) as zone:
        assert await zone.rename(image, "ours, once more") == 200
    async with cluster.client() as client:
        await client.update_image(image["id"], set={"name": "theirs, once more"}, force=True)
    async with running(directory, registry=cluster) as zone:
        await zone.drained_but_parked()
