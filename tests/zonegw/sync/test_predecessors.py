"""Changes of one image that travel together have the same outcome as changes that wait for each other."""

import random
from contextlib import suppress

import pytest

from raftreg import errors
from raftreg.client.client import Client
from raftreg.protocol import wire
from tests.harness.gateway import FORMATS, running, until
from tests.harness.registry import registry
from tests.harness.restoring import PROMPT, files, in_epoch, parked, restorable, zone_of
from tests.harness.uplink import fence
from zonegw.access.identity import Identity
from zonegw.database.store import unpack
from zonegw.errors import Forbidden, NotFound
from zonegw.images.writes import Changes, Request
from zonegw.sync.drainer import Drainer

pytestmark = pytest.mark.slow
ALICE = Request(Identity("alice", "demo", frozenset({"member", "reader"})))
QUICK = {"retry_delay_min_s": 0.001, "retry_delay_max_s": 0.01}
SEND = Client.session_operations
COMPARED = ("name", "min_ram", "visibility", "protected", "properties", "version")


def record_batches(monkeypatch, loses=lambda: False):
    """Return a list that gets the commands of each request. Responses are lost when `loses()`."""
    batches = []

    async def send(self, session, operations, **options):
        batches.append([unpack(operation["payload"]) for operation in operations])
        results = await SEND(self, session, operations, **options)
        if loses():
            raise errors.OutcomeUnknown("the response was lost")
        return results

    monkeypatch.setattr(Client, "session_operations", send)
    return batches


async def test_the_requests_of_nova_share_a_round_trip(tmp_path, monkeypatch):
    async with running(tmp_path / "fra") as zone:
        for _ in range(5):
            image = await zone.create(**FORMATS)
            await zone.rename(image, "backup")
            await zone.upload(image, b"data")
    batches = record_batches(monkeypatch)
    async with (
        registry(tmp_path / "registry") as cluster,
        running(tmp_path / "fra", registry=cluster) as zone,
    ):
        await zone.drained()
        assert await zone.names("?status=active") == ["backup"] * 5
    assert len(batches) == 1


def random_change(chance):
    values = {
        "name": f"name {chance.randrange(3)}",
        "min_ram": chance.randrange(3),
        "visibility": chance.choice(["private", "shared", "community"]),
        "protected": chance.random() < 0.3,
        "properties.a": str(chance.randrange(3)),
    }
    name = chance.choice(list(values))
    return {name: values[name]}


async def run_history(directory, seed):
    """Change images in a partitioned zone and at the registry. Return the images and the parked writes afterwards."""
    chance = random.Random(seed)
    uuids = [f"00000000-0000-4000-8000-{number:012}" for number in range(6)]
    async with registry(directory / "registry") as cluster, cluster.client() as client:
        async with running(directory / "fra", registry=cluster, **QUICK) as zone:
            for uuid in uuids[:4]:
                await zone.create(id=uuid)
            await zone.drained()
        async with running(directory / "fra") as zone:
            for uuid in uuids[4:]:
                await zone.create(id=uuid)
            for step in range(150):  # enough for the overlay to fold the changes of each image
                with suppress(Forbidden, NotFound):
                    if step > 130 and chance.random() < 0.1:
                        await zone.gateway.images.delete(ALICE, chance.choice(uuids))
                    await zone.gateway.images.update(ALICE, chance.choice(uuids), Changes(random_change(chance)))
        for uuid in uuids[:3]:
            await client.update_image(uuid, random_change(chance), force=True)
        await client.create_image(uuid=uuids[5], attributes={})
        async with running(
            directory / "fra", registry=cluster, session_window=chance.choice([7, 255]), **QUICK
        ) as zone:
            await zone.drained_but_parked()
            await zone.gateway.sync.feed.wait_for_position(await zone.gateway.uplink.confirmed_position())
            images = [image async for chunk in client.bootstrap() for image in chunk["images"]]
            assert [zone.known({"id": image["uuid"]}) for image in images] == images
            chains = [(row["write"]["position"], row["behind"] or row["reason"]["code"]) for row in zone.parked()]
            return {image["uuid"]: [image[name] for name in COMPARED] for image in images}, chains


@pytest.mark.parametrize("seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.exhaustive) for seed in range(2, 30))])
async def test_conflicts_and_lost_responses_end_as_if_each_write_had_waited(tmp_path, monkeypatch, seed):
    chance = random.Random(seed)
    with monkeypatch.context() as patch:
        batches = record_batches(patch, lambda: chance.random() < 0.2)
        together = await run_history(tmp_path / "together", seed)
    assert any("follows" in command for batch in batches for command in batch)
    monkeypatch.setattr(Drainer, "_may_be_followed", lambda *_: False)
    assert together == await run_history(tmp_path / "waiting", seed)


async def test_data_are_freed_if_the_response_to_their_upload_and_delete_is_lost(cluster, tmp_path, monkeypatch):
    async with running(tmp_path / "fra", registry=cluster) as zone:
        image = await zone.create(**FORMATS)
        await zone.drained()
    async with running(tmp_path / "fra") as zone:
        await zone.upload(image, b"data")
        assert await zone.status("DELETE", image["self"]) == 204
        assert files([zone])
    batches = record_batches(monkeypatch, lambda: len(batches) == 1)
    async with running(tmp_path / "fra", registry=cluster, **QUICK) as zone:
        await zone.drained()
        assert [len(batch) for batch in batches] == [2, 2]
        await until(lambda: not files([zone]), "the removal of the data")


@pytest.mark.parametrize("is_refused", [False, True])
async def test_a_restore_between_a_write_and_its_predecessor_changes_nothing(tmp_path, monkeypatch, is_refused):
    async with restorable(tmp_path) as restored:
        async with zone_of(restored, tmp_path) as zone:
            image = await zone.create(name="first")
            await zone.drained()
        async with running(tmp_path / "fra") as zone:
            await zone.rename(image, "second")
            change = {"min_ram": 1} if is_refused else {"name": "third"}
            await zone.gateway.images.update(ALICE, image["id"], Changes(change))
        backups = []
        if is_refused:
            async with restored.cluster.client() as client:
                await client.update_image(image["id"], {"name": "theirs"}, force=True)
            backups.append(await restored.save())

        async def send(self, session, operations, **options):
            if "follows" in unpack(operations[0]["payload"]):
                await until(lambda: zone.gateway.status.document()["queue_depth"] == 1, "the predecessor's response")
                if is_refused:
                    raise errors.Unreachable("the request was lost")
                backups.append(await restored.save())
            return await SEND(self, session, operations, **options)

        with monkeypatch.context() as patch:
            patch.setattr(Client, "session_operations", send)
            async with running(tmp_path / "fra", registry=restored.cluster, session_window=1, **PROMPT) as zone:
                await (until(zone.parked, "the refusal") if is_refused else zone.drained())
                await restored.stop(zone)
        await restored.start_from(backups[0])
        async with zone_of(restored, tmp_path) as zone:
            await in_epoch(zone, 3)
            shown = await zone.get(image["self"])
            outcome = shown["name"], shown["min_ram"], [code for _, _, code in parked(zone)]
            assert outcome == (("theirs", 0, ["conflict", "parked_behind"]) if is_refused else ("third", 0, []))


@pytest.mark.parametrize(
    ("follows", "code"),
    [([5], "predecessor_refused"), ([0], "invalid"), ([1] * 65, "invalid")],
)
async def test_a_write_with_unknown_or_invalid_predecessors_changes_nothing(client, follows, code):
    image = await client.create_image(attributes={})
    command = {"op": "delete_image", "image": {"uuid": image["uuid"]}, "follows": follows}
    operation = {"sequence": 1, "previous_hash": wire.CHAIN_START, "payload": wire.pack(command)}
    (result,) = await client.session_operations(await fence(client), [operation], gateway="fra-1")
    assert result["ok"]["result"]["error"]["code"] == code
    assert await client.get_image(image["uuid"]) == image
