"""The trash: deleted images are listed, undeleted as new images, purged, and removed after the delay."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from raftreg.client.client import Client
from tests.harness.cli.in_process import operator, raftreg, retire
from tests.harness.copies.deletions import confirmed, holders
from tests.harness.gateway import Zone, running, until
from tests.harness.registry import Registry
from tests.harness.stores.data_files import files, no_bytes
from zonegw.config.limits import Limits
from zonegw.database.local_store import LocalStore
from zonegw.database.running_clock import RunningClock

HOUR_S = 3600


@pytest.fixture
def limits() -> dict[str, Any]:
    return {"more": "[deletion]\ndelay_h = 2"}


async def kept(zone: Zone, capsys: pytest.CaptureFixture[str]) -> list[dict[str, Any]]:
    listed: list[dict[str, Any]] = (await operator(zone, capsys, "data", "deleted", "list"))["images"]
    return listed


@pytest.mark.slow
async def test_undelete_creates_a_new_image_with_the_metadata_and_data_of_the_deleted_one(
    fra: Zone, client: Client, capsys: pytest.CaptureFixture[str]
) -> None:
    old = await fra.create_active(b"bytes", name="n", tags=["t"], purpose="backup", visibility="shared")
    assert await fra.status("POST", f"{old['self']}/members", json={"member": "other"}) == 200
    before = await fra.get(old["self"])
    assert await fra.status("DELETE", old["self"]) == 204
    await fra.drained()
    assert await fra.status("GET", old["self"]) == 404
    ((row),) = await kept(fra, capsys)
    assert (row["image"], row["name"], row["size"]) == (old["id"], "n", 5)
    assert HOUR_S < row["left_s"] <= 2 * HOUR_S
    assert await holders(client, old) == ["fra"]
    path = files(fra)
    made = await operator(fra, capsys, "data", "undelete", old["id"])
    await fra.drained()
    new = await fra.get(f"/v2/images/{made['image']}")
    assert new["id"] != old["id"]
    assert new["os_glance_v1_id"] != before["os_glance_v1_id"]
    assert new["undeleted_from"] == old["id"]
    same = ("name", "tags", "purpose", "visibility", "owner", "status", "size", "checksum", "os_hash_value", "stores")
    assert {name: new[name] for name in same} == {name: before[name] for name in same}
    assert [m["member_id"] for m in (await fra.get(f"{new['self']}/members"))["members"]] == ["other"]
    assert await fra.data(new) == b"bytes"
    assert files(fra) == path, "no byte was copied"
    await confirmed(client, old)
    assert await kept(fra, capsys) == []
    assert await operator(fra, capsys, "data", "undelete", old["id"]) is None
    # The new image can be deleted like any other.
    assert await fra.status("DELETE", new["self"]) == 204
    await fra.drained()
    for chosen in ([new["id"]], [new["id"].upper()], ["--project", new["owner"]]):
        assert await operator(fra, capsys, "data", "deleted", "purge", *chosen) is None
    assert await operator(fra, capsys, "data", "deleted", "purge", new["id"], "--yes")
    await no_bytes(fra)
    await confirmed(client, new)


@pytest.mark.slow
async def test_a_late_tombstone_leaves_the_data_of_the_undeleted_image(
    cluster: Registry, client: Client, tmp_path: Path, limits: dict[str, Any], capsys: pytest.CaptureFixture[str]
) -> None:
    """The image is undeleted after the registry has accepted its delete, and before the feed brings that."""
    async with running(tmp_path / "fra", registry=cluster, **limits) as fra:
        old = await fra.create_active(b"bytes", name="n")
        await fra.drained()
        fra.gateway.background.cancel("feed")
        assert await fra.status("DELETE", old["self"]) == 204
        await until(lambda: fra.gateway.store.committed().count("graves") == 1, "the delete to be accepted")
        made = await operator(fra, capsys, "data", "undelete", old["id"])
    async with running(tmp_path / "fra", registry=cluster, **limits) as fra:
        await fra.drained()
        await confirmed(client, old)
        assert fra.gateway.store.read().count("garbage") == 0
        assert fra.gateway.store.read().count("graves") == 0
        assert await fra.data(await fra.get(f"/v2/images/{made['image']}")) == b"bytes"


@pytest.mark.slow
async def test_an_image_that_the_registry_never_had_can_be_undeleted_while_it_is_away(
    cluster: Registry, client: Client, tmp_path: Path, limits: dict[str, Any], capsys: pytest.CaptureFixture[str]
) -> None:
    async with running(tmp_path / "fra", **limits) as fra:
        old = await fra.create_active(b"bytes", name="n")
        assert await fra.status("DELETE", old["self"]) == 204
        made = await operator(fra, capsys, "data", "undelete", old["id"])
    async with running(tmp_path / "fra", registry=cluster, **limits) as fra:
        await fra.drained()
        assert [image["uuid"] for image in (await client.list_images())["images"]] == [made["image"]]
        assert await fra.data(await fra.get(f"/v2/images/{made['image']}")) == b"bytes"


@pytest.mark.slow
async def test_trashed_data_are_removed_after_the_delay_in_running_time(
    cluster: Registry, client: Client, tmp_path: Path, limits: dict[str, Any], capsys: pytest.CaptureFixture[str]
) -> None:
    """Changes of the wall clock and downtime do not count."""
    async with running(tmp_path / "fra", registry=cluster, **limits) as fra:
        await fra.drained()
        image = await fra.create_active(b"bytes", name="n")
        await fra.drained()
        fra.gateway.db.catalogue.now_us = lambda: 1 << 60
        assert await fra.status("DELETE", image["self"]) == 204
        await fra.drained()
        await passes(fra, 1.5)
        assert len(files(fra)) == 1
        assert (await kept(fra, capsys))[0]["left_s"] <= HOUR_S / 2
    async with running(tmp_path / "fra", registry=cluster, **limits) as fra:
        await fra.drained()
        assert await holders(client, image) == ["fra"]
        await passes(fra, 0.4)
        assert len(files(fra)) == 1
        await passes(fra, 0.2)
        await no_bytes(fra)
        await confirmed(client, image)


async def passes(zone: Zone, hours: float) -> None:
    """Let the gateway's running time advance."""
    clock = zone.gateway.blobs.ledger.trash.clock
    clock._started -= hours * HOUR_S
    zone.gateway.blobs.deletions.wake()
    await until(lambda: not zone.gateway.blobs.deletions._wake.is_set(), "a look at what is due")
    with zone.gateway.store.transaction() as txn:
        clock.save(txn)


@pytest.mark.slow
async def test_an_image_that_is_not_in_the_trash_can_not_be_undeleted(
    zone: Zone, capsys: pytest.CaptureFixture[str]
) -> None:
    image = await zone.create_active(b"bytes", name="n")
    assert await zone.status("DELETE", image["self"]) == 204
    await no_bytes(zone)
    for verb in (["undelete"], ["deleted", "purge"]):
        for uuid in (image["id"], "nonsense"):
            assert await operator(zone, capsys, "data", *verb, uuid) is None


def test_the_running_clock_continues_from_its_last_saved_value(tmp_path: Path) -> None:
    now = 100.0
    store = LocalStore(tmp_path, Limits())
    clock = RunningClock(store, clock=lambda: now)
    now += 10
    with store.transaction() as txn:
        clock.save(txn)
    now += 5
    assert clock.now_ms() == 15_000
    again = RunningClock(store, clock=lambda: now)
    assert again.now_ms() == 10_000
    now += 1
    assert again.now_ms() == 11_000
    store.close()


async def test_the_command_that_deletes_an_image_asks_only_if_it_has_data(fra, cluster, client):
    empty = await fra.create(name="empty")
    image = await fra.create_active(b"bytes", name="golden")
    await fra.drained()
    await raftreg(cluster, "image", "delete", empty["id"])
    refusal = await raftreg(cluster, "image", "delete", image["id"], status=1)
    assert "(golden) of project demo has 5 bytes of data in fra" in refusal
    assert (await client.get_image(image["id"]))["status"] == "active"
    for confirmation in (["--yes"], []):  # the second is a retry
        assert "was deleted" in await raftreg(cluster, "image", "delete", image["id"], "--key", "k", *confirmation)


async def test_the_delete_of_a_lost_image_is_confirmed_since_a_cache_may_have_it(fra, cluster, client):
    image = await fra.create_active(b"bytes")
    await fra.drained()
    await raftreg(cluster, "zone", "add", "ams", "--all-projects")
    await retire(cluster, "--force", "--yes")
    assert (await client.get_image(image["id"]))["locations"] == []
    assert "may have its last data in a cache" in await raftreg(cluster, "image", "delete", image["id"], status=1)
