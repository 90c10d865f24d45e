"""Draining to a real registry over a link that loses responses: no write is lost, applied twice or refused wrongly."""

import asyncio
from pathlib import Path

import pytest

from raftreg import errors
from raftreg.client.client import Client
from tests.harness.gateway import Zone, running, until
from tests.harness.registry import Registry, registry
from tests.harness.uplink import LossyLink, fence, hold, lose
from zonegw.database import schema
from zonegw.errors import RegistryRefused
from zonegw.records import OperationResult, SessionOperation

pytestmark = pytest.mark.slow


class GarblingLink(LossyLink):
    """The uplink, but the first response to operations is unreadable, which looks like a malformed request."""

    async def session_operations(self, session: str, operations: list[SessionOperation]) -> list[OperationResult]:
        results: list[OperationResult] = await self._uplink.session_operations(session, operations)
        if self.lost == 0:
            self.lost += 1
            raise RegistryRefused("bad_msgpack", "the body is not msgpack", malformed=True)
        return results


class MuteLink(LossyLink):
    """The uplink, but responses to operations contain no results."""

    async def session_operations(self, session: str, operations: list[SessionOperation]) -> list[OperationResult]:
        await self._uplink.session_operations(session, operations)
        return []


class BusyLink(LossyLink):
    """The uplink, but a client creates an image during each round trip, so that the queue is never empty."""

    def __init__(self, zone: Zone) -> None:
        super().__init__(zone.gateway.uplink, lambda operations: False)
        self._zone = zone

    async def session_operations(self, session: str, operations: list[SessionOperation]) -> list[OperationResult]:
        await self._zone.create(name="meanwhile")
        return await super().session_operations(session, operations)

    async def end(self) -> None:
        self._zone.gateway.sync.drainer._link = self._uplink
        await self._zone.drained()


async def test_writes_of_a_busy_zone_share_a_batch_which_goes_at_once_when_a_client_waits(
    fra: Zone, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("zonegw.sync.drainer.ROUND_S", 3600)
    monkeypatch.setattr("zonegw.sync.drainer.ROUNDS_SAVED_MAX", 0)
    batches: list[int] = []

    def count(operations: list[SessionOperation]) -> bool:
        batches.append(len(operations))
        return False

    lose(fra, count)
    await fra.create(name="after a quiet time")
    await fra.drained()
    for _ in range(3):
        await fra.create(name="in the next round")
    assert await fra.status("POST", "/v2/images?wait=registry", json={"name": "waited for"}) == 201
    assert batches == [1, 4]


async def test_a_burst_of_writes_uses_up_the_rounds_that_a_quiet_zone_has_saved(
    cluster: Registry, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("zonegw.sync.drainer.ROUND_S", 3600)
    monkeypatch.setattr("zonegw.sync.drainer.ROUNDS_SAVED_MAX", 4)
    async with running(tmp_path / "fra") as zone:
        for _ in range(5):
            await zone.create(name="of the burst")
    async with running(tmp_path / "fra", registry=cluster) as zone:
        await zone.drained()
        batches: list[int] = []
        lose(zone, lambda operations: bool(batches.append(len(operations))))
        for _ in range(3):
            await zone.create(name="in the next round")
        assert await zone.status("POST", "/v2/images?wait=registry", json={"name": "waited for"}) == 201
        assert batches == [4]


async def test_a_zone_whose_queue_is_never_empty_gets_online(cluster: Registry, tmp_path: Path) -> None:
    async with running(tmp_path / "fra") as zone:
        await zone.create(name="pending")
    async with running(tmp_path / "fra", registry=cluster) as zone:
        link = zone.gateway.sync.drainer._link = BusyLink(zone)
        zone.gateway.sync.drainer.problem.set("an earlier attempt failed")
        await until(lambda: zone.gateway.status.state == "online", "the state online")
        assert "drain" not in zone.gateway.status.document()["errors"]
        await link.end()


async def test_a_zone_whose_queue_is_never_empty_deletes_old_drained_writes(cluster: Registry, tmp_path: Path) -> None:
    async with running(tmp_path / "fra", registry=cluster, queue_retain_h=1e-6) as zone:
        link = zone.gateway.sync.drainer._link = BusyLink(zone)
        await zone.create(name="first")
        await until(lambda: zone.gateway.store.read().row(schema.PRUNED) is not None, "a drained write to be deleted")
        await link.end()


async def test_deletes_reach_a_registry_that_has_no_room_also_after_a_restart(
    cluster: Registry, client: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with running(tmp_path / "fra", registry=cluster) as zone:
        image = await zone.create(name="old")
        await zone.drained()
    async with running(tmp_path / "fra") as zone:
        assert await zone.status("DELETE", image["self"]) == 204
        new = await zone.create(name="new")
    for peer in cluster.peers.values():
        monkeypatch.setattr(peer.proposer, "_full", lambda: "the disk is full")
    async with running(tmp_path / "fra", registry=cluster, retry_delay_max_s=0.1) as zone:
        await until(lambda: zone.gateway.db.queue.depth(zone.gateway.store.read()) == 1, "the delete to be sent")
        with pytest.raises(errors.NotFound):
            await client.get_image(image["id"])
        with pytest.raises(errors.NotFound):
            await client.get_image(new["id"])
        for peer in cluster.peers.values():
            monkeypatch.setattr(peer.proposer, "_full", lambda: None)
        await zone.drained()
        assert (await client.get_image(new["id"]))["name"] == "new"


async def test_a_lost_response_to_a_full_batch_does_not_lose_the_session(cluster: Registry, tmp_path: Path) -> None:
    """The following handshake names the last acked operation, which the registry must still remember."""
    async with running(tmp_path / "fra") as zone:
        for n in range(600):
            await zone.create(name=f"backup-{n}")
    async with running(tmp_path / "fra", registry=cluster) as zone:
        link = lose(zone, lambda operations: (operations[0]["sequence"] or 0) > 1 and link.lost == 0)
        await zone.drained()
        assert link.lost == 1
        assert zone.gateway.status.document()["sessions_lost"] == []
        assert zone.parked() == []


async def test_a_delete_that_another_client_made_first_leaves_no_overlay(fra: Zone, client: Client) -> None:
    image = await fra.create(name="doomed")
    await fra.drained()
    gate = hold(fra)
    assert await fra.status("DELETE", image["self"]) == 204
    deleted = await client.delete_image(image["id"], force=True)
    feed, store = fra.gateway.sync.feed, fra.gateway.store
    position = fra.gateway.db.catalogue.position(store.committed()) or (0, 0)
    async with asyncio.timeout(20):
        await feed.wait_for_position((position[0], deleted["revision"]))
    gate.set()
    await fra.drained()
    assert fra.parked() == []
    assert await fra.status("GET", image["self"]) == 404


async def test_images_whose_creates_were_applied_before_the_session_was_lost_can_be_updated(
    fra: Zone, client: Client
) -> None:
    """The creates are parked because their response was lost, but the registry has the images, so later updates go
    there."""
    link = lose(fra, lambda operations: True)
    image = await fra.create(name="backup")
    await until(lambda: link.lost > 0, "the create to be applied")
    await fence(client)
    await until(lambda: len(fra.visibly_parked()) == 1, "the create to be parked")
    fra.gateway.sync.drainer._link = fra.gateway.uplink
    await fra.drained()
    assert (await fra.get(image["self"]))["os_glance_parked"] is False
    assert await fra.rename(image, "renamed") == 200
    await fra.drained()
    assert (await client.get_image(image["id"]))["name"] == "renamed"
    assert len(fra.parked()) == 1


async def test_an_applied_write_is_not_parked_after_an_unreadable_response(fra: Zone, client: Client) -> None:
    link = fra.gateway.sync.drainer._link = GarblingLink(fra.gateway.uplink, lambda operations: False)
    image = await fra.create(name="backup")
    later = await fra.create(name="later")
    await fra.drained()
    assert link.lost == 1
    assert fra.parked() == []
    assert fra.gateway.status.document()["sessions_lost"] == []
    for made in (image, later):
        assert (await client.get_image(made["id"]))["number"] == made["os_glance_v1_id"]


async def test_a_response_without_results_is_reported_as_an_error(fra: Zone) -> None:
    drainer = fra.gateway.sync.drainer
    drainer._link = MuteLink(fra.gateway.uplink, lambda operations: False)
    await fra.create(name="backup")
    await until(lambda: "0 of 1 results" in (drainer.problem.text or ""), "the drainer to complain")
    drainer._link = fra.gateway.uplink
    await fra.drained()
    assert fra.parked() == []


async def test_clients_are_served_while_the_results_of_a_batch_are_applied(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("zonegw.sync.pauses.RUN_MAX_S", 0)  # as on an idle machine
    async with running(tmp_path / "fra") as zone:
        await asyncio.gather(*(zone.create(name=f"n{number}") for number in range(60)))
    few = {"turn_rows_max": 2}
    async with registry(tmp_path) as cluster, running(tmp_path / "fra", registry=cluster, **few) as zone:
        depths: set[int] = set()

        def look() -> bool:
            depths.add(zone.gateway.db.queue.depth(zone.gateway.store.read()))
            return 0 in depths

        async with asyncio.timeout(20):
            while not look():  # noqa: ASYNC110 - every turn of the loop is looked at
                await asyncio.sleep(0)
        assert {60 - 16, 60 - 32, 60 - 48} <= depths


async def test_large_images_make_batches_shorter_but_each_write_is_sent(cluster, tmp_path, monkeypatch):
    async with running(tmp_path / "fra", registry=cluster) as zone:
        images = [await zone.create(name="old") for _ in range(3)]
        await zone.drained()
    async with running(tmp_path / "fra") as zone:
        for image in images:
            assert await zone.rename(image, "new") == 200
    monkeypatch.setattr("zonegw.sync.batches.BATCH_IMAGES_MAX_BYTES", 1)
    async with running(tmp_path / "fra", registry=cluster) as zone:
        batches = []
        lose(zone, lambda operations: bool(batches.append(len(operations))))
        await zone.drained()
        assert batches == [1, 1, 1]
        assert await zone.names() == ["new"] * 3
