"""A connected zone refuses a UUID that any image has or had, and a partitioned zone doesn't wait for the registry."""

import asyncio
import contextlib
from uuid import uuid4

import pytest

from chaos.config import PARTITIONED_RESPONSE_MAX_S
from raftreg.model.commands import NONCE_LEVEL
from tests.harness.gateway import FORMATS, PROMPT, running, seed_block, until
from tests.harness.group import group
from tests.harness.registry import registry
from tests.harness.restoring import Restorable, in_epoch, zone_of
from tests.harness.uplink import hold
from zonegw.database import level
from zonegw.sync import used_uuids

pytestmark = pytest.mark.slow

THEIRS = {"name": "secret", "owner": "other", "visibility": "private"}
# A busy machine must not look like a broken link.
PATIENT = {"heartbeat_failures_max": 100}


@pytest.fixture(autouse=True)
def patient(monkeypatch):
    """Wait for the registry longer than a test's client does, so that a needless wait fails the test."""
    monkeypatch.setattr(used_uuids, "CHECK_MAX_S", 1000)


async def used_elsewhere(client):
    """Return the UUIDs of a live image of another project, and of a deleted image."""
    live, deleted = str(uuid4()), str(uuid4())
    for uuid in (live, deleted):
        await client.create_image(uuid=uuid, attributes=THEIRS)
    await client.delete_image(deleted)
    return live, deleted


async def assert_refused(zone, uuid):
    described = {"id": uuid.upper(), **FORMATS}
    task_input = {"import_from": "http://images.example/disk", "import_from_format": "raw"}
    task = {"type": "import", "input": task_input | {"image_properties": described}}
    for path, body in (("/v2/images", described), ("/v2/tasks", task)):
        async with zone.ask("POST", path, json=body) as response:
            text = await response.text()
            assert (response.status, f"Image ID {uuid} already exists!" in text) == (409, True), text
            assert "secret" not in text
    assert await zone.status("GET", f"/v2/images/{uuid}") == 404


@pytest.mark.parametrize("kind", ["whole catalogue", "some tenants", "learnt tenants", "restricted"])
async def test_a_new_zone_refuses_the_uuids_of_images_that_it_has_never_seen(tmp_path, kind):
    options = {"some tenants": {"tenants": ["demo"]}, "learnt tenants": {"learns": True}}.get(kind, {})
    async with registry(tmp_path) as cluster, cluster.client() as client:
        uuids = await used_elsewhere(client)
        if kind == "restricted":
            await client.register_zone("fra", all_projects=True)
            await client.restrict_zone("fra", ["demo"])
        async with running(tmp_path / "fra", registry=cluster, **options, **PATIENT) as zone:
            await zone.drained()
            hold(zone)  # the refusal needs no write
            for uuid in uuids:
                await assert_refused(zone, uuid)
            assert zone.gateway.db.queue.highest_position(zone.gateway.store.read()) == 0


async def test_every_gateway_of_a_group_refuses_a_used_uuid(tmp_path):
    async with registry(tmp_path) as cluster, cluster.client() as client:
        uuids = await used_elsewhere(client)
        async with group(tmp_path / "fra", "ab", registry=cluster, **PATIENT) as zone:
            await zone.elect("a")
            await until(lambda: zone.gateway("a").status.state == "online", "the link")
            for name in "ab":
                for uuid in uuids:
                    await assert_refused(zone[name], uuid)
                image = await zone[name].create(id=str(uuid4()))
                assert (await client.get_image(image["id"]))["home_zone"] == "fra"


async def test_of_concurrent_creates_in_connected_zones_exactly_one_succeeds(tmp_path):
    async with registry(tmp_path) as cluster, contextlib.AsyncExitStack() as stack:
        zones = [
            await stack.enter_async_context(running(tmp_path / name, registry=cluster, zone=name, **PATIENT))
            for name in ("fra", "ams")
        ]
        for zone in zones:
            await zone.drained()
        for _ in range(5):
            body = {"id": str(uuid4())}
            statuses = await asyncio.gather(*(zone.status("POST", "/v2/images", json=body) for zone in zones))
            assert sorted(statuses) == [201, 409]
        for zone in zones:
            await zone.drained()
            assert zone.parked() == []


async def test_concurrent_lookups_share_a_request_and_get_their_own_results(tmp_path, monkeypatch):
    async def count_request(copies):
        sizes.append(len(copies))
        return await standings(copies)

    sizes = []
    async with registry(tmp_path) as cluster, cluster.client() as client:
        used = await used_elsewhere(client)
        async with running(tmp_path / "fra", registry=cluster, **PATIENT) as zone:
            await zone.drained()
            standings = zone.gateway.uplink.standings
            monkeypatch.setattr(zone.gateway.uplink, "standings", count_request)
            lookups = used_uuids.UsedUuids(zone.gateway.uplink)
            uuids = [*(str(uuid4()) for _ in range(30)), *used, str(uuid4())]
            assert await asyncio.gather(*map(lookups.is_used, uuids)) == [uuid in used for uuid in uuids]
            assert sizes == [1, 32]

            monkeypatch.setattr(zone.gateway.uplink, "standings", lambda _copies: asyncio.Event().wait())
            monkeypatch.setattr(lookups, "wait_max_s", lambda: 0.2)
            assert await asyncio.gather(*map(lookups.is_used, uuids)) == [None] * len(uuids)


@pytest.mark.parametrize("silent", ["standings", "session_operations"])
async def test_a_silent_registry_delays_only_a_chosen_uuid_and_only_briefly(tmp_path, monkeypatch, silent):
    async def wait_for_ever(*_arguments):
        await asyncio.Event().wait()

    async with registry(tmp_path) as cluster, running(tmp_path / "fra", registry=cluster, **PATIENT) as zone:
        await zone.drained()
        monkeypatch.setattr(zone.gateway.uplink, silent, wait_for_ever)
        await zone.create()
        monkeypatch.setattr(used_uuids.UsedUuids, "wait_max_s", lambda _self: 0.2)
        image = await zone.create(id=str(uuid4()))
        assert await zone.status("GET", image["self"]) == 200


async def test_no_round_trip_makes_a_create_wait_longer_than_a_partitioned_zone_may(tmp_path, monkeypatch):
    monkeypatch.undo()
    async with running(tmp_path) as zone:
        link = zone.gateway.uplink
        waits_s = []
        for round_trip_s in (0.001, 0.3, 0.6, 1.5, 60):
            link.paths["peer", 1].record_at_least(round_trip_s)
            waits_s.append(used_uuids.UsedUuids(link).wait_max_s())
    assert waits_s[0] == waits_s[1] < waits_s[2] < waits_s[-1] < PARTITIONED_RESPONSE_MAX_S


async def test_a_zone_that_knows_its_link_to_be_down_does_not_wait(tmp_path):
    async with running(tmp_path, uplink_deadline_s=1000, **PROMPT) as zone:
        image = await zone.create(id=str(uuid4()))
        assert await zone.status("POST", "/v2/images", json={"id": image["id"]}) == 409


@pytest.mark.parametrize("has_numbers", [False, True])
async def test_another_create_for_the_zone_just_before_is_not_taken_for_ours(tmp_path, has_numbers):
    """The registry's image has our zone, our UUID, and an earlier time by a moment."""
    uuid = str(uuid4())
    async with registry(tmp_path) as cluster, cluster.client() as client:
        await client.register_zone("fra", all_projects=True)
        theirs = await client.create_image(uuid=uuid, home_zone="fra", attributes=THEIRS | FORMATS)
        if has_numbers:  # as after a rollback, the zone repeats that image's number
            seed_block(tmp_path / "fra", theirs["number"], theirs["number"])
        async with running(tmp_path / "fra") as zone:
            await zone.create_active(b"ours", id=uuid, name="ours")
        async with running(tmp_path / "fra", registry=cluster) as zone:
            await zone.drained_but_parked()
            await zone.seen({"id": uuid}, name="secret", status="queued")
            assert len(zone.parked()) == 2
            assert zone.gateway.db.catalogue.has_uuid_collision(zone.gateway.store.read(), uuid)
        registered = await client.get_image(uuid)
        assert (registered["name"], registered["status"]) == ("secret", "queued")


async def test_only_chosen_uuids_get_a_nonce_and_only_while_its_level_is_in_force(tmp_path):
    async with registry(tmp_path, level=NONCE_LEVEL - 1) as cluster, zone_of(Restorable(cluster), tmp_path) as zone:
        restorable = Restorable(cluster)
        await zone.drained()
        async with cluster.client() as client:
            for uuid in await used_elsewhere(client):
                await assert_refused(zone, uuid)
            below = await zone.create(id=str(uuid4()))
            backup = await restorable.save()
            await client.raise_level(NONCE_LEVEL)
        await until(lambda: level.in_force(zone.gateway.store.read()) == NONCE_LEVEL, "the new level")
        chosen, drawn = await zone.create(id=str(uuid4())), await zone.create()
        await zone.drained()
        images = await restorable.images()
        assert ["nonce" in images[image["id"]] for image in (below, chosen, drawn)] == [False, True, False]

        await restorable.restore(backup, zone)
        await in_epoch(zone, 3)
        await zone.drained()
        assert "nonce" not in (await restorable.images())[chosen["id"]]
        assert await zone.rename(chosen, "still ours") == 200
