"""The forms in which the results of a session's operations have their images."""

import asyncio
from uuid import uuid4

import pytest

from raftreg import errors
from raftreg.api.batch_order import BatchOrder
from raftreg.protocol import outlines, wire
from tests.harness.uplink import fence

pytestmark = pytest.mark.slow
UUID = "5e551011-0000-4000-8000-000000000001"
CREATE = {"op": "create_image", "uuid": UUID, "attributes": {"owner": "demo", "name": "a"}, "properties": {"p": "1"}}
RENAME = {"op": "update_image", "image": {"uuid": UUID}, "set": {"name": "b"}}


def operations_of(*commands):
    operations, previous_hash = [], wire.CHAIN_START
    for sequence, payload in enumerate(map(wire.pack, commands), 1):
        operations.append({"sequence": sequence, "previous_hash": previous_hash, "payload": payload})
        previous_hash = wire.chain_hash(previous_hash, payload)
    return operations


@pytest.fixture
async def send(cluster):
    """A function that sends operations in a new session of a gateway, and returns the content of their results."""
    async with cluster.client("fra-1") as gateway:
        session = await fence(gateway)

        async def send(operations, images=None):
            return [result.get("ok") for result in await gateway.session_operations(session, operations, images=images)]

        yield send


def images_in(results):
    return [result["result"]["ok"]["image"] for result in results]


async def test_a_retry_gets_the_versions_that_its_operations_produced_only_on_request(client, send):
    operations = operations_of(CREATE, RENAME)
    written = images_in(await send(operations))
    current = await client.update_image(UUID, set={"properties.p": "2"})
    assert images_in(await send(operations)) == [current, current]
    assert images_in(await send(operations, "whole")) == written
    await client.delete_image(UUID)
    outlined = await send(operations, "outline")
    assert images_in(outlined) == [None, None]
    for result, image in zip(outlined, written, strict=True):
        assert outlines.fill_in(result["outline"], image) == image
        assert outlines.fill_in(result["outline"], current) is None


async def test_a_retry_gets_the_current_image_once_its_change_is_compacted(client, send):
    operations = operations_of(CREATE)
    await send(operations)
    current = await client.update_image(UUID, set={"name": "c"})
    await client.request("POST", "compact", body={"floor": current["revision"]})
    assert images_in(await send(operations, "outline")) == [current]


async def test_a_retry_shows_a_restricted_zone_nothing_of_an_image_that_it_may_no_longer_read(client, send):
    await client.restrict_zone("fra", ["demo"], force=True)
    operations = operations_of(CREATE)
    assert "outline" in (await send(operations, "outline"))[0]
    await client.update_image(UUID, set={"owner": "other"})
    for form in ("outline", "whole"):
        (result,) = await send(operations, form)
        assert (images_in([result]), result.get("outline")) == ([None], None)


async def test_an_unknown_form_is_refused_before_anything_is_applied(client, send):
    with pytest.raises(errors.BadRequest, match="must be outline or whole"):
        await send(operations_of(CREATE), "brief")
    with pytest.raises(errors.ImageNotFound):
        await client.get_image(UUID)


async def test_a_batch_that_overtakes_the_first_of_its_session_waits_for_it(send, monkeypatch):
    first, second = operations_of(CREATE, CREATE | {"uuid": str(uuid4())})
    waits = asyncio.Event()
    wait_for = BatchOrder.wait_for

    async def watched(*arguments):
        waits.set()
        await wait_for(*arguments)

    monkeypatch.setattr(BatchOrder, "wait_for", watched)
    overtaking = asyncio.create_task(send([second | {"ahead": True}]))
    overtaking.add_done_callback(lambda _: waits.set())
    await waits.wait()
    await send([first])
    assert None not in await overtaking
