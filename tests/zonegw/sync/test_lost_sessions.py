"""Writes of a lost session are parked, and retried together: without duplicates, and over nothing newer."""

import contextlib
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any, cast

import pytest

from raftreg.client.client import Client
from tests.harness.gateway import Zone, running, seed_block, until
from tests.harness.parked import operator, parked_positions, retry, retry_lost
from tests.harness.registry import Registry
from tests.harness.uplink import PROMPT_RETRIES, fence, hold, lose
from zonegw.records import Image


@contextlib.asynccontextmanager
async def lost(cluster: Registry, directory: Path, client: Client) -> AsyncIterator[tuple[Zone, list[dict[str, Any]]]]:
    """A zone with a lost session and three images. The first two, of which the second has data, were applied without a
    response; the third was not."""
    async with running(directory, registry=cluster) as zone:
        await zone.drained()
    async with running(directory) as zone:
        images = [await zone.create(name="applied"), await zone.create_active(b"kept", name="filled")]
    async with running(directory, registry=cluster) as zone:
        link = lose(zone, lambda operations: True)
        await until(lambda: link.lost > 0, "the creates to be applied")
        images.append(await zone.create(name="never sent"))
        await fence(client)
        zone.gateway.sync.drainer._link = zone.gateway.uplink
        await until(lambda: len(zone.visibly_parked()) == 4, f"all to be parked: {zone.gateway.status.document()}")
        await zone.drained_but_parked()
        await until(lambda: zone.gateway.db.catalogue.count(zone.gateway.store.committed()) == 2, "the feed to tell")
        yield zone, images


@pytest.mark.slow
async def test_writes_of_a_lost_session_are_retried_together_without_duplicates(
    client: Client, cluster: Registry, tmp_path: Path
) -> None:
    async with lost(cluster, tmp_path / "fra", client) as (zone, images):
        before = {image["id"]: image["os_glance_v1_id"] for image in images}
        await operator(zone, "POST", "/parked/retry")
        await until(lambda: zone.gateway.sync.retries.current_job() is None, "the retry to end")
        await zone.drained()
        assert zone.parked() == []
        after = {image["id"]: await client.get_image(image["id"]) for image in images}
        numbers = [image["number"] for image in after.values()]
        assert len(set(numbers)) == len(numbers) == len((await client.list_images())["images"])
        assert [before[uuid] == image["number"] for uuid, image in after.items()] == [True, True, False]
        assert after[images[1]["id"]]["status"] == "active"
        assert await zone.data(images[1]) == b"kept"
        ids = await operator(zone, "GET", "/ids")
        assert [(row["was"], row["number"]) for row in ids["renumbered"]] == [(before[images[2]["id"]], numbers[2])]


@pytest.mark.slow
async def test_a_gateway_with_a_new_name_goes_on_with_a_session_of_its_own(cluster: Registry, tmp_path: Path) -> None:
    async with running(tmp_path / "ams", zone="ams", gateway="ams-1", registry=cluster, **PROMPT_RETRIES) as ams:
        await ams.create(name="before")
        await ams.drained()
    async with running(tmp_path / "ams", zone="ams", gateway="ams-1", **PROMPT_RETRIES) as ams:
        await ams.create(name="offline")
    async with running(tmp_path / "ams", zone="ams", gateway="ams-2", registry=cluster, **PROMPT_RETRIES) as ams:
        await until(lambda: len(ams.visibly_parked()) == 1, "the queue to be parked")
        await ams.create(name="after")
        await ams.drained_but_parked()
        assert "belongs to another gateway" in ams.gateway.status.document()["sessions_lost"][0]["reason"]
        assert await retry_lost(ams) == {}
        assert sorted(await ams.names()) == ["after", "before", "offline"]


async def in_a_new_session(zone: Zone) -> None:
    """Wait until the gateway has parked the writes of a lost session, and has image numbers of the next one."""

    def has_begun() -> bool:
        status = zone.gateway.status.document()
        is_done = status["state"] == "online" and not status["queue_depth"]
        return is_done and status["parked"] > 0 and status["ids_on_hand"] > 0

    await until(has_begun, "a new session")


@pytest.mark.slow
async def test_two_gateways_with_one_name_say_so_and_lose_nothing_once_one_is_renamed(
    client: Client, cluster: Registry, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    ams: dict[str, Any] = {"zone": "ams", "registry": cluster, **PROMPT_RETRIES}
    async with running(tmp_path / "1", **ams) as first:
        await first.drained()
        async with running(tmp_path / "2", **ams) as second:
            await second.drained()
            images = []
            for zone in (first, second):
                images.append(await zone.create_active(b"data"))
                await in_a_new_session(zone)
    assert "another one runs as ams-1" in caplog.text

    async with running(tmp_path / "1", **ams) as first, running(tmp_path / "2", gateway="ams-2", **ams) as second:
        for zone in (first, second):
            await in_a_new_session(zone)
            assert await retry_lost(zone) == {}
        found = [await client.get_image(image["id"]) for image in images]
        assert [image["status"] for image in found] == ["active", "active"]
        assert found[0]["number"] != found[1]["number"]
        await until(lambda: first.gateway.db.catalogue.count(first.gateway.store.committed()) == 2, "the feed to tell")
        await first.gateway.sync.zones.refresh()
        assert [await first.data(image) for image in images] == [b"data", b"data"]


@pytest.mark.slow
async def test_writes_retried_together_do_not_override_what_another_client_changed_since(
    client: Client, cluster: Registry, tmp_path: Path
) -> None:
    async with running(tmp_path / "fra", registry=cluster, **PROMPT_RETRIES) as zone:
        images = [await zone.create(name="old") for _ in range(3)]
        await zone.drained()
    async with running(tmp_path / "fra", **PROMPT_RETRIES) as zone:
        for image in images:
            assert await zone.rename(image, "ours") == 200
            assert await zone.rename(image, "ours again") == 200
        zone.gateway.sync.drainer._sessions.replace_lost("session_diverged: test")
        await until(lambda: len(zone.visibly_parked()) == 6, "all to be parked")
    same, other, _ = images
    await client.update_image(same["id"], set={"name": "theirs"}, force=True)
    await client.update_image(other["id"], set={"min_ram": 7}, force=True)
    async with running(tmp_path / "fra", registry=cluster, **PROMPT_RETRIES) as zone:
        await zone.drained_but_parked()
        assert await retry_lost(zone) == {same["id"]: "conflict"}
        names = [(await client.get_image(image["id"]))["name"] for image in images]
        assert names == ["theirs", "ours again", "ours again"]
        # The operator has seen the conflict, but not what came after it.
        await client.update_image(same["id"], set={"name": "theirs again"}, force=True)
        await operator(zone, "POST", "/parked/retry", reason="conflict")
        await until(lambda: zone.gateway.sync.retries.current_job() is None, "the retry to end")
        await zone.drained_but_parked()
        assert (await client.get_image(same["id"]))["name"] == "theirs again"
        assert (await retry(zone, parked_positions(zone)[0][0]))["retried"] == 2
        assert (await client.get_image(same["id"]))["name"] == "ours again"


@pytest.mark.slow
@pytest.mark.parametrize("pending", [False, True])
async def test_writes_retried_together_do_not_override_newer_ones_of_this_zone(
    client: Client, cluster: Registry, tmp_path: Path, pending: bool
) -> None:
    async with running(tmp_path / "fra", registry=cluster, **PROMPT_RETRIES) as fra:
        image = await fra.create(name="old")
        await fra.drained()
    async with running(tmp_path / "fra", **PROMPT_RETRIES) as fra:
        assert await fra.rename(image, "lost") == 200
        fra.gateway.sync.drainer._sessions.replace_lost("session_diverged: test")
        await until(lambda: len(fra.visibly_parked()) == 1, "the write to be parked")
    async with running(tmp_path / "fra", registry=cluster, **PROMPT_RETRIES) as fra:
        await fra.drained()
        gate = hold(fra)
        assert await fra.rename(image, "newer") == 200
        if not pending:
            gate.set()
            await fra.drained()
        await operator(fra, "POST", "/parked/retry")
        await until(lambda: fra.gateway.sync.retries.current_job() is None, "the retry to end")
        gate.set()
        await fra.drained_but_parked()
        assert [row["reason"]["code"] for row in fra.parked()] == ["session_lost" if pending else "conflict"]
        assert (await client.get_image(image["id"]))["name"] == "newer"


@pytest.mark.slow
async def test_writes_of_several_lost_sessions_are_retried_as_successive_changes(
    client: Client, cluster: Registry, tmp_path: Path
) -> None:
    async with running(tmp_path / "fra", registry=cluster) as fra:
        image = await fra.create(name="old")
        await fra.drained()
    async with running(tmp_path / "fra", **PROMPT_RETRIES) as fra:
        for count, name in enumerate(("first", "second"), 1):
            assert await fra.rename(image, name) == 200
            fra.gateway.sync.drainer._sessions.replace_lost("session_diverged: test")
            await until(lambda count=count: len(fra.visibly_parked()) == count, "the write to be parked")  # type: ignore[misc]
        assert [behind for _, behind in parked_positions(fra)] == [None, None]
    async with running(tmp_path / "fra", registry=cluster, **PROMPT_RETRIES) as fra:
        await fra.drained()
        assert await retry_lost(fra) == {}
        assert (await client.get_image(image["id"]))["name"] == "second"


@pytest.mark.slow
async def test_a_retried_chain_follows_its_own_writes_that_were_applied_before_the_session_was_lost(
    fra: Zone, client: Client
) -> None:
    """The first was acknowledged. The others shared a request, which was applied, but its answer was lost."""
    image = await fra.create(name="old")
    await fra.drained()
    gate = hold(fra)
    for name, value in (("name", "first"), ("min_ram", 7), ("name", "third"), ("min_ram", 8)):
        assert await fra.patch(image, {"op": "replace", "path": f"/{name}", "value": value}) == 200
    link = lose(fra, lambda operations: b"min_ram" in (operations[0]["payload"] or b""))
    gate.set()
    await until(lambda: link.lost > 0, "the second to be applied")
    await fence(client)
    fra.gateway.sync.drainer._link = fra.gateway.uplink
    await until(lambda: len(fra.visibly_parked()) == 3, "the others to be parked")
    # The version shows that the changefeed has brought these values, which the overlay had too.
    await fra.seen(image, name="third", min_ram=8, version=(await client.get_image(image["id"]))["version"])
    await until(lambda: fra.gateway.store.committed().count("overlay") == 0, "own versions to be forgotten")
    assert await retry_lost(fra) == {}
    registered = await client.get_image(image["id"])
    assert (registered["name"], registered["min_ram"]) == ("third", 8)


@pytest.mark.slow
async def test_retrying_an_applied_create_makes_no_second_image_even_before_the_feed_has_it(
    client: Client, cluster: Registry, tmp_path: Path
) -> None:
    """The catalogue lacks the image during the retry, and gets it after the registry has refused its UUID."""
    async with lost(cluster, tmp_path / "fra", client) as (zone, (first, filled, _)):
        rows = {row["write"]["uuid"]: row for row in reversed(zone.parked())}
        for image in (first, filled):
            forgotten = bytes.fromhex(image["id"].replace("-", ""))
            with zone.gateway.store.transaction() as txn:
                zone.gateway.db.catalogue.forget(txn, forgotten)
            await retry(zone, rows[image["id"]]["write"]["position"])
            registered: Any = await client.get_image(image["id"])
            with zone.gateway.store.transaction() as txn:
                zone.gateway.db.catalogue.put_bootstrapped(txn, cast("Image", registered))
            for row in [row for row in zone.parked() if row["behind"] is None and row["write"]["uuid"] == image["id"]]:
                with pytest.raises(RuntimeError, match="has this image"):
                    await operator(zone, "POST", f"/parked/{row['write']['position']}/retry", new_uuid=True)
                await retry(zone, row["write"]["position"])
        assert len((await client.list_images())["images"]) == 2
        assert [row["write"]["command"]["op"] for row in zone.parked()] == ["create_image"]
        assert await zone.data(filled) == b"kept"
        assert (await client.get_image(filled["id"]))["number"] == filled["os_glance_v1_id"]


@pytest.mark.slow
async def test_a_lost_session_is_parked_while_clients_are_served_and_a_restart_continues_it(
    cluster: Registry, tmp_path: Path
) -> None:
    directory, small = tmp_path / "fra", {"park_batch_max": 5}
    seed_block(directory, 1, 500)
    async with running(directory, **small) as zone:
        images = [await zone.create(name=f"n{n}") for n in range(23)]
        assert await zone.rename(images[20], "renamed") == 200
        zone.gateway.sync.drainer._sessions.replace_lost("session_diverged: test")
        parking = zone.gateway.sync.drainer._sessions.parking
        sizes = [len(parking.step() or []), len(parking.step() or [])]
        assert sizes == [5, 5]
        # They depend on a write that is still to be parked, and on one that is parked.
        assert await zone.rename(images[20], "renamed again") == 200
        assert await zone.rename(images[0], "renamed, too") == 200
        fresh = await zone.create(name="fresh")
        for image in images:
            assert await zone.status("GET", image["self"]) == 200
    async with running(directory, **small) as zone:
        await until(lambda: zone.gateway.db.queue.depth(zone.gateway.store.read()) == 1, "the rest to be parked")
        assert [write.uuid for write in zone.gateway.db.queue.pending(zone.gateway.store.read())] == [fresh["id"]]
        assert len(zone.parked()) == 26
        assert {row["behind"] for row in zone.parked() if row["write"]["uuid"] == images[20]["id"]} == {None, 21}
        heads = [row["write"]["position"] for row in zone.parked() if row["behind"] is None]
        assert heads == list(range(1, 24))
        assert (await zone.get(images[20]["self"]))["name"] == "renamed again"
        assert len(zone.gateway.status.document()["sessions_lost"]) == 1
        await operator(zone, "POST", "/parked/retry")
        await until(lambda: zone.visibly_parked() == [], "all to be retried")
    async with running(directory, registry=cluster, **small) as zone, cluster.client() as client:
        await zone.drained()
        assert (await client.get_image(images[20]["id"]))["name"] == "renamed again"
        assert (await client.get_image(images[0]["id"]))["name"] == "renamed, too"
        assert len((await client.list_images())["images"]) == 24
