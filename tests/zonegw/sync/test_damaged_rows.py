"""A damaged row of a table that all tasks share is set aside, and no intact record in its place."""

import asyncio
import shutil
from pathlib import Path
from typing import Any
from uuid import UUID, uuid4

import pytest

from raftreg.client.client import Client
from tests.harness.gateway import FORMATS, Zone, running, settings, until
from tests.harness.registry import Registry
from tests.harness.uplink import lose
from zonegw.cli.main import main
from zonegw.database import repair, usage
from zonegw.database.local_store import LocalStore
from zonegw.database.store import pack, u64
from zonegw.sync.drainer import Drainer
from zonegw.sync.feed_consumer import FeedConsumer
from zonegw.sync.parking import Parking

NO_MSGPACK = b"\xc1"
QUICK: dict[str, Any] = {"task_restart_min_s": 0.01, "task_restart_max_s": 0.1, "retry_delay_max_s": 0.1}


def spoil(directory: Path, table: str, key: bytes | None, data: bytes = NO_MSGPACK) -> bytes:
    """Overwrite a row of a stopped gateway, by default the first of the table; returns its key."""
    chosen = settings(directory)
    store = LocalStore(chosen.data_dir / "store", chosen.limits)
    with store.transaction() as txn:
        key = key or next(txn.scan(table))[0]
        txn.put(table, key, data)
    store.close()
    return key


def set_aside(zone: Zone) -> list[tuple[str, bytes]]:
    return [(row["source"], row["key"]) for row in zone.gateway.db.quarantine.listed(zone.gateway.store.read())]


async def repaired(zone):
    read = zone.gateway.store.read
    await until(lambda: not repair.is_due(read()) and not usage.is_recount_due(read()), "the end of the repair")


@pytest.mark.slow
@pytest.mark.parametrize(("data", "retained_max"), [(NO_MSGPACK, 1000), (pack(7), 1), (pack({"acked_us": 0}), 1000)])
async def test_a_damaged_drained_write_keeps_no_new_one_back(
    cluster: Registry, tmp_path: Path, data: bytes, retained_max: int
) -> None:
    async with running(tmp_path / "fra", registry=cluster) as zone:
        await zone.create(name="old")
        await zone.drained()
    key = spoil(tmp_path / "fra", "retained", None, data)
    async with running(tmp_path / "fra", registry=cluster, queue_retain_max_writes=retained_max, **QUICK) as zone:
        await zone.create(name="new")
        await zone.drained()
        await until(lambda: zone.gateway.sync.drainer.caught_up, "the drainer to catch up")
        assert set_aside(zone) == [("retained", key)]


@pytest.mark.slow
@pytest.mark.parametrize("table", ["catalogue", "overlay"])
@pytest.mark.parametrize("data", [NO_MSGPACK, pack("text")])
async def test_a_damaged_image_comes_again_with_its_data_and_its_pending_write(
    cluster: Registry, client: Client, tmp_path: Path, table: str, data: bytes
) -> None:
    async with running(tmp_path / "fra", registry=cluster) as zone:
        image = await zone.create_active(b"bytes", name="old", **FORMATS)
        await zone.drained()
    async with running(tmp_path / "fra") as zone:
        assert await zone.rename(image, "new") == 200
    spoil(tmp_path / "fra", table, UUID(image["id"]).bytes, data)
    async with running(tmp_path / "fra", registry=cluster, **QUICK) as zone:
        await until(lambda: zone.gateway.store.read().get(table, UUID(image["id"]).bytes) != data, "the row to go")
        await zone.drained()
        await zone.seen(image, name="new")
        await until(lambda: not set_aside(zone), "an empty quarantine")
        assert (await client.get_image(image["id"]))["name"] == "new"
        assert await zone.data(image) == b"bytes"
        assert await zone.names() == await zone.names("?sort_key=updated_at") == ["new"]
        await repaired(zone)
        assert usage.of(zone.gateway.store.read(), image["owner"]).images == 1


@pytest.mark.slow
@pytest.mark.parametrize("is_deleted", [False, True])
async def test_only_the_damaged_image_is_read_again(cluster, client, tmp_path, monkeypatch, is_deleted):
    async with running(tmp_path / "fra", registry=cluster) as zone:
        image, _ = await zone.create(name="damaged"), await zone.create(name="intact")
        await zone.drained()
    spoil(tmp_path / "fra", "catalogue", UUID(image["id"]).bytes)
    await (client.delete_image(image["id"]) if is_deleted else client.update_image(image["id"], set={"name": "new"}))
    monkeypatch.delattr(FeedConsumer, "_bootstrap")
    async with running(tmp_path / "fra", registry=cluster, **QUICK) as zone:
        await until(lambda: zone.gateway.db.feed_state.is_current and not set_aside(zone), "the changefeed to go on")
        names = ["intact"] if is_deleted else ["intact", "new"]
        assert await zone.names("?sort=name:asc") == names
        await repaired(zone)
        assert usage.of(zone.gateway.store.read(), image["owner"]).images == len(names)


@pytest.mark.slow
@pytest.mark.parametrize("table", ["catalogue", "overlay"])
async def test_a_damaged_image_fails_only_the_requests_that_need_it_while_the_zone_is_cut_off(
    cluster: Registry, tmp_path: Path, table: str
) -> None:
    async with running(tmp_path / "fra", registry=cluster) as zone:
        image, _ = await zone.create(name="damaged"), await zone.create(name="intact")
        await zone.create(name="another's", user="bob")
        await zone.drained()
        number = zone.known(image)["number"]
    key = spoil(tmp_path / "fra", table, UUID(image["id"]).bytes)
    async with running(tmp_path / "fra") as zone:
        assert await zone.status("GET", "/v2/images") == 503
        await until(lambda: set_aside(zone) == [("registry", key)], "the row to be set aside")
        await zone.gateway.store.durable()
        for path in ("/v2/images", image["self"], f"/v1/images/{number}"):
            assert await zone.status("GET", path) == 503, path
        assert await zone.names("?name=intact") == ["intact"]
        assert await zone.names(user="bob") == ["another's"]
    async with running(tmp_path / "fra", registry=cluster) as zone:
        await zone.seen(image, name="damaged")
        assert sorted(await zone.names()) == ["damaged", "intact"]


@pytest.mark.slow
@pytest.mark.parametrize("table", ["catalogue", "overlay"])
async def test_a_pending_write_that_made_a_damaged_image_private_still_holds(
    cluster: Registry, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, table: str
) -> None:
    async with running(tmp_path / "fra", registry=cluster) as zone:
        image = await zone.create(name="image", visibility="community")
        await zone.drained()
    async with running(tmp_path / "fra") as zone:
        assert await zone.patch(image, {"op": "replace", "path": "/visibility", "value": "private"}) == 200
    key = spoil(tmp_path / "fra", table, UUID(image["id"]).bytes)

    async def stalled(*_: Any) -> None:
        await asyncio.Event().wait()

    monkeypatch.setattr(Drainer, "_next_batch", stalled)
    async with running(tmp_path / "fra", registry=cluster, **QUICK) as zone:
        await zone.status("GET", image["self"])
        store = zone.gateway.store
        await until(lambda: store.read().get(table, key) != NO_MSGPACK and not set_aside(zone), "the resync")
        await store.durable()
        assert (await zone.get(image["self"]))["visibility"] == "private"
        assert await zone.status("GET", image["self"], user="bob") == 404


@pytest.mark.slow
async def test_a_damaged_overlay_shows_no_parked_write_of_an_image_that_the_registry_has(
    cluster: Registry, tmp_path: Path
) -> None:
    """The registry took the create, but the gateway has an older store and lost its session."""
    directory = tmp_path / "fra"
    async with running(directory) as zone:
        image = await zone.create(name="registered")
    shutil.copytree(directory, tmp_path / "older", ignore=shutil.ignore_patterns("*.sock"))
    async with running(directory, registry=cluster) as zone:
        await zone.drained()
    shutil.rmtree(directory)
    (tmp_path / "older").rename(directory)
    async with running(directory) as zone:
        assert await zone.rename(image, "parked") == 200
        gateway = zone.gateway
        parking = Parking(gateway.store, gateway.db.queue, gateway.db.catalogue, settings(directory).limits)
        with gateway.store.transaction() as txn:
            parking.park_lost_session(txn, {"code": "session_lost", "message": "lost", "session": "lost"})
        await until(lambda: parking.step() is None, "both writes to be parked")
    async with running(directory, registry=cluster) as zone:
        await zone.seen(image, name="registered")
    spoil(directory, "overlay", UUID(image["id"]).bytes)
    async with running(directory) as zone:
        await zone.status("GET", image["self"])
        await until(lambda: bool(set_aside(zone)), "the row to be set aside")
        await zone.gateway.store.durable()
        assert await zone.status("GET", "/v2/images") == 503


@pytest.mark.slow
async def test_a_resync_that_is_asked_for_during_another_follows_it(
    cluster: Registry, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    bootstrap, done = FeedConsumer._bootstrap, list[FeedConsumer]()

    async def asked_again(feed: FeedConsumer) -> None:
        if not done:
            feed.resync_soon()
        await bootstrap(feed)
        done.append(feed)

    monkeypatch.setattr(FeedConsumer, "_bootstrap", asked_again)
    async with running(tmp_path / "fra", registry=cluster, **QUICK):
        await until(lambda: len(done) == 2, "a second bootstrap")


@pytest.mark.slow
@pytest.mark.parametrize("table", ["catalogue", "overlay", "quarantine"])
async def test_a_resync_passes_a_damaged_row_of_no_image(cluster: Registry, tmp_path: Path, table: str) -> None:
    async with running(tmp_path / "fra", registry=cluster) as zone:
        await zone.drained()
    key = spoil(tmp_path / "fra", table, (b"registry\x00" if table == "quarantine" else b"") + uuid4().bytes)
    async with running(tmp_path / "fra", registry=cluster, **QUICK) as zone:
        zone.gateway.sync.feed.resync_soon()
        await zone.create(name="new")
        await until(lambda: zone.gateway.store.read().get(table, key) is None, "the row to go")
        await zone.drained()
        await until(lambda: not set_aside(zone), "an empty quarantine")
        assert await zone.status("GET", "/zonegw/v1/status") == 200


@pytest.mark.slow
async def test_damaged_sums_are_counted_again_even_over_a_damaged_image(cluster: Registry, tmp_path: Path) -> None:
    async with running(tmp_path / "fra", registry=cluster) as zone:
        image, _ = await zone.create(name="one"), await zone.create(name="two")
        await zone.drained()
    spoil(tmp_path / "fra", "usage", None)
    spoil(tmp_path / "fra", "catalogue", UUID(image["id"]).bytes)
    async with running(tmp_path / "fra", **QUICK) as zone:
        assert [await zone.status("POST", "/v2/images", json={}) for _ in range(2)] == [503, 201]
        await until(lambda: not usage.is_recount_due(zone.gateway.store.read()), "the recount")
        assert usage.of(zone.gateway.store.read(), image["owner"]).images == 2


async def test_a_damaged_session_is_named_and_the_queue_stays(cluster: Registry, tmp_path: Path) -> None:
    async with running(tmp_path / "fra") as zone:
        await zone.create(name="pending")
    spoil(tmp_path / "fra", "meta", b"session")
    async with running(tmp_path / "fra", registry=cluster) as zone:
        background = zone.gateway.background
        await until(lambda: "the row session of the table meta" in background.failures().get("drainer", ""), "its name")
        assert zone.gateway.db.queue.depth(zone.gateway.store.read()) == 1
        assert not set_aside(zone)


def test_a_damaged_row_that_prevents_the_start_is_named_with_the_way_out(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("zonegw.cli.serve.logs.set_up", lambda *_: None)
    spoil(tmp_path, "meta", b"identity")
    assert main(["serve", "--config", str(tmp_path / "zonegw.toml")]) == 1
    said = capsys.readouterr().err
    assert "the row identity of the table meta" in said
    assert "move it away" in said


@pytest.mark.slow
async def test_a_damaged_pending_write_keeps_neither_sent_nor_unsent_writes_back(cluster, client, tmp_path):
    async with running(tmp_path / "fra", registry=cluster) as zone:
        link = lose(zone, lambda operations: True)
        await zone.create(name="sent")
        await until(lambda: link.lost > 0, "the first attempt")
    async with running(tmp_path / "fra") as zone:
        await zone.create(name="damaged")
        key = u64(zone.gateway.db.queue.highest_position(zone.gateway.store.read()))
        await zone.create(name="unsent")
    spoil(tmp_path / "fra", "queue", key, pack(7))
    async with running(tmp_path / "fra", registry=cluster, **QUICK) as zone:
        await zone.drained_but_parked()
        assert set_aside(zone) == [("queue", key)]
    assert {image["name"] for image in (await client.list_images())["images"]} == {"sent", "unsent"}
