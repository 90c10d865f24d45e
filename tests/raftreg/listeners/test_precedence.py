"""Busy callers pause for quiet ones, but never for long."""

import asyncio
import itertools
import socket

import pytest
from aiohttp import web

from raftreg.listeners import precedence
from raftreg.listeners.admission import Admission
from raftreg.listeners.connections import Connections
from raftreg.listeners.precedence import Precedence
from raftreg.listeners.responses import ResponseSender
from raftreg.listeners.site import Site
from raftreg.listeners.time_slices import give_way
from raftreg.listeners.turns import Turns
from raftreg.service.listener_limits import ListenerLimits
from tests.harness.gateway import until


async def test_the_long_work_of_a_busy_caller_pauses_for_the_request_of_a_quiet_one(monkeypatch):
    monkeypatch.setattr(precedence, "_PAUSE_MAX_S", 3600)
    monkeypatch.setattr(precedence, "_CONTENDED_S", 3600)
    connections, end, begun, pieces, beside = Connections(ListenerLimits()), asyncio.Event(), [], [], []

    class ByPath(Admission):
        async def respond(self, request, handler, route):
            connections.assign_caller(request.protocol, request.path)
            return await super().respond(request, handler, route)

    async def answer(request):
        begun.append(request.path)
        if request.path == "/quiet":
            before = len(pieces)
            for _ in range(3):
                await asyncio.sleep(0)
            beside.append(len(pieces) - before)
        elif len(begun) < 20:
            await end.wait()
        while request.path == "/busy" and not end.is_set():
            pieces.append(None)
            await give_way()
        return web.Response()

    app = ByPath("test", ResponseSender(connections, ListenerLimits())).application()
    app.router.add_get("/{caller}", answer)
    runner = web.AppRunner(app)
    await runner.setup()
    await Site(runner, connections, ("127.0.0.1", 0), None).start()
    quiet, *busy = (socket.create_connection(runner.addresses[0]) for _ in range(21))
    try:
        for client in busy:
            client.send(b"GET /busy HTTP/1.1\r\nHost: x\r\n\r\n")
        for count in (1, 2):  # on a new connection, and on a known one
            pieces.clear()
            await until(lambda: len(pieces) > 20, "the long work")
            quiet.send(b"GET /quiet HTTP/1.1\r\nHost: x\r\n\r\n")
            await until(lambda count=count: len(beside) == count, "the answer")
        assert beside == [0, 0]
    finally:
        end.set()
        for client in (quiet, *busy):
            client.close()
        await runner.cleanup()
        connections.close()


@pytest.mark.parametrize("iteration_s", [0.0005, 0.05])
@pytest.mark.parametrize("every", range(1, 11))
async def test_quiet_callers_that_never_stop_leave_turns_to_a_busy_one(iteration_s, every):
    iteration = 0
    pauses = Precedence(lambda: iteration * iteration_s)
    turns = Turns(1, holds=pauses.holds)
    *_, last = (turns.queue("busy") for _ in range(10))
    for iteration in itertools.takewhile(lambda _: not last.done(), range(200)):
        if iteration % every == 0:
            pauses.arrived("quiet")
        await asyncio.sleep(0)
    assert last.done()


async def test_nobody_pauses_for_itself_or_for_a_request_that_met_no_other_work():
    pauses = Precedence(lambda: 1.0)
    pauses.arrived("quiet")
    assert not pauses.holds("busy")
    pauses.arrived("busy")
    assert not pauses.holds("busy")
    pauses.arrived("quiet")
    assert (pauses.holds("busy"), pauses.holds("quiet")) == (True, False)


async def test_after_a_long_pause_busy_callers_run_for_as_long_and_not_for_many_slow_iterations():
    iteration = 0
    pauses = Precedence(lambda: iteration * 0.03)
    pauses.holds("busy")
    held = []
    for iteration in range(12):  # noqa: B007 - the clock reads it
        pauses.arrived("quiet")
        held.append(pauses.holds("busy"))
        await asyncio.sleep(0)
    assert {len(list(run)) for _, run in itertools.groupby(held)} <= {1, 2, 3}
    assert held.count(False) >= 4
