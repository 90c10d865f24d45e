"""Concurrent writes of one client share requests, and each behaves as it would alone. The peers are real."""

import asyncio
import contextlib
import random
import uuid
from dataclasses import replace

import pytest

from raftreg import errors
from raftreg.api import rights
from raftreg.client import Client, new_key, shared_requests
from raftreg.client.shared_writes import WRITES_MAX
from raftreg.config import Limits
from raftreg.protocol import wire
from raftreg.state import commands
from tests.harness.gateway import until
from tests.harness.registry import registry
from tests.harness.registry_api.busy import stalled_log
from tests.harness.registry_api.endpoints import prefer_endpoint, server, silent
from tests.harness.seeds import SEED

LOCATION = {"zone": "ams", "store": "local", "key": "data"}


@pytest.fixture(autouse=True)
def _no_overtaking(monkeypatch):
    """Which calls share a request must not depend on the machine's speed."""
    monkeypatch.setattr(shared_requests, "_OVERTAKE_S", 3600)


def requests_of(client):
    """Return a list that gets the number of operations of each further attempt: 0 for a write that is sent alone."""
    sizes, once = [], client.once

    def record(attempt, *arguments):
        if attempt.method != "GET":
            sizes.append(len(wire.unpack(attempt.data)["operations"]) if attempt.path.endswith("/batch") else 0)
        return once(attempt, *arguments)

    client.once = record
    return sizes


async def together(client, *calls):
    """Start calls while another write is in flight, and return the result or the error of each."""
    return (await asyncio.gather(client.create_image(), *calls, return_exceptions=True))[1:]


def named(client, name, **more):
    return client.create_image(attributes={"name": name}, **more)


async def names(client):
    page = await client.list_images(limit=1000)
    return sorted(image["name"] for image in page["images"] if image["name"])


async def test_a_lone_write_takes_its_own_route_and_busy_tasks_share_one_request_in_each_round(client):
    sizes = requests_of(client)

    async def write(task):
        for turn in range(5):
            assert (await named(client, f"{task}-{turn}"))["name"] == f"{task}-{turn}"

    await write("lone")
    assert sizes == [0] * 5
    sizes.clear()
    await asyncio.gather(*map(write, range(64)))
    assert sizes == [0, 64, 64, 64, 64, 63]


async def test_more_writes_than_a_request_takes_are_all_applied(client):
    sizes = requests_of(client)
    images = await together(client, *(client.create_image() for _ in range(WRITES_MAX + 2)))
    assert len({image["number"] for image in images}) == WRITES_MAX + 2
    assert sizes == [0, WRITES_MAX, 2]


def random_call(chance, images):
    """Return a method's name and its arguments. About half are odd, invalid or forbidden."""
    number, image_uuid = images.pop()

    def some(**choices):
        return {name: chance.choice(values) for name, values in choices.items() if chance.random() < 0.25}

    refs = [number, image_uuid, image_uuid.upper(), {"number": number, "uuid": image_uuid}, {"uuid": image_uuid}]
    odd_refs = [str(number), {"uuid": str(number)}, uuid.UUID(image_uuid), 0, True, 2**60, "x" * 36, 10**6]
    arguments = {"key": chance.choice([new_key()] * 12 + ["1000000000-old", "k" * 200, f"é {number}"])}
    method = chance.choice(["create_image", "update_image", "delete_image"])
    if method == "create_image":
        return method, arguments | some(
            uuid=[None, image_uuid, str(uuid.UUID(int=chance.getrandbits(128))), "no UUID"],
            attributes=[None, {"name": "n"}, {"name": "m", "min_ram": 5}, {"status": "active"}],
            properties=[None, {"a": "b"}, {"large": "x" * 20_000}, {1: 2}],
            tags=[None, ["t"], ("u", "v")],
            home_zone=[None, None, "nowhere"],
            locations=[None, [], [LOCATION]],
            **{chance.choice(["listed_in"] * 4 + ["created_at", "op", "actor"]): [None, 1]},
        )
    arguments["ref"] = chance.choice(3 * refs + odd_refs)
    arguments |= some(base_version=[None, 1, 1, 7, "1", 0], force=[False, True, 1])
    if method == "update_image":
        arguments |= some(
            set=[None, {"name": "o"}, {"properties.p": "q"}, {"size": "large"}],
            unset=[(), ["properties.a"]],
            set_members=[None, {"p": {"status": "accepted"}}],
            add_locations=[None, [LOCATION]],
            **{chance.choice(["remove_members"] * 4 + ["late_hashes", "image"]): [None, True]},
        )
    return method, arguments


def essence(outcome):
    """Return what two registries have in common of a result or an error."""
    if isinstance(outcome, errors.RegistryError):
        return type(outcome), outcome.code, outcome.definite, outcome.message
    varying = ("number", "revision", "created_at", "updated_at", "members", "replayed")
    return {name: value for name, value in outcome.items() if name not in varying}


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(SEED, SEED + 3))
async def test_a_write_has_the_same_outcome_alone_and_shared_and_its_retry_is_recognised_in_the_other_form(
    tmp_path, seed
):
    chance = random.Random(seed)
    uuids = [str(uuid.UUID(int=chance.getrandbits(128))) for _ in range(150)]
    images = list(enumerate(uuids, 1))
    groups = [[random_call(chance, images) for _ in range(chance.randint(1, 3))] for _ in range(50)]

    async def alone(client, group):
        calls = (getattr(client, method)(**arguments) for method, arguments in group)
        return [(await asyncio.gather(call, return_exceptions=True))[0] for call in calls]

    async def shared(client, group):
        calls = (getattr(client, method)(**arguments) for method, arguments in group)
        return (await together(client, client.create_image(), *calls))[1:]

    async def send_all(send, client):
        return [essence(outcome) for group in groups for outcome in await send(client, group)]

    outcomes = []
    for first, second in ((alone, shared), (shared, alone)):
        async with registry(tmp_path / first.__name__) as cluster, cluster.client("app") as client:
            await client.batch([{"op": "create_image", "uuid": image_uuid} for image_uuid in uuids])
            sizes = requests_of(client)
            outcomes.append(await send_all(first, client))
            outcomes.append(await send_all(second, client))
            assert max(sizes) > 1
    calls = [call for group in groups for call in group]
    for call, expected, *others in zip(calls, *outcomes, strict=True):
        assert others == [expected] * 3, call


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        ({"attributes": {"size": "large"}}, errors.BadRequest),
        ({"properties": {1: 2}}, errors.BadRequest),
        ({"properties": {"a": object()}}, TypeError),
        ({"locations": [LOCATION]}, errors.Forbidden),
        ({"properties": {"a": "x" * (2 << 20)}}, errors.TooLarge),
        ({"key": "1000000000-old"}, errors.Conflict),
        ({"home_zone": "nowhere"}, errors.NotFound),
    ],
    ids=["invalid", "undecodable", "unencodable", "forbidden", "too large", "expired key", "refused by apply"],
)
async def test_a_bad_write_does_not_fail_its_neighbours(cluster, arguments, error):
    async with cluster.client("app") as client:
        _, bad, _ = await together(client, named(client, "a"), client.create_image(**arguments), named(client, "b"))
        assert isinstance(bad, error)
        assert await names(client) == ["a", "b"]


async def test_a_certificate_without_the_right_to_batches_can_still_write(cluster, monkeypatch):
    monkeypatch.setitem(rights.ROUTES, f"POST {wire.PREFIX}/batch", {"operator": "yes"})
    async with cluster.client("app") as client:
        await together(client, named(client, "a"), named(client, "b"))
        assert await names(client) == ["a", "b"]


async def test_a_low_limit_for_batches_fails_no_write(tmp_path):
    limits = replace(Limits(), batch_operations_max=2)
    async with registry(tmp_path, limits=limits) as cluster, cluster.client() as client:
        await together(client, *(named(client, name) for name in "abc"))
        assert await names(client) == list("abc")


async def test_a_full_registry_accepts_a_delete_beside_a_create(cluster, client, monkeypatch):
    image = await client.create_image()
    monkeypatch.setattr(cluster.peers["a"].proposer, "_full", lambda: "the database is full")
    created, deleted = await together(client, client.create_image(), client.delete_image(image["uuid"]))
    assert isinstance(created, errors.StorageFull)
    assert deleted["uuid"] == image["uuid"]


async def test_two_calls_with_one_key_in_one_request_create_one_image(client):
    first, second = await together(client, named(client, "a", key="same"), named(client, "a", key="same"))
    assert first == second
    assert await names(client) == ["a"]


async def test_each_write_has_the_headers_and_the_arguments_of_the_moment_of_its_call(client):
    attributes, calls = {}, []
    for user in ("alice", "alice", "alice", "bob", "bob", "bob"):
        client.headers[wire.HEADER_USER] = attributes["name"] = user
        calls.append(asyncio.create_task(client.create_image(attributes=attributes)))
        await asyncio.sleep(0)
    client.headers[wire.HEADER_USER] = attributes["name"] = "carol"
    for image, user in zip(await asyncio.gather(*calls), ["alice"] * 3 + ["bob"] * 3, strict=True):
        (act,) = (await client.image_history(image["uuid"]))["acts"]
        assert (image["name"], act["user"]) == (user, user)


@contextlib.contextmanager
def held_batches(client, *, is_applied):
    """Yield a queue that gets a future for each batch. Its attempt ends with the future's error, if any."""
    held, once = asyncio.Queue(), client.once

    async def hold(attempt, *arguments):
        if not attempt.path.endswith("/batch"):
            return await once(attempt, *arguments)
        response = await once(attempt, *arguments) if is_applied else None
        release = asyncio.get_running_loop().create_future()
        held.put_nowait(release)
        attempt.sent = True
        await release
        return response or await once(attempt, *arguments)

    client.once = hold
    yield held
    client.once = once


async def test_a_cancelled_write_is_left_out_of_the_request_and_of_its_retry(client):
    with held_batches(client, is_applied=False) as held:
        _, waiting, sent, kept = (asyncio.create_task(named(client, name)) for name in "abcd")
        await asyncio.sleep(0)
        waiting.cancel()
        attempt = await held.get()
        sent.cancel()
        attempt.set_exception(errors.OutcomeUnknown("the request was lost"))
        (await held.get()).set_result(None)
        assert (await kept)["name"] == "d"
    assert await names(client) == ["a", "d"]


async def test_a_request_ends_when_all_its_writes_are_cancelled(client):
    with held_batches(client, is_applied=False) as held:
        _, *shared = (asyncio.create_task(named(client, name)) for name in "abc")
        attempt = await held.get()
        for call in shared:
            call.cancel()
        await named(client, "d")
    assert attempt.cancelled()
    assert await names(client) == ["a", "d"]


async def test_each_write_has_its_own_deadline_and_its_own_key_for_a_retry(client):
    with held_batches(client, is_applied=True) as held:
        calls = []
        for name, deadline_s in (("a", 60), ("b", 2), ("c", 60)):
            client._deadline_s = deadline_s
            calls.append(asyncio.create_task(named(client, name)))
            await asyncio.sleep(0)
        with pytest.raises(errors.Indefinite) as unknown:
            await calls[1]
        (await held.get()).set_result(None)
        await calls[2]
    await named(client, "b", key=unknown.value.details.get("key"))
    assert await names(client) == ["a", "b", "c"]


async def test_a_write_stays_indefinite_if_its_batch_may_have_been_applied_and_it_then_fails_alone(cluster, client):
    with held_batches(client, is_applied=True) as held:
        _, *shared = (asyncio.create_task(named(client, name, key=name)) for name in "abc")
        (await held.get()).set_exception(errors.OutcomeUnknown("the response was lost"))
        retry = await held.get()
        cluster.peers["a"].proposer._full = lambda: "the database is full"
        retry.set_exception(errors.BadRequest("the next peer refuses the batch"))
        failures = await asyncio.gather(*shared, return_exceptions=True)
    assert [(type(error), error.details["key"]) for error in failures] == [(errors.OutcomeUnknown, key) for key in "bc"]


@pytest.mark.slow
async def test_a_write_that_is_retried_until_its_deadline_holds_up_no_other(client, monkeypatch):
    spec = commands.COMMANDS["delete_image"]
    monkeypatch.setitem(commands.COMMANDS, "delete_image", replace(spec, handler=lambda *_: 1 / 0))
    monkeypatch.setattr(shared_requests, "_OVERTAKE_S", 0.01)
    client._deadline_s = 600
    failing = asyncio.create_task(client.delete_image(1))
    await asyncio.sleep(0)
    await asyncio.gather(named(client, "a"), named(client, "b"))
    assert not failing.done()
    failing.cancel()


@pytest.mark.slow
async def test_writes_open_no_further_connection_to_a_busy_leader(cluster, client, monkeypatch):
    monkeypatch.setattr(shared_requests, "_OVERTAKE_S", 0.01)
    sizes = requests_of(client)
    with stalled_log(cluster.peers["a"]):
        calls = [asyncio.create_task(client.create_image())]
        await until(lambda: client.paths.is_busy, "the notice")
        for _ in range(3):
            calls.append(asyncio.create_task(client.create_image()))
            await asyncio.sleep(0.03)
    await asyncio.gather(*calls)
    assert sizes[-1] == 3


async def test_closing_the_client_ends_sent_and_waiting_writes():
    async with server(silent) as url, Client([url], deadline_s=60, attempt_s=60) as client:
        sizes = requests_of(client)
        lone, *sent = (asyncio.create_task(client.create_image(key=key)) for key in "abc")
        await asyncio.sleep(0)
        lone.cancel()
        await until(lambda: len(sizes) == 2, "the shared request")
        waiting = asyncio.create_task(client.create_image())
        await asyncio.sleep(0)
    failures = await asyncio.gather(*sent, waiting, return_exceptions=True)
    assert [(error.definite, error.details.get("key")) for error in failures] == [
        (False, "b"),
        (False, "c"),
        (True, None),
    ]


@pytest.mark.slow
async def test_each_write_is_applied_once_when_the_leader_stops_before_its_response(tmp_path):
    async with registry(tmp_path, "abc") as cluster, cluster.client("app", deadline_s=60) as client:
        leader = await cluster.leader()
        prefer_endpoint(client, cluster.url(leader))
        wanted = [f"image {number:02}" for number in range(40)]
        with held_batches(client, is_applied=True) as held:
            calls = asyncio.gather(*(named(client, name) for name in wanted))
            committed = await held.get()
        with stalled_log(cluster.peers[leader]):
            committed.set_exception(errors.OutcomeUnknown("the response was lost"))
            await until(lambda: cluster.peers[leader].proposer.pending == len(wanted) - 1, "the retry")
            await cluster.stop(leader)
        assert [image["name"] for image in await calls] == wanted
        assert await cluster.leader() != leader
        assert await names(client) == wanted
