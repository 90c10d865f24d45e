"""What the drainer does when the registry refuses a request, a session's operation or a write."""

import asyncio

import pytest

from tests.harness.gateway import until
from tests.harness.parked import parked_create, parked_positions
from tests.harness.uplink import PROMPT_RETRIES, LossyLink, hold
from zonegw.errors import Conflict, RegistryRefused

pytestmark = pytest.mark.slow


class RefusingLink(LossyLink):
    """The uplink, but the first request is not sent: `refuse` returns or raises its response."""

    def __init__(self, uplink, refuse):
        super().__init__(uplink, lambda operations: False)
        self._refuse = refuse

    async def session_operations(self, session, operations):
        if self.lost:
            return await super().session_operations(session, operations)
        self.lost += 1
        return self._refuse()


class SpoilingLink(LossyLink):
    """The uplink, but each image in a result has a size of the wrong type."""

    async def session_operations(self, session, operations):
        results = await super().session_operations(session, operations)
        for result in results:
            result["ok"]["outline"]["fields"]["size"] = "large"
        return results


def refuse_request():
    raise RegistryRefused("forbidden", "not now")


def refuse_operation(code):
    return lambda: [{"error": {"code": code, "message": "not now"}}]


@pytest.fixture
def limits():
    return PROMPT_RETRIES


@pytest.mark.parametrize(
    "refuse",
    [refuse_request, refuse_operation("sequence_gap"), refuse_operation("forbidden")],
    ids=["request", "gap", "operation"],
)
async def test_a_refusal_that_is_not_about_the_write_parks_nothing_and_keeps_the_session(fra, client, refuse):
    link = fra.gateway.sync.drainer._link = RefusingLink(fra.gateway.uplink, refuse)
    image = await fra.create(name="backup")
    await fra.drained()
    assert link.lost == 1
    assert fra.parked() == []
    assert fra.gateway.status.document()["sessions_lost"] == []
    assert (await client.get_image(image["id"]))["number"] == image["os_glance_v1_id"]


async def test_an_invalid_image_in_a_result_does_not_enter_the_catalogue(fra):
    fra.gateway.sync.drainer._link = SpoilingLink(fra.gateway.uplink, lambda operations: False)
    image = await fra.create(name="backup")
    await fra.drained()
    assert fra.parked() == []
    assert (await fra.get(image["self"]))["size"] is None


async def test_a_result_that_the_catalogue_rejects_holds_up_no_write_of_its_batch(fra, client, monkeypatch):
    def reject(*_arguments):
        raise ValueError("this image can't be processed")

    gate = hold(fra)
    images = [await fra.create(name=name) for name in ("first", "second", "third")]
    monkeypatch.setattr("zonegw.sync.own_changes._change", reject)
    gate.set()
    await fra.drained()
    assert fra.parked() == []
    assert fra.gateway.status.document()["acked_sequence"] == len(images)
    assert await fra.names() == ["third", "second", "first"]
    assert len((await client.list_images())["images"]) == len(images)


async def test_a_block_that_the_registry_has_sealed_costs_only_one_create(fra, client):
    ids = fra.gateway.db.ids
    await until(lambda: ids.on_hand(fra.gateway.store.read()) > 0, "an ID block")
    await client.seal_blocks("fra-1")
    await fra.create(name="refused")
    await until(lambda: bool(fra.visibly_parked()), "the refusal")
    later = await fra.create(name="later")
    await fra.drained_but_parked()
    assert [row["reason"]["code"] for row in fra.parked()] == ["block_not_held"]
    assert (await client.get_image(later["id"]))["name"] == "later"


async def test_a_create_that_is_refused_while_its_client_waits_leaves_nothing(fra, client):
    uuid = "6f1f0e0c-5f43-4c5e-8f6a-0c1d2e3f4a5b"
    gate = hold(fra)
    create = asyncio.create_task(fra.status("POST", "/v2/images?wait=registry", json={"id": uuid, "name": "second"}))
    await until(lambda: fra.gateway.db.queue.depth(fra.gateway.store.read()) == 1, "the pending create")
    await client.create_image(uuid=uuid, attributes={"name": "first", "visibility": "public"})
    gate.set()
    assert await create == 409
    await fra.drained()
    assert fra.parked() == []
    await fra.seen({"id": uuid}, name="first")


async def test_a_delete_that_is_refused_while_its_client_waits_leaves_the_image(fra, client):
    image = await fra.create(name="backup")
    await fra.drained()
    gate = hold(fra)
    delete = asyncio.create_task(fra.status("DELETE", f"{image['self']}?wait=registry"))
    await until(lambda: fra.gateway.db.queue.depth(fra.gateway.store.read()) == 1, "the pending delete")
    await client.update_image(image["id"], {"protected": True}, force=True)
    gate.set()
    assert await delete == 403
    await fra.drained()
    assert fra.parked() == []
    await fra.seen(image, protected=True)


async def test_a_repeated_wait_gets_the_same_result_whether_the_write_is_pending_drained_or_parked(fra):
    drainer = fra.gateway.sync.drainer
    gate = hold(fra)
    await fra.create(name="applied")
    position = fra.gateway.db.queue.highest_position(fra.gateway.store.read())
    waits = [asyncio.create_task(drainer.wait_for_result(position, 60)) for _ in range(2)]
    await asyncio.sleep(0)
    assert not any(wait.done() for wait in waits)
    gate.set()
    assert await asyncio.gather(*waits) == [None, None]
    assert await drainer.wait_for_result(position, 0) is None

    await parked_create(fra, "parked")
    ((position, _),) = parked_positions(fra)
    with pytest.raises(Conflict):
        await drainer.wait_for_result(position, 0)
