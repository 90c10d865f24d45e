"""A connection whose first SYN is lost doesn't wait for the kernel's retransmission."""

import asyncio
import socket

import pytest

from raftreg.wan import sockets


@pytest.mark.parametrize("winner", [0, 3])
async def test_the_first_or_the_newest_attempt_connects_and_all_others_are_closed(monkeypatch, winner):
    loop = asyncio.get_running_loop()
    connect = loop.sock_connect
    attempts = []
    healed = asyncio.Event()

    async def lose_most(connection, address):
        attempts.append(connection)
        if len(attempts) == 4:
            healed.set()
        elif len(attempts) == 3:
            monkeypatch.setattr(sockets, "SPARE_EVERY_S", 60)
        await (healed.wait() if len(attempts) == winner + 1 else loop.create_future())
        await connect(connection, address)

    monkeypatch.setattr(sockets, "SPARE_EVERY_S", 0.001)
    monkeypatch.setattr(loop, "sock_connect", lose_most)
    with socket.create_server(("127.0.0.1", 0)) as server, await sockets.open_socket(*server.getsockname()) as opened:
        await asyncio.sleep(0)
        assert opened.getpeername() == server.getsockname()
        assert [attempt for attempt in attempts if attempt.fileno() >= 0] == [attempts[winner]] == [opened]
