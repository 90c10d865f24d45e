"""Data on disk are removed only after their delete is durable, always have an owner, and are never replaced."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest

from raftreg.client.client import Client
from tests.harness.gateway import Zone, running, until
from tests.harness.registry import Registry
from tests.harness.uplink import hold
from tests.harness.uploads import written
from zonegw.errors import DataUnavailable
from zonegw.records import Location
from zonegw.stores import file_writer
from zonegw.stores.filesystem import FilesystemStore
from zonegw.stores.interface import mint_key

pytestmark = pytest.mark.slow


def location(zone: Zone, image: dict[str, Any]) -> Location:
    found: Location = zone.known(image)["locations"][0]
    return found


async def test_data_are_removed_only_after_their_delete_is_durable(zone: Zone, monkeypatch: pytest.MonkeyPatch) -> None:
    """A delete arrives while the removal waits for the commit of an earlier one, and is itself not committed yet."""
    gateway, store = zone.gateway, zone.gateway.store
    made = [await written(zone, b"x") for _ in range(2)]
    late, early = sorted(made, key=lambda row: str(row["key"]))

    def discard(row: Location) -> None:
        with store.transaction() as txn:
            gateway.blobs.ledger.garbage.discard(txn, [row])

    with monkeypatch.context() as held:

        def committed(seconds: float) -> None:
            store._commit_listeners.remove(committed)
            held.setattr(store, "_commit_without_blocking", lambda: None)
            discard(late)

        discard(early)
        store.on_commit(committed)
        gateway.blobs.ledger.garbage.listed.set()
        await until(lambda: not gateway.blobs.own_stores.local.exists(early["key"]), "the bytes to go")
        assert gateway.blobs.own_stores.local.exists(late["key"]), "removed before anything on the disk says so"
    gateway.machine.store.commit()
    gateway.blobs.ledger.garbage.listed.set()
    await until(lambda: not gateway.blobs.own_stores.local.exists(late["key"]), "the bytes to go")


async def test_an_upload_that_the_registry_refuses_leaves_no_data(fra: Zone, client: Client) -> None:
    """The image belongs to another zone, so the client gets the refusal and nothing is parked."""
    attributes = {"name": "n", "disk_format": "raw", "container_format": "bare", "visibility": "public"}
    made = await client.create_image(uuid=str(uuid4()), attributes=attributes)
    image = {"id": made["uuid"], "self": f"/v2/images/{made['uuid']}"}
    await fra.seen(image)
    gate = hold(fra)
    headers = {"Content-Type": "application/octet-stream"}
    upload = asyncio.create_task(fra.status("PUT", f"{image['self']}/file", data=b"x", headers=headers, user="root"))
    await until(lambda: fra.gateway.db.queue.depth(fra.gateway.store.read()) == 1, "the upload to be queued")
    await client.delete_image(made["uuid"])
    gate.set()
    assert await upload == 404
    await until(lambda: fra.gateway.blobs.own_stores.local.used_bytes == 0, "the bytes to go")


async def test_a_slower_upload_to_another_gateway_does_not_replace_the_data_of_an_active_image(
    cluster: Registry, tmp_path: Path
) -> None:
    async with (
        running(tmp_path / "1", registry=cluster, zone="ams") as first,
        running(tmp_path / "2", registry=cluster, zone="ams", gateway="ams-2") as second,
    ):
        await first.drained()
        await second.drained()
        image = await first.create(name="n", disk_format="raw", container_format="bare")
        await second.seen(image)
        gate = asyncio.Event()

        async def body() -> AsyncIterator[bytes]:
            yield b"slow"
            await gate.wait()

        headers = {"Content-Type": "application/octet-stream"}
        slow = asyncio.create_task(second.status("PUT", f"{image['self']}/file", data=body(), headers=headers))
        await until(lambda: bool(second.gateway.activity.incomplete()), "the slow upload to begin")
        await first.upload(image, b"fast")
        await second.seen(image, status="active")
        gate.set()
        assert await slow == 409
        await first.drained()
        await second.drained()
        assert second.known(image)["size"] == 4
        assert len(second.known(image)["locations"]) == 1
        assert await second.data(image) == b"fast"


async def test_the_path_of_new_data_is_durable_even_if_another_upload_made_the_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """That upload may have been interrupted between making the directory and syncing its parent."""
    store = FilesystemStore(tmp_path, max_bytes=1 << 30, disk_reserve_bytes=1, chunk_bytes=1 << 20)
    key = mint_key()
    store.path(key).parent.mkdir()
    synced: list[Path] = []
    monkeypatch.setattr(file_writer, "fsync_directory", synced.append)

    async def body() -> AsyncIterator[bytes]:
        yield b"x"

    await store.write(key, body())
    assert synced == [store.path(key).parent, tmp_path]


async def test_a_second_write_of_a_key_is_refused_and_disturbs_neither_the_first_nor_the_log(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    store = FilesystemStore(tmp_path, max_bytes=1 << 30, disk_reserve_bytes=1, chunk_bytes=1 << 20)
    key, begun, go_on = mint_key(), asyncio.Event(), asyncio.Event()

    async def body() -> AsyncIterator[bytes]:
        begun.set()
        await go_on.wait()
        yield b"x"

    first = asyncio.ensure_future(store.write(key, body()))
    await begun.wait()
    with pytest.raises(DataUnavailable, match="busy with an earlier attempt"):
        await store.write(key, body())
    go_on.set()
    assert ((await first).size, await store.size(key), caplog.messages) == (1, 1, [])
    await store.delete(key)
    assert (await store.write(key, body())).size == 1


async def test_a_cached_file_that_was_deleted_by_hand_is_fetched_again(
    fra: Zone, ams: Zone, client: Client, tmp_path: Path
) -> None:
    image = await ams.create_active(b"base", user="root", visibility="public")
    await fra.seen(image, status="active")
    assert await fra.data(image) == b"base"
    key = location(fra, image)["key"]
    await until(lambda: key in fra.gateway.blobs.cache._files, "the copy to be kept")
    (tmp_path / "fra/data/cache" / key).unlink()
    assert await fra.data(image) == b"base"
    made = await client.create_image(
        uuid=str(uuid4()), attributes={"name": "n", "visibility": "public", "status": "active"},
        locations=[{"zone": "ams", "store": "default", "key": uuid4().hex}],
    )  # fmt: skip
    bare = {"id": made["uuid"], "self": f"/v2/images/{made['uuid']}"}
    await fra.seen(bare)
    assert await fra.status("GET", f"{bare['self']}/file") == 503
