"""A gateway whose registry begins a new epoch: it resyncs, keeps acknowledged writes, and continues."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import AsyncIterator
from pathlib import Path
from uuid import uuid4

import pytest

from raftreg import stored_peer
from raftreg.offline import recovery
from raftreg.state.limits import EPOCH_IDS
from tests.harness.gateway import Zone, running, until
from tests.harness.registry import Registry
from tests.harness.restoring import in_epoch
from zonegw.database.write_queue import Session
from zonegw.errors import RegistryAway
from zonegw.records import BootstrapChunk

BLOB = b"image data"


@pytest.mark.slow
async def test_writes_acknowledged_during_a_recovery_from_a_survivor_are_drained(fra: Zone, cluster: Registry) -> None:
    before = await fra.create_active(BLOB, name="before")
    await fra.drained()
    await cluster.stop("a")
    await fra.wait_degraded()
    meanwhile = await fra.create_active(BLOB, name="meanwhile")
    recovery.from_survivor(stored_peer.load_peers(cluster.directory / "a")[0], id_floor=None, now_us=1)
    await cluster.start("a")
    await in_epoch(fra, 3)
    await fra.drained()
    after = await fra.create_active(BLOB, name="after")
    await fra.drained()
    assert sorted(await fra.names()) == ["after", "before", "meanwhile"]
    assert fra.gateway.status.document()["parked"] == 0
    async with cluster.client() as client:
        for image in (before, meanwhile, after):
            shown = await client.get_image(image["id"])
            number = (await fra.get(image["self"]))["os_glance_v1_id"]
            assert (shown["status"], shown["number"]) == ("active", number)
    assert meanwhile["os_glance_v1_id"] == before["os_glance_v1_id"] + 1
    assert after["os_glance_v1_id"] > EPOCH_IDS


@pytest.mark.slow
async def test_a_registry_whose_disks_were_put_back_gets_no_writes_before_a_new_epoch(
    fra: Zone, cluster: Registry
) -> None:
    """It would take this zone's session for one whose gateway was rolled back, and end it."""
    store = cluster.directory / "a" / "store"
    before = await fra.create_active(BLOB, name="before")
    await fra.drained()
    await cluster.stop("a")
    shutil.copytree(store, cluster.directory / "snapshot")
    await cluster.start("a")
    await fra.create_active(BLOB, name="after the snapshot")
    assert await fra.rename(before, "renamed") == 200
    await fra.drained()
    await cluster.stop("a")
    await fra.wait_degraded()
    shutil.rmtree(store)
    shutil.copytree(cluster.directory / "snapshot", store)
    await cluster.start("a")
    drainer = fra.gateway.sync.drainer
    await until(lambda: "peers were rolled back" in (drainer.problem.text or ""), "the gateway to notice")
    await until(lambda: "lacks changes up to" in (drainer.problem.text or ""), "the gateway to be sure")
    seen = fra.gateway.db.catalogue.position(fra.gateway.store.committed())
    assert seen is not None
    async with cluster.client() as client:
        for number in range(seen[1]):  # it allocates nothing, but its revision passes the zone's
            await client.set_quota(f"other-{number}", images_max=1)
    await fra.create_active(BLOB, name="meanwhile")
    with pytest.raises(RegistryAway, match="lacks changes up to"):
        await fra.gateway.sync.sessions.perform_handshake(Session(str(uuid4()), 1))
    await cluster.stop("a")
    recovery.from_survivor(stored_peer.load_peers(cluster.directory / "a")[0], id_floor=None, now_us=1)
    await cluster.start("a")
    await in_epoch(fra, 3)
    async with cluster.client() as client:
        page = await client.list_images()
    assert {image["name"] for image in page["images"]} == {"after the snapshot", "meanwhile", "renamed"}
    assert fra.gateway.status.document()["parked"] == 0


@pytest.mark.slow
async def test_a_zone_that_was_away_meanwhile_notices_it_as_well(tmp_path: Path, cluster: Registry) -> None:
    """The registry has as many changes again when the zone returns, but not the zone's own."""
    store, snapshot = cluster.directory / "a" / "store", cluster.directory / "snapshot"
    async with running(tmp_path / "fra", registry=cluster) as zone:
        await zone.create_active(BLOB, name="before")
        await zone.drained()
        await cluster.stop("a")
        shutil.copytree(store, snapshot)
        await cluster.start("a")
        await zone.create_active(BLOB, name="after the snapshot")
        await zone.drained()
        seen = zone.gateway.db.catalogue.position(zone.gateway.store.committed()) or (0, 0)
    await put_back(cluster, snapshot)
    async with cluster.client() as client:
        for number in range(seen[1]):
            await client.create_image(attributes={"name": f"other {number}"})
    async with running(tmp_path / "fra", registry=cluster) as zone:
        await until(
            lambda: "lacks changes up to" in (zone.gateway.sync.drainer.problem.text or ""), "the gateway to notice"
        )
        assert zone.gateway.status.document()["sessions_lost"] == []
        await until(lambda: not zone.gateway.db.feed_state.is_current, "the feed to stop")
        await cluster.stop("a")
        recovery.from_survivor(stored_peer.load_peers(cluster.directory / "a")[0], id_floor=None, now_us=1)
        await cluster.start("a")
        await in_epoch(zone, 3)
        assert "after the snapshot" in await zone.names()
        assert zone.gateway.status.document()["parked"] == 0


@pytest.mark.slow
async def test_an_open_session_takes_no_numbers_from_a_registry_that_was_put_back(
    tmp_path: Path, cluster: Registry
) -> None:
    """It restarts so soon that the link never counts as down."""
    async with running(tmp_path / "fra", registry=cluster, id_block_min=8) as zone:
        gateway = zone.gateway
        await zone.create(name="before")
        await zone.drained()
        await cluster.stop("a")
        shutil.copytree(cluster.directory / "a" / "store", cluster.directory / "snapshot")
        await cluster.start("a")
        async with cluster.client() as client:
            lost = {(await client.create_image(attributes={}))["number"] for _ in range(20)}
        await until(lambda: gateway.db.catalogue.count(gateway.store.committed()) == 21, "the feed")
        await put_back(cluster, cluster.directory / "snapshot")
        await until(lambda: "lacks changes up to" in (gateway.sync.drainer.problem.text or ""), "the gateway to notice")
        own = [(await zone.create(name=f"own {number}"))["os_glance_v1_id"] for number in range(40)]
        assert None in own, "the zone has used up its numbers"
        assert not lost & {*own}


async def put_back(cluster: Registry, snapshot: Path) -> None:
    """Restart the registry with its disk in an older state."""
    await cluster.stop("a")
    shutil.rmtree(cluster.directory / "a" / "store")
    shutil.copytree(snapshot, cluster.directory / "a" / "store")
    await cluster.start("a")


@pytest.mark.slow
async def test_a_peer_that_has_not_applied_the_beginning_of_the_epoch_gives_no_images(
    fra: Zone, cluster: Registry, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It lags behind: an observer, or a voter that has just started."""
    image = await fra.create_active(BLOB, name="before")
    await fra.drained()
    bootstrap, has_caught_up = fra.gateway.uplink.bootstrap, asyncio.Event()

    async def lagging(*arguments, **options) -> AsyncIterator[BootstrapChunk]:
        async for chunk in bootstrap(*arguments, **options):
            if has_caught_up.is_set() or chunk["start"][0] == 1:
                yield chunk
            else:
                yield {"images": [], "start": (3, 1)}
                return

    monkeypatch.setattr(fra.gateway.uplink, "bootstrap", lagging)
    await cluster.stop("a")
    await fra.wait_degraded()
    recovery.from_survivor(stored_peer.load_peers(cluster.directory / "a")[0], id_floor=None, now_us=1)
    await cluster.start("a")
    await until(
        lambda: "this zone knows changes" in (fra.gateway.sync.feed.problem.text or ""), "the peer to be refused"
    )
    assert await fra.data(image) == BLOB
    has_caught_up.set()
    await in_epoch(fra, 3)
    assert await fra.data(image) == BLOB
