"""A drain receives no image that the gateway can derive from its own writes, and each other image once."""

import asyncio
import random

import pytest

from raftreg import errors
from raftreg.client.client import Client
from tests.harness.gateway import FORMATS, running, until
from zonegw.access.identity import Identity
from zonegw.images.writes import Changes, Request

pytestmark = pytest.mark.slow
ALICE = Request(Identity("alice", "demo", frozenset({"member", "reader"})))
PATIENT = {"retry_delay_min_s": 0.001, "retry_delay_max_s": 0.01, "uplink_attempt_s": 30, "uplink_deadline_s": 60}
SEND = Client.session_operations
CHANGES = Client.changes
IMAGES = 8
RENAMES = 5
# The random data in each image, which no compression removes.
IMAGE_BYTES = 50_000


@pytest.fixture(autouse=True)
def patient_markers(monkeypatch):
    monkeypatch.setattr("zonegw.sync.own_changes.ANSWER_WAIT_MAX_S", 60)


@pytest.fixture
async def uuids(cluster, tmp_path):
    """The UUIDs of large images, each of which has several pending renames at the stopped gateway."""
    chance = random.Random(1)
    async with running(tmp_path / "fra", registry=cluster) as zone:
        await zone.drained()
        images = [
            await zone.create(**{name: chance.randbytes(IMAGE_BYTES // 2).hex() for name in ("a", "b")})
            for _ in range(IMAGES)
        ]
        await zone.drained()
    async with running(tmp_path / "fra") as zone:
        for step in range(RENAMES):
            for image in images:
                assert await zone.rename(image, f"name {step}") == 200
    return [image["id"] for image in images]


def count_images(monkeypatch, after_response=lambda operations: None):
    """Return two lists, which get the UUIDs of the whole images that arrive in results and in the changefeed."""
    in_results, in_feed = [], []

    async def send(self, session, operations, **options):
        results = await SEND(self, session, operations, **options)
        outcomes = [outcome for result in results for outcome in result["ok"]["result"].values()]
        in_results.extend(outcome["image"]["uuid"] for outcome in outcomes if outcome.get("image"))
        after_response(operations)
        return results

    async def changes(self, *arguments, **options):
        async for message in CHANGES(self, *arguments, **options):
            if "image" in message:
                in_feed.append(message["uuid"])
            yield message

    monkeypatch.setattr(Client, "session_operations", send)
    monkeypatch.setattr(Client, "changes", changes)
    return in_results, in_feed


def delay_feed(monkeypatch):
    """Keep the changefeed closed until the returned event is set."""
    opens = asyncio.Event()
    follow = Client.changes

    async def changes(self, *arguments, **options):
        await opens.wait()
        async for message in follow(self, *arguments, **options):
            yield message

    monkeypatch.setattr(Client, "changes", changes)
    return opens


async def emptied(zone):
    """Wait until no write is pending, wherever the changefeed is."""
    gateway = zone.gateway
    await until(lambda: not gateway.db.queue.depth(gateway.store.committed()), "an empty queue")


async def assert_agrees(zone, client):
    await zone.drained_but_parked()
    gateway = zone.gateway
    await gateway.sync.feed.wait_for_position(await gateway.uplink.confirmed_position())
    registered = {image["uuid"]: image async for chunk in client.bootstrap() for image in chunk["images"]}
    assert {image["uuid"]: image for image in gateway.db.catalogue.all(gateway.store.read())} == registered


@pytest.mark.parametrize("loses_responses", [False, True])
async def test_small_updates_of_large_images_bring_no_image_back(
    cluster, client, tmp_path, monkeypatch, uuids, loses_responses
):
    answered = set()

    def lose_first_response(operations):
        if loses_responses and operations[0]["sequence"] not in answered:
            answered.add(operations[0]["sequence"])
            raise errors.OutcomeUnknown("the response was lost")

    received = count_images(monkeypatch, lose_first_response)
    async with running(tmp_path / "fra", registry=cluster, **PATIENT) as zone:
        await assert_agrees(zone, client)
        assert received == ([], [])
        assert zone.gateway.uplink.traffic.received_bytes < 2 * IMAGE_BYTES
        assert await zone.names() == [f"name {RENAMES - 1}"] * IMAGES
    assert {(await client.get_image(uuid))["version"] for uuid in uuids} == {1 + RENAMES}


async def test_small_updates_of_large_images_wait_for_a_lagging_changefeed_in_little_memory(
    cluster, client, tmp_path, monkeypatch, uuids
):
    monkeypatch.setattr("zonegw.sync.own_changes.BUFFER_MAX_BYTES", 2 * IMAGE_BYTES)
    received = count_images(monkeypatch)
    feed = delay_feed(monkeypatch)
    async with running(tmp_path / "fra", registry=cluster, feed_silence_max_s=60, **PATIENT) as zone:
        await emptied(zone)
        assert await zone.names() == [f"name {RENAMES - 1}"] * IMAGES
        feed.set()
        await assert_agrees(zone, client)
        assert received == ([], [])


async def test_an_image_that_another_client_has_changed_unnoticed_is_in_one_result(
    cluster, client, tmp_path, monkeypatch, uuids
):
    changed, conflicting = uuids[:2]
    await client.update_image(changed, set={"properties.c": "theirs", "tags": ["theirs"]})
    await client.update_image(conflicting, set={"name": "theirs"})
    in_results, in_feed = count_images(monkeypatch)
    feed = delay_feed(monkeypatch)
    async with running(tmp_path / "fra", registry=cluster, feed_silence_max_s=60, **PATIENT) as zone:
        await emptied(zone)
        shown = await zone.get(f"/v2/images/{changed}")
        assert (shown["name"], shown["c"], shown["tags"]) == (f"name {RENAMES - 1}", "theirs", ["theirs"])
        feed.set()
        await assert_agrees(zone, client)
        assert [row["write"]["uuid"] for row in zone.parked()] == [conflicting] * RENAMES
    assert (in_results, in_feed) == ([changed], [changed, conflicting])


async def test_a_link_that_carries_one_whole_image_at_a_time_drains_writes_to_many_changed_images(
    cluster, client, tmp_path, monkeypatch, uuids
):
    async def send(self, session, operations, **options):
        if options["images"] == "whole" and len(operations) > 1:
            raise errors.OutcomeUnknown("the link went down during the response")
        return await SEND(self, session, operations, **options)

    for uuid in uuids:
        await client.update_image(uuid, set={"properties.c": "theirs"})
    monkeypatch.setattr(Client, "session_operations", send)
    feed = delay_feed(monkeypatch)
    async with running(tmp_path / "fra", registry=cluster, feed_silence_max_s=60, **PATIENT) as zone:
        await emptied(zone)
        feed.set()
        await assert_agrees(zone, client)
        assert zone.parked() == []


async def test_a_gateway_that_stops_between_a_response_and_its_marker_catches_up(
    cluster, client, tmp_path, monkeypatch, uuids
):
    feed = delay_feed(monkeypatch)
    async with running(tmp_path / "fra", registry=cluster, feed_silence_max_s=60, **PATIENT) as zone:
        await emptied(zone)
    async with running(tmp_path / "fra", registry=cluster, feed_silence_max_s=60, **PATIENT) as zone:
        assert await zone.names() == [f"name {RENAMES - 1}"] * IMAGES
        feed.set()
        await assert_agrees(zone, client)


@pytest.mark.parametrize("seed", range(2))
async def test_the_gateway_derives_the_image_of_every_ordinary_write(cluster, client, tmp_path, monkeypatch, seed):
    chance = random.Random(seed)
    async with running(tmp_path / "fra") as zone:
        images = [await zone.create(tags=["b", "a"], z="1", **FORMATS) for _ in range(4)]
        for step in range(40):
            name = chance.choice(["name", "min_ram", "tags", "properties.a", "properties.z"])
            value = {"min_ram": step, "tags": chance.sample("abc", 2)}.get(name, str(step))
            changes = Changes({}, [name]) if "." in name and chance.random() < 0.4 else Changes({name: value})
            await zone.gateway.images.update(ALICE, chance.choice(images)["id"], changes)
            if step % 10 == 0:
                await zone.upload(images[step // 10], chance.randbytes(9))
        members = f"{images[0]['self']}/members"
        assert await zone.status("POST", members, json={"member": "other"}) == 200
    in_results, _ = count_images(monkeypatch)
    async with running(tmp_path / "fra", registry=cluster, session_window=7, **PATIENT) as zone:
        await assert_agrees(zone, client)
        assert (in_results, zone.parked()) == ([], [])


@pytest.mark.parametrize("outline", [None, {}, {"fields": 1, "digest": b""}, "text"])
async def test_a_malformed_outline_is_replaced_by_the_whole_image(cluster, client, tmp_path, monkeypatch, outline):
    async def send(self, session, operations, **options):
        results = await SEND(self, session, operations, **options)
        if options["images"] == "outline":
            for result in results:
                result["ok"]["outline"] = outline
        return results

    monkeypatch.setattr(Client, "session_operations", send)
    async with running(tmp_path / "fra", registry=cluster, **PATIENT) as zone:
        await zone.rename(await zone.create(name="first"), "second")
        await assert_agrees(zone, client)
        assert (await zone.names(), zone.parked()) == (["second"], [])
