"""Stale and bounded reads, bootstraps and feeds use the nearest endpoint."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from typing import Any

import pytest
from aiohttp import web

from chaos.simulation.clock import Clock
from raftreg import errors
from raftreg.client import endpoints
from raftreg.client.client import Client
from raftreg.client.endpoints import MEASURED_S, NEARER_S, UNHEALTHY_S, Endpoints
from raftreg.protocol import wire
from tests.harness.registry import until

# Far above what a request on loopback usually takes.
STEP_S = 0.15
IMAGE = {"number": 1, "uuid": "0b1c2d3e-0000-4000-8000-00000000000a"}


class Place:
    """A simple registry endpoint that answers after `delay_s`. It records requests, and can refuse them."""

    def __init__(self, name: str, delay_s: float, leader: str = "far") -> None:
        self.name, self.delay_s, self.leader = name, delay_s, leader
        self.asked: list[str] = []
        self.refusal: errors.RegistryError | None = None
        self.is_observer = False
        self.serves = "linearizable"
        self.start = "1.10"
        self.news = ""
        self.last_id = 0
        self.url = ""
        self.feed_ends = asyncio.Event()

    async def answer(self, request: web.Request) -> web.StreamResponse:
        await asyncio.sleep(self.delay_s)
        if request.path == "/healthcheck":
            return self.document({"serves": self.serves})
        self.asked.append(request.path_qs.removeprefix(wire.PREFIX))
        if self.refusal is not None:
            return self.document(self.refusal.to_wire(), self.refusal.http_status)
        if self.is_observer and request.method != "GET":
            refused = errors.NotLeader(self.leader)
            return self.document(refused.to_wire(), refused.http_status)
        if request.path.endswith("/changes"):
            return await self.feed(request)
        if request.path.endswith("/bootstrap"):
            after = int(request.query["after"])
            return self.document({"images": [], "start": self.start, "next": after + 1 if after < 2 else None})
        if request.path.endswith("/ids"):
            self.last_id += 1
            return self.document({"first": self.last_id, "last": self.last_id})
        return self.document({"image": IMAGE, "zones": {}, "images": [], "next": None})

    async def feed(self, request: web.Request) -> web.StreamResponse:
        response = web.StreamResponse(headers=self.headers())
        await response.prepare(request)
        with contextlib.suppress(ConnectionError):
            while not self.feed_ends.is_set():
                await response.write(wire.pack({"type": "heartbeat", "cursor": "1.10", "staleness_s": 0.0}))
                await asyncio.sleep(0.02)
        return response

    def document(self, value: Any, status: int = 200) -> web.Response:
        return web.Response(body=wire.pack(value), status=status, headers=self.headers())

    def headers(self) -> dict[str, str]:
        leader = {wire.HEADER_LEADER: self.leader} if self.leader else {}
        news = {wire.HEADER_ENDPOINTS: self.news} if self.news else {}
        return {"Content-Type": wire.MSGPACK, wire.HEADER_PEER: self.name, **leader, **news}


@contextlib.asynccontextmanager
async def places(*served: Place) -> AsyncIterator[None]:
    async with contextlib.AsyncExitStack() as stack:
        for place in served:
            app = web.Application()
            app.router.add_route("*", "/{path:.*}", place.answer)
            runner = web.AppRunner(app, access_log=None, shutdown_timeout=0.1)
            await runner.setup()
            stack.push_async_callback(runner.cleanup)
            await web.TCPSite(runner, "127.0.0.1", 0).start()
            place.url = f"http://127.0.0.1:{runner.addresses[0][1]}"
        yield


async def measured(client: Client, *exactly: Place) -> None:
    """Let the client measure its endpoints, and these again as long as a busy machine distorts their distances."""
    delays_s = {place.url: place.delay_s for place in exactly}
    client.nearest()

    async def is_measured() -> bool:
        if client._measuring is not None:
            return False
        for one in client.endpoints:
            if one.url in delays_s and (one.rtt_s is None or abs(one.rtt_s - delays_s[one.url]) > STEP_S / 3):
                one.rtt_s, one.measure_at = None, 0.0
                client.nearest()
                return False
        return True

    await until(is_measured)


def forget(*served: Place) -> None:
    for place in served:
        place.asked.clear()


Places = tuple[Place, Place, Place]


@pytest.fixture
async def near_and_far() -> AsyncIterator[Places]:
    """Three endpoints. The leader is the most distant one."""
    near, middle, far = Place("near", 0.0), Place("middle", STEP_S), Place("far", 2 * STEP_S)
    async with places(near, middle, far):
        yield near, middle, far


@pytest.fixture
async def client(near_and_far: Places) -> AsyncIterator[Client]:
    """It has measured the three."""
    async with Client([place.url for place in reversed(near_and_far)]) as client:
        await measured(client, *near_and_far)
        yield client


@pytest.mark.slow
async def test_stale_and_bounded_reads_go_to_the_nearest_endpoint_and_others_to_the_leader(
    near_and_far: Places, client: Client
) -> None:
    near, middle, far = near_and_far
    await client.status()  # from whichever answers the client learns who leads
    forget(near, middle, far)
    await client.get_image(1, consistency="stale")
    await client.get_image(1, consistency="bounded", max_staleness=2.5)
    await client.list_images(consistency="bounded", max_staleness=1)
    await client.zones(consistency="stale")
    assert near.asked == [
        "/images/1?consistency=stale",
        "/images/1?consistency=bounded&max_staleness=2.5",
        "/images?consistency=bounded&max_staleness=1",
        "/zones?consistency=stale",
    ]
    await client.get_image(1)
    await client.allocate_ids(1)
    assert far.asked == ["/images/1?consistency=linearizable", "/ids"]
    assert middle.asked == []


async def test_after_a_refusal_by_an_observer_writes_go_to_the_leader(near_and_far: Places, client: Client) -> None:
    near, middle, far = near_and_far
    near.is_observer = middle.is_observer = True
    client.endpoints.preferred = next(endpoint for endpoint in client.endpoints if endpoint.url == near.url)
    assert await client.allocate_ids(1) == (1, 1)
    forget(near, middle, far)
    assert await client.allocate_ids(1) == (2, 2)
    await client.get_image(1, consistency="stale")
    assert (near.asked, middle.asked, far.asked) == (["/images/1?consistency=stale"], [], ["/ids"])


@pytest.mark.parametrize(
    "refusal",
    [
        errors.NoQuorum("cut off"),
        errors.Overloaded("busy"),
        errors.TooManyRequests("busy"),
        errors.InternalError("bug"),
    ],
)
async def test_a_refusal_of_the_nearest_sends_a_read_to_the_next_nearest_at_once(
    near_and_far: Places, client: Client, refusal: errors.RegistryError
) -> None:
    near, middle, far = near_and_far
    near.refusal = refusal
    forget(near, middle, far)
    await client.get_image(1, consistency="stale")
    assert (len(near.asked), len(middle.asked), len(far.asked)) == (1, 1, 0)
    await client.get_image(1, consistency="stale")
    assert (len(near.asked), len(middle.asked), len(far.asked)) == (1, 2, 0), "it is left alone for a while"


async def test_an_endpoint_without_a_leader_is_the_last_choice(near_and_far: Places) -> None:
    """It may be an observer that was left in an older epoch."""
    near, middle, far = near_and_far
    near.serves = "stale"
    async with Client([place.url for place in near_and_far]) as client:
        await measured(client)
        await client.get_image(1, consistency="stale")
        assert (near.asked, len(middle.asked), far.asked) == ([], 1, [])


async def test_a_feed_leaves_peers_of_an_older_epoch(near_and_far: Places, client: Client) -> None:
    near, middle, far = near_and_far
    near.refusal = errors.WrongEpoch("cursor 1.9 is from epoch 1", epoch=0)
    async with contextlib.aclosing(client.changes("1.9")) as feed:
        assert (await anext(feed))["cursor"] == "1.10"
    middle.refusal = far.refusal = near.refusal
    with pytest.raises(errors.WrongEpoch):
        await anext(client.changes("1.9"))


async def test_a_definite_refusal_is_not_retried_elsewhere(near_and_far: Places, client: Client) -> None:
    near, middle, far = near_and_far
    near.refusal = errors.ImageNotFound("none")
    forget(near, middle, far)
    with pytest.raises(errors.ImageNotFound):
        await client.get_image(1, consistency="stale")
    assert (len(near.asked), len(middle.asked), len(far.asked)) == (1, 0, 0)


async def test_the_nearest_endpoint_is_used_again_when_it_is_back(
    near_and_far: Places, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(endpoints, "UNHEALTHY_S", 0.02)
    near, middle, far = near_and_far
    near.refusal = errors.NoQuorum("cut off")
    await client.get_image(1, consistency="stale")
    near.refusal = None

    async def is_back() -> bool:
        forget(near, middle, far)
        await client.get_image(1, consistency="stale")
        return len(near.asked) == 1

    await until(is_back)


async def test_a_feed_moves_to_the_nearest_endpoint_and_back_to_it_after_a_failure(
    near_and_far: Places, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(endpoints, "UNHEALTHY_S", 0.02)
    near, middle, far = near_and_far
    async with Client([far.url, middle.url, near.url]) as client, asyncio.TaskGroup() as tasks:
        following = tasks.create_task(follow(client))

        async def follows_near() -> bool:
            return bool(near.asked) and client.nearest().name == "near"

        async def fled() -> bool:
            return len(middle.asked) + len(far.asked) > 0

        async def is_back() -> bool:
            return len(near.asked) > 0

        await until(follows_near)
        forget(middle, far)
        near.refusal = errors.NoQuorum("stopping")
        near.feed_ends.set()
        await until(fled)
        near.refusal = None
        near.feed_ends.clear()
        forget(near)
        await until(is_back)
        following.cancel()


async def test_the_feed_returns_to_a_peer_that_has_joined_the_new_epoch_when_the_others_fail() -> None:
    joined, other = Place("joined", 0.0, leader="other"), Place("other", STEP_S, leader="other")
    joined.refusal = errors.WrongEpoch("left behind", epoch=0)
    async with places(joined, other), Client([joined.url, other.url]) as client:
        await measured(client)
        async with contextlib.aclosing(client.changes("1.10")) as feed:
            await anext(feed)
            assert (len(joined.asked), len(other.asked)) == (1, 1)
            joined.refusal, other.refusal = None, errors.NoQuorum("cut off")
            other.feed_ends.set()
            async with asyncio.timeout(10):
                while len(joined.asked) == 1:
                    await anext(feed)


async def follow(client: Client) -> None:
    async for _ in client.changes("1.10"):
        pass


async def test_a_bootstrap_chunk_from_a_lagging_endpoint_is_read_again() -> None:
    """The feed starts at the first chunk's revision. It would not send older changes that a later chunk lacks."""
    ahead, behind = Place("ahead", 0.0), Place("behind", STEP_S)
    ahead.start, behind.start = "1.20", "1.10"
    async with places(ahead, behind), Client([ahead.url, behind.url]) as client:
        await measured(client)
        chunks = client.bootstrap(consistency="stale")
        assert (await anext(chunks))["start"] == "1.20"
        ahead.refusal = errors.NoQuorum("cut off")
        forget(ahead, behind)
        await anext(chunks)
        assert ["consistency=stale" in asked for asked in behind.asked] == [True, False]
        assert "consistency=linearizable" in behind.asked[1]
        await chunks.aclose()


async def test_a_peer_without_a_leader_does_not_say_who_votes() -> None:
    """An observer that was cut off may not know of any change of the voters, and a removed voter neither."""
    new, observer = Place("d", 0.0, leader="d"), Place("o", 0.0, leader="")
    async with places(new, observer), Client([observer.url]) as client:
        new.news = f"d={new.url}"
        client._known.learn(new.news)
        client.endpoints.learn(client._known.learnt)
        await measured(client)
        assert client._known.learnt == [new.news]
        await client.allocate_ids(1)
        assert (new.asked, observer.asked) == (["/ids"], [])


# -- how the nearest is chosen ------------------------------------------------------------------------------------


def three(rtts_s: dict[str, float], clock: Callable[[], float] | None = None) -> tuple[Endpoints, Clock]:
    """The measured endpoints x, y and z, and their clock."""
    time = Clock()
    chosen = Endpoints(["x", "y", "z"], clock=clock or time)
    for endpoint in chosen:
        chosen.measured(endpoint, rtts_s[endpoint.url])
    return chosen, time


def test_the_endpoint_changes_for_a_large_gain_only() -> None:
    chosen, _ = three({"x": 0.020, "y": 0.050, "z": 0.100})
    assert chosen.nearest().url == "x"
    by_url = {endpoint.url: endpoint for endpoint in chosen}
    chosen.measured(by_url["y"], 0.020 - NEARER_S / 2)
    assert chosen.nearest().url == "x"
    chosen.measured(by_url["y"], 0.001)
    assert chosen.nearest().url == "y"


def test_the_endpoint_changes_after_many_slow_answers_only() -> None:
    chosen, _ = three({"x": 0.010, "y": 0.030, "z": 0.100})
    x = chosen.nearest()
    chosen.measured(x, 0.050)
    assert chosen.nearest() is x
    for _ in range(20):
        chosen.measured(x, 0.050)
    assert chosen.nearest().url == "y"


def test_endpoints_are_measured_periodically_and_after_a_growing_delay_when_they_fail() -> None:
    chosen, clock = three({"x": 0.010, "y": 0.030, "z": 0.100})
    assert chosen.due() == []
    clock.now += MEASURED_S
    assert len(chosen.due()) == 3
    chosen, clock = three({"x": 0.010, "y": 0.030, "z": 0.100})
    x = chosen.nearest()
    for rest_s in (1, 2, 4, 8, 8):
        chosen.avoid(x)
        assert chosen.nearest().url == "y"
        clock.now += (rest_s - 0.5) * UNHEALTHY_S
        assert x not in chosen.due()
        clock.now += UNHEALTHY_S
        assert x in chosen.due()
        assert chosen.nearest().url == "y", "not before it was measured"
    chosen.measured(x, 0.010)
    assert chosen.nearest() is x


def test_if_all_endpoints_fail_one_of_them_is_still_used() -> None:
    chosen, _ = three({"x": 0.010, "y": 0.030, "z": 0.100})
    for endpoint in chosen:
        chosen.avoid(endpoint)
    assert chosen.nearest().url in "xyz"
    assert chosen.nearest(["x", "y"]).url == "z"
    assert chosen.leading(["x", "z"]).url == "y"


def test_after_a_silent_leader_comes_a_peer_that_answers() -> None:
    for _ in range(50):  # the choice is random
        endpoints = Endpoints(["https://a:1", "https://b:1", "https://c:1"])
        leader, answering, _dead = endpoints
        endpoints.preferred = leader
        endpoints.answered(answering)
        endpoints.avoid(leader)
        assert endpoints.leading() is answering
