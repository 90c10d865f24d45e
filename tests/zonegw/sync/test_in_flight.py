"""Several batches in flight to a real registry, and a feed that leaves out what their answers have."""

import asyncio
import random
from collections import Counter

import pytest

from raftreg import errors
from raftreg.client.client import Client
from raftreg.state import queries
from raftreg.state.integrity.invariants import validate_state
from raftreg.state.zones import sessions
from tests.harness.gateway import running, until
from tests.harness.uplink import lose
from zonegw.access.identity import Identity
from zonegw.database.store import unpack
from zonegw.images.writes import Changes, Request

ALICE = Request(Identity("alice", "demo", frozenset({"member", "reader"})))
QUICK = {"retry_delay_min_s": 0.001, "retry_delay_max_s": 0.01, "uplink_attempt_s": 30, "uplink_deadline_s": 60}
SEND = Client.session_operations


async def create(zone, count):
    made = await asyncio.gather(
        *(zone.gateway.images.create(ALICE, None, {"name": f"n{n}"}, {}, []) for n in range(count))
    )
    return [image["uuid"] for image in made]


def queued(zone):
    return [(write.command["op"], write.uuid) for write in zone.gateway.db.queue.pending(zone.gateway.store.read())]


def applied(cluster):
    changes = queries.changes_since(cluster.peers["a"].store.view(), 0, 10_000, 1 << 30)
    return [(one["op"], one["uuid"]) for one in changes if one["kind"] == "image" and "gateway" in one["actor"]]


async def assert_same(zone, client):
    gateway = zone.gateway
    await gateway.sync.feed.wait_for_position(await gateway.uplink.confirmed_position())
    there = {image["uuid"]: image async for chunk in client.bootstrap() for image in chunk["images"]}
    assert {
        one["uuid"]: one for one in gateway.db.catalogue.all(gateway.store.read()) if not one.get("parked")
    } == there


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.exhaustive) for seed in range(1, 20))])
@pytest.mark.slow
async def test_writes_apply_once_and_in_order_whatever_happens_to_their_batches(
    cluster, client, tmp_path, monkeypatch, seed
):
    monkeypatch.setattr("raftreg.api.batch_order.WAIT_MAX_S", 0.01)
    monkeypatch.setattr("zonegw.sync.own_changes.ANSWER_WAIT_MAX_S", 0.05)
    monkeypatch.setattr("zonegw.sync.own_changes.FULL_MIN_S", 0)
    chance, uuids, ahead = random.Random(seed), [], []
    async with running(tmp_path / "fra") as zone:
        for step in range(30):
            uuids += await create(zone, 4)
            await zone.gateway.images.update(ALICE, chance.choice(uuids[-12:]), Changes({"name": f"step {step}"}))
    async with running(tmp_path / "fra") as zone:  # after a restart, a delete withdraws nothing
        for uuid in uuids[:10]:
            await zone.gateway.images.delete(ALICE, uuid)
        writes = queued(zone)
    taken, malformed = chance.sample(uuids[20:], 2)
    await client.create_image(uuid=taken, attributes={})

    async def unreliable(self, session, operations, **options):
        if any(unpack(one["payload"]).get("uuid") == malformed for one in operations):
            raise errors.BadRequest("malformed")
        if operations[0].get("ahead"):
            ahead.append((session, operations))
        fault = chance.randrange(14)
        if fault == 0:
            raise errors.Unreachable("the request was lost")
        if fault == 1:
            await client.create_image(attributes={})
        await asyncio.sleep(chance.choice((0, 0, 0.003, 0.03)))
        results = await SEND(self, session, operations, **options)
        if fault == 2:
            raise errors.OutcomeUnknown("the answer was lost")
        return results

    monkeypatch.setattr(Client, "session_operations", unreliable)
    async with running(tmp_path / "fra", registry=cluster, session_window=3, **QUICK) as zone:
        await zone.drained_but_parked()
        assert ahead
        async with cluster.client("fra-1") as late:
            for copy in ahead:
                await SEND(late, *copy)
        assert queries.get_session(cluster.peers["a"].store.view(), ahead[0][0])["fenced"] is None
        assert applied(cluster) == [write for write in writes if write[1] not in (taken, malformed)]
        parked = [(row["write"]["command"]["op"], row["write"]["uuid"]) for row in zone.parked()]
        assert parked == [write for write in writes if write[1] in (taken, malformed)]
        await assert_same(zone, client)


@pytest.mark.slow
async def test_a_batch_waits_for_the_one_that_it_overtook_and_the_results_of_both_are_kept(
    cluster, tmp_path, monkeypatch
):
    monkeypatch.setattr("raftreg.api.batch_order.WAIT_MAX_S", 60)
    async with running(tmp_path / "fra") as zone:
        await create(zone, 450)
        writes = queued(zone)
    third, windows = asyncio.Event(), []

    def window(session):
        view = cluster.peers["a"].store.view()
        validate_state(view)
        return sessions.window(queries.get_session(view, session))

    async def crossing(self, session, operations, **options):
        is_second = operations[0]["sequence"] == 151 and not third.is_set()
        await asyncio.sleep(0.1 * is_second)
        results = await SEND(self, session, operations, **options)
        if operations[0]["sequence"] == 301:
            third.set()
        if is_second:
            await third.wait()
            windows.append((session, window(session)))
            raise errors.OutcomeUnknown("the answer was lost")
        return results

    monkeypatch.setattr(Client, "session_operations", crossing)
    async with running(tmp_path / "fra", registry=cluster, session_window=150, **QUICK) as zone:
        await zone.drained()
        ((session, wide),) = windows
        assert (wide, applied(cluster)) == (range(1, 451), writes)
        await create(zone, 1)
        await zone.drained()
        assert window(session) == range(196, 452)


@pytest.mark.slow
async def test_the_feed_repeats_own_changes_only_if_an_answer_is_missing(cluster, client, tmp_path, monkeypatch):
    monkeypatch.setattr("zonegw.sync.own_changes.ANSWER_WAIT_MAX_S", 60)
    seen, changes = Counter(), Client.changes

    async def counted(self, *arguments, **options):
        async for message in changes(self, *arguments, **options):
            seen[message.get("kind", message["type"])] += message.get("count", 1)
            yield message

    monkeypatch.setattr(Client, "changes", counted)
    async with running(tmp_path / "fra", registry=cluster, **QUICK) as zone:
        await zone.drained()
        first, second, _ = await create(zone, 3)
        await client.create_image(attributes={})
        await zone.gateway.images.update(ALICE, first, Changes({"name": "renamed"}))
        await zone.gateway.images.delete(ALICE, second)
        await until(lambda: (seen["own"], seen["image"]) == (5, 1), "marks, and the other client's image")
        await assert_same(zone, client)

        monkeypatch.setattr("zonegw.sync.own_changes.ANSWER_WAIT_MAX_S", 0)
        lose(zone, lambda _: seen["image"] == 1)
        await create(zone, 1)
        await zone.drained()
        await assert_same(zone, client)
