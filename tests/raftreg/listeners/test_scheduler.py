"""Callers share CPU time and memory, over real sockets. Only the scheduler's clock is simulated."""

import asyncio
import contextlib
import itertools
import random
from collections import Counter
from types import SimpleNamespace

import pytest
from aiohttp import web

from raftreg.listeners import responses, scheduler, time_slices
from raftreg.listeners.admission import Admission
from raftreg.listeners.connections import Connections
from raftreg.listeners.decoding import decode_in_turn
from raftreg.listeners.responses import ResponseSender
from raftreg.listeners.site import Site
from raftreg.service.listener_limits import ListenerLimits
from tests.harness.gateway import until
from zonegw.database.gate import gated

MIB = 1 << 20
# The requests that start at once, those that were queued, and one that overruns.
ITERATION_MS = 2 * 1000 * scheduler._SHORT_S + 5


class Server(Admission):
    """Serves `/CALLER/NAME?steps=&ms=&reserve=&hold=`. `log` has (caller, name, ms, iteration) for each step."""

    def __init__(self, limits):
        self.connections = Connections(limits)
        self.answers = ResponseSender(self.connections, limits)
        super().__init__("test", self.answers)
        self.now = 0.0
        self.iteration = 0
        self.wait_s = None
        self.log, self.arrived, self.finished, self.ended, self.reserved, self.writers = [], [], [], [], [], []
        self.go, self.unhold = asyncio.Event(), asyncio.Event()
        self.go.set()

    def wait_max_s(self, request):
        return self.wait_s

    async def respond(self, request, handler, route):
        self.connections.assign_caller(request.protocol, request.match_info["caller"])
        await self.connections.wait_for_turn(request.protocol, is_urgent="urgent" in request.query)
        try:
            return await handler(request)
        finally:
            self.ended.append(request.match_info["name"])

    async def handle(self, request):
        caller, name = request.match_info["caller"], request.match_info["name"]
        step_ms = float(request.query.get("ms", 1))
        self.arrived.append(name)
        await self.go.wait()
        await time_slices.take_turn()
        await decode_in_turn(await request.read(), len)
        if "reserve" in request.query:
            await responses.reserve(int(request.query["reserve"]))
            self.reserved.append(name)
            await self.unhold.wait()
        for step in range(int(request.query.get("steps", 1))):
            if step and time_slices.is_over():
                await time_slices.give_way()
            self.now += step_ms / 1000 + 1e-9
            self.log.append((caller, name, step_ms, self.iteration))
        self.finished.append(name)
        return web.Response(text="done")

    def count(self):
        self.iteration += 1
        self.counting = asyncio.get_running_loop().call_soon(self.count)

    async def send(self, caller, name, method="GET", body=b"", **query):
        reader, writer = await asyncio.open_connection(*self.address)
        self.writers.append(writer)
        url = f"/{caller}/{name}?" + "&".join(f"{key}={value}" for key, value in query.items())
        writer.write(f"{method} {url} HTTP/1.1\r\nHost: x\r\nContent-Length: {len(body)}\r\n\r\n".encode() + body)
        await until(lambda: str(name) in self.arrived, "the request")
        return reader, writer

    @contextlib.asynccontextmanager
    async def together(self):
        """Let the requests that the block sends begin their work at once."""
        self.go.clear()
        yield
        self.go.set()


async def status(client):
    return int((await client[0].readline()).split()[1])


@pytest.fixture
async def server(monkeypatch):
    server = Server(ListenerLimits(answers_max_bytes=48 * MIB))
    for module in (scheduler, time_slices):
        monkeypatch.setattr(module, "time", SimpleNamespace(perf_counter=lambda: server.now))
    app = server.application()
    app.router.add_route("*", "/{caller}/{name}", server.handle)
    runner = web.AppRunner(app, shutdown_timeout=1)
    await runner.setup()
    await Site(runner, server.connections, ("127.0.0.1", 0), None).start()
    server.address = runner.addresses[0][:2]
    server.count()
    yield server
    server.counting.cancel()
    server.unhold.set()
    for writer in server.writers:
        writer.close()
    await runner.cleanup()
    server.connections.close()
    assert not server.connections.scheduler.has_unstarted
    assert server.answers._reserved.running == 0


def used_ms(log):
    used = Counter()
    for caller, _, step_ms, _ in log:
        used[caller] += step_ms
    return used


def longest_iteration_ms(server):
    return max(sum(step[2] for step in steps) for _, steps in itertools.groupby(server.log, lambda step: step[3]))


async def test_short_requests_share_time_and_not_their_number(server):
    async with server.together():
        clients = [await server.send("cheap", f"c{n}", ms=1) for n in range(100)]
        clients += [await server.send("costly", f"d{n}", ms=5) for n in range(60)]
    assert {await status(client) for client in clients} == {200}
    last_cheap = max(place for place, step in enumerate(server.log) if step[0] == "cheap")
    assert used_ms(server.log[:last_cheap])["costly"] == pytest.approx(100, abs=ITERATION_MS)
    assert longest_iteration_ms(server) <= ITERATION_MS


@pytest.mark.parametrize("seed", range(3))
async def test_long_requests_share_time_whatever_their_number_and_steps(server, seed):
    chance = random.Random(seed)
    async with server.together():
        for caller in "abc":
            for number in range(chance.randint(1, 12)):
                await server.send(caller, f"{caller}{number}", steps=100_000, ms=chance.choice([0.5, 1, 3]))
    await until(lambda: server.now > 9, "nine seconds of work")
    used = used_ms(server.log).values()
    assert len(used) == 3
    assert max(used) - min(used) <= 1000


@pytest.mark.parametrize("callers", [1, 30])
async def test_a_crowd_of_long_requests_is_finished_one_after_the_other(server, callers):
    async with server.together():
        clients = [await server.send(f"p{n % callers}", n, steps=20) for n in range(30)]
    assert {await status(client) for client in clients} == {200}
    steps, most = Counter(), 0
    for _, name, _, _ in server.log:
        steps[name] += 1
        most = max(most, sum(2 < count < 20 for count in steps.values()))
    assert most <= (server.long_max if callers == 1 else scheduler._LONG_WAKES_MAX)


@pytest.mark.parametrize(("caller", "steps"), [("flood", 1), ("light", 1), ("light", 10)])
async def test_a_light_request_does_not_wait_for_a_flood_of_long_ones(server, caller, steps):
    for number in range(20):
        await server.send("flood", number, steps=100_000)
    async with server.together():
        client = await server.send(caller, "light", steps=steps)
    began = server.now
    await until(lambda: "light" in server.finished, "the light request")
    done = max(place for place, step in enumerate(server.log) if step[1] == "light")
    assert sum(step[2] for step in server.log[:done]) - 1000 * began <= steps + 5
    assert await status(client) == 200


async def test_a_long_step_is_followed_by_iterations_for_other_requests(server):
    async with server.together():
        clients = [await server.send("a", n, "POST", bytes(20_000), ms=30) for n in range(4)]
    assert {await status(client) for client in clients} == {200}
    iterations = [step[3] for step in server.log]
    assert min(later - earlier for earlier, later in itertools.pairwise(iterations)) > 8


async def test_reads_of_clients_that_have_left_are_dropped_and_writes_go_on(server):
    reads = [await server.send("a", f"read{n}", steps=10**9) for n in range(10)]
    write = await server.send("a", "write", "POST", steps=3000)
    for _, writer in [*reads, write]:
        writer.close()
    await until(lambda: len(server.ended) == 11, "the end of all requests")
    assert server.finished == ["write"]


@pytest.mark.parametrize(("patience_s", "expected"), [(10, ["new", "newer", "old"]), (0.5, ["old", "new", "newer"])])
@pytest.mark.parametrize("steps", [1, 5], ids=["short", "long"])
async def test_requests_that_will_be_abandoned_go_last_once_a_client_has_given_up(
    server, monkeypatch, steps, patience_s, expected
):
    queues = server.connections.scheduler
    server.long_max = 1
    with monkeypatch.context() as stalled:
        stalled.setattr(queues, "_wake_short" if steps == 1 else "_wake_long", lambda stretch: None)
        server.go.clear()
        clients = {name: await server.send("a", name, steps=steps) for name in ("gone", "old", "new", "newer")}
        if steps == 1:
            stalled.setattr(scheduler, "_SHORT_S", -1)
        server.go.set()
        queue = queues._short if steps == 1 else queues._long
        await until(lambda: len(queue.waiting.get("a", ())) == 4, "all to wait")
        for work, part in zip(queue.waiting["a"], (1, 0.9, 0.2, 0.1), strict=True):
            work.waits_since = server.now - part * patience_s
        clients["gone"][1].close()
        await until(lambda: "gone" in server.ended, "its end")
    await until(lambda: len(server.finished) == 3, "the waiting requests")
    assert server.finished == expected


async def test_a_suspended_write_holds_up_no_other_request(server, monkeypatch):
    """A gateway suspends its writes during a slow commit, also those that have just been woken."""
    opened = asyncio.get_running_loop().create_future()
    give_way = time_slices.give_way

    async def suspended(**options):
        is_write = options.get("may_drop")
        await gated(give_way(**options), lambda: opened if is_write and is_waiting() and not opened.done() else None)

    def is_waiting():
        return server.connections.scheduler._long.waiting

    monkeypatch.setattr(time_slices, "give_way", suspended)
    writes = [await server.send("a", f"write{n}", "POST", bytes(20_000)) for n in range(5)]
    assert await status(await server.send("a", "read", steps=5)) == 200
    assert (server.finished, server.connections.scheduler._dispatched_at) == (["read"], None)
    opened.set_result(None)
    assert {await status(write) for write in writes} == {200}
    iterations = [iteration for _, name, _, iteration in server.log if name != "read"]
    assert len(set(iterations)) == 5, "they don't all begin when the commit ends"


async def test_a_read_that_waits_too_long_is_refused_before_its_work_and_a_write_is_not(server):
    running = [await server.send("a", f"running{n}", steps=10**9) for n in range(2)]
    await until(lambda: sum(step[1] == "running1" for step in server.log) > 2, "both to run")
    server.wait_s = 0.01
    write = await server.send("a", "write", "POST", steps=5)
    assert await status(await server.send("a", "read", steps=5)) == 503
    running[0][1].close()
    assert await status(write) == 200


async def test_an_urgent_request_passes_the_other_requests_of_its_sender(server):
    async with server.together():
        clients = [await server.send("a", n, ms=1000 * scheduler._SHORT_S) for n in range(20)]
        clients.append(await server.send("a", "health", urgent=1))
    assert {await status(client) for client in clients} == {200}
    assert server.finished.index("health") <= 3


async def test_large_responses_wait_for_one_budget_and_small_ones_do_not(server):
    clients = [await server.send(f"p{n}", n, reserve=2 * MIB) for n in range(12)]
    await until(lambda: server.answers._reserved.waiting == 8, "the others to wait")
    assert len(server.reserved) == 4
    clients.append(await server.send("p11", "small", reserve=responses.UNRESERVED_BYTES))
    await until(lambda: "small" in server.reserved, "the small response")
    clients.pop(5)[1].close()
    await until(lambda: server.connections.open == 12, "the close")
    server.unhold.set()
    assert {await status(client) for client in clients} == {200}
    assert "5" not in server.reserved


async def test_one_caller_leaves_memory_to_others(server):
    for number in range(6):
        await server.send("flood", number, reserve=2 * MIB)
    await server.send("other", "other", reserve=2 * MIB)
    await until(lambda: len(server.reserved) == 3, "the reservations")
    assert server.reserved == ["0", "1", "other"]


async def test_a_task_that_a_request_has_started_outlives_its_client(server, monkeypatch):
    tasks = []

    async def background():
        await until(lambda: server.ended, "the request's end")
        await time_slices.give_way()
        return time_slices.current()

    async def take_turn(**_options):
        tasks.append(asyncio.create_task(background()))

    monkeypatch.setattr(time_slices, "take_turn", take_turn)
    (await server.send("a", "read", steps=10**9))[1].close()
    assert await asyncio.gather(*tasks) == [None, None]
