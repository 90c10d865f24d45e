"""Bounds of connections, attacked over real sockets with both event loops: that of the product and that of tests."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import ssl
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path

import pytest
import uvloop

from raftreg.config import TlsFiles
from raftreg.credentials import certificates
from raftreg.credentials.certificates import Subject
from raftreg.listeners.accepting import Listener
from raftreg.listeners.connections import Connections
from raftreg.listeners.turns import Turns
from raftreg.service.listener_limits import ListenerLimits

pytestmark = pytest.mark.slow

WAIT_S = 20.0
HOST = "127.0.0.1"
Client = tuple[asyncio.StreamReader, asyncio.StreamWriter]
WRITERS = []


class Service(asyncio.Protocol):
    """Answers each line. `I am NAME` makes the caller known, and `work` is a request that never ends. After `bye`
    the connection is closed twice, and the service stops."""

    def __init__(self, connections: Connections) -> None:
        self._connections = connections
        self._transport: asyncio.Transport | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport  # type: ignore[assignment]

    def data_received(self, data: bytes) -> None:
        words = data.decode().split()
        with self._connections.serving(self):
            if words[:2] == ["I", "am"]:
                self._connections.assign_caller(self, words[2])
            if words == ["work"]:
                self._connections.keep(self)
            assert self._transport is not None
            self._transport.write(b"yes\n")
            if words == ["bye"]:
                self._transport.close()
                self._transport.close()
                asyncio.get_running_loop().call_soon(self._connections.close)


@pytest.fixture(params=[asyncio.new_event_loop, uvloop.new_event_loop], ids=["asyncio", "uvloop"])
def run(request: pytest.FixtureRequest) -> Callable[[Awaitable[None]], None]:
    """Run a coroutine in a new event loop of one kind."""

    async def bounded(test: Awaitable[None]) -> None:
        try:
            async with asyncio.timeout(WAIT_S):
                await test
        finally:
            for writer in WRITERS:
                writer.transport.abort()
            WRITERS.clear()

    def run(test: Awaitable[None]) -> None:
        with asyncio.Runner(loop_factory=request.param) as runner:
            runner.run(bounded(test))

    return run


@contextlib.asynccontextmanager
async def listening(
    tls: ssl.SSLContext | None = None, **limits: float
) -> AsyncIterator[tuple[Connections, Listener, int]]:
    connections = Connections(ListenerLimits(**limits))  # type: ignore[arg-type]
    listener = await connections.listen(lambda: Service(connections), HOST, 0, tls)
    try:
        yield connections, listener, listener.sockets[0].getsockname()[1]
    finally:
        listener.close()
        connections.close()


async def connect(port: int, *lines: str, tls: ssl.SSLContext | None = None) -> Client:
    reader, writer = await asyncio.open_connection(HOST, port, ssl=tls)
    WRITERS.append(writer)
    for line in lines:
        assert await ask((reader, writer), line)
    return reader, writer


async def ask(client: Client, line: str) -> bool:
    """Whether the service answers a line."""
    client[1].write(f"{line}\n".encode())
    with contextlib.suppress(ConnectionError):
        return await client[0].readline() == b"yes\n"
    return False


async def is_ended(client: Client) -> bool:
    """Wait until the service has closed the connection."""
    with contextlib.suppress(ConnectionError):
        return await client[0].read() == b""
    return True


async def until(condition: Callable[[], bool]) -> None:
    while not condition():  # noqa: ASYNC110 - closing a descriptor sets no event
        await asyncio.sleep(0.001)


def test_silent_connections_end_before_those_of_known_callers(run: Callable[[Awaitable[None]], None]) -> None:
    async def test() -> None:
        async with listening(connections_max=8) as (connections, _, port):
            alice = await connect(port, "I am alice")
            silent = [await connect(port) for _ in range(30)]
            assert all(await asyncio.gather(*(is_ended(client) for client in silent[:23])))
            bob = await connect(port, "I am bob")
            assert await ask(alice, "hello")
            assert await ask(bob, "hello")
            assert connections.open <= 8

    run(test())


def test_one_address_has_a_share_of_connections_without_a_known_caller(run: Callable[[Awaitable[None]], None]) -> None:
    async def test() -> None:
        async with listening(connections_address_max=3) as (connections, _, port):
            known = [await connect(port, f"I am {name}") for name in "abcdefgh"]
            silent = [await connect(port) for _ in range(5)]
            assert all([await is_ended(client) for client in silent[:2]])
            assert all([await ask(client, "hello") for client in [*known, *silent[2:]]])
            assert connections.closed == {"connections_address_max": 2}

    run(test())


def test_a_caller_with_too_many_connections_loses_idle_ones_and_no_other_caller_does(
    run: Callable[[Awaitable[None]], None],
) -> None:
    async def test() -> None:
        async with listening(connections_caller_max=3) as (connections, _, port):
            bob = await connect(port, "I am bob")
            busy = await connect(port, "I am alice", "work")
            idle = [await connect(port, "I am alice") for _ in range(4)]
            assert all([await is_ended(client) for client in idle[:2]])
            assert all([await ask(client, "hello") for client in (bob, busy, *idle[2:])])
            assert connections.closed == {"connections_caller_max": 2}

    run(test())


def test_if_known_callers_use_all_connections_the_new_one_ends(run: Callable[[Awaitable[None]], None]) -> None:
    async def test() -> None:
        async with listening(connections_max=4) as (_, _, port):
            busy = [await connect(port, f"I am {name}", "work") for name in "abcd"]
            assert await is_ended(await connect(port))
            assert all([await ask(client, "hello") for client in busy])

    run(test())


@pytest.mark.parametrize("sent", [b"", b"GET / HT"])
def test_a_connection_without_a_request_ends(run: Callable[[Awaitable[None]], None], sent: bytes) -> None:
    async def test() -> None:
        async with listening(connection_idle_max_s=0.01) as (connections, _, port):
            client = await connect(port)
            assert await is_ended(client)
            assert connections.closed == {"connection_idle_max_s": 1}

    run(test())


def test_connections_that_clients_close_are_not_counted_any_more(run: Callable[[Awaitable[None]], None]) -> None:
    async def test() -> None:
        async with listening() as (connections, _, port):
            for client in [await connect(port, "I am alice") for _ in range(5)]:
                client[1].close()
            await until(lambda: connections.open == 0)
            assert not connections.closed

    run(test())


@pytest.fixture
def tls(tmp_path: Path) -> TlsFiles:
    return certificates.issue(certificates.create_authority("test"), Subject("a", "peer"), tmp_path)


def test_silent_connections_end_before_their_tls_handshake(
    run: Callable[[Awaitable[None]], None], tls: TlsFiles
) -> None:
    async def test() -> None:
        async with listening(certificates.server_context(tls), connections_max=4) as (connections, _, port):
            silent = [await connect(port) for _ in range(20)]
            assert all([await is_ended(client) for client in silent[:16]])
            context = certificates.client_context(tls)
            client = await connect(port, tls=context)
            assert await ask(client, "hello")
            assert connections.open <= 4

    run(test())


@pytest.mark.parametrize("lines", [["bye"], ["hello", "bye"]], ids=["with the handshake", "later"])
def test_a_stop_passes_a_connection_that_was_closed_twice(
    run: Callable[[Awaitable[None]], None], tls: TlsFiles, lines: list[str]
) -> None:
    async def test() -> None:
        failures = []
        asyncio.get_running_loop().set_exception_handler(lambda _loop, context: failures.append(context))
        async with listening(certificates.server_context(tls)) as (_, _, port):
            client = await connect(port, tls=certificates.client_context(tls))
            assert all([await ask(client, line) for line in lines])
            assert await is_ended(client)
        assert failures == []

    run(test())


def test_a_tls_handshake_has_a_time_limit(run: Callable[[Awaitable[None]], None], tls: TlsFiles) -> None:
    async def test() -> None:
        server = certificates.server_context(tls)
        async with listening(server, connection_handshake_max_s=0.01) as (connections, _, port):
            assert await is_ended(await connect(port))
            await until(lambda: connections.open == 0)

    run(test())


def test_the_certificate_makes_a_caller_known_before_its_first_request(
    run: Callable[[Awaitable[None]], None], tls: TlsFiles
) -> None:
    async def test() -> None:
        async with listening(certificates.server_context(tls), connections_max=6) as (_, _, port):
            context = certificates.client_context(tls)
            clients = [await connect(port, tls=context) for _ in range(3)]
            assert all([await ask(client, "hello") for client in clients])
            silent = [await connect(port) for _ in range(20)]
            assert all([await is_ended(client) for client in silent[:17]])
            assert all([await ask(client, "hello") for client in clients])

    run(test())


def test_requests_of_strangers_begin_one_by_one(run: Callable[[Awaitable[None]], None]) -> None:
    async def test() -> None:
        async with listening() as (connections, _, port):
            clients = [await connect(port, "hello") for _ in range(8)]
            turns = [
                asyncio.create_task(connections.wait_for_turn(protocol)) for protocol in list(connections._by_protocol)
            ]
            await asyncio.sleep(0)
            assert sum(turn.done() for turn in turns) == 1
            await asyncio.gather(*turns)
            assert len(turns) == len(clients)

    run(test())


def test_a_certificate_gets_in_beside_many_handshakes_without_one(
    run: Callable[[Awaitable[None]], None], tls: TlsFiles
) -> None:
    """Those wait for each other after the first, and what a silent connection has not begun takes no turn."""

    async def test() -> None:
        async with listening(certificates.server_context(tls)) as (connections, _, port):
            silent = [await connect(port) for _ in range(50)]
            anybody = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            anybody.check_hostname, anybody.verify_mode = False, ssl.CERT_NONE
            for _ in range(10):
                stranger, _ = await connect(port, tls=anybody)
                with pytest.raises(ssl.SSLError):
                    await stranger.read()
            client = await connect(port, tls=certificates.client_context(tls))
            assert await ask(client, "hello")
            await until(lambda: connections.open == len(silent) + 1)

    run(test())


def test_an_address_whose_handshake_failed_stays_known_between_the_waves_of_a_flood(run, tls, monkeypatch):
    async def test():
        async with listening(certificates.server_context(tls)) as (connections, _, port):
            monkeypatch.setattr("raftreg.listeners.connections._FAILING_S", 3600)
            _, writer = await connect(port)
            writer.write(b"GET / HTTP/1.1\r\n\r\n")
            await until(lambda: HOST in connections._failing)
            writer.close()
            for remembered_s, failing in ((3600, [HOST]), (0, [])):
                monkeypatch.setattr("raftreg.listeners.connections._FAILING_S", remembered_s)
                connections._idle_timer.cancel()
                connections._close_idle()
                assert [*connections._failing] == failing

    run(test())


@pytest.mark.parametrize("secured", [True, False], ids=["handshakes", "first requests"])
def test_a_process_whose_commits_are_slow_lets_more_clients_in_after_each(
    run: Callable[[Awaitable[None]], None], tls: TlsFiles, secured: bool
) -> None:
    """With a fixed number between two commits, clients give up before their turn, and queue again."""
    clients, commit_s, commits = 100, 0.1, 0

    def commit() -> None:
        nonlocal commits
        commits += 1
        time.sleep(commit_s)
        asyncio.get_running_loop().call_soon(commit)

    async def test() -> None:
        context = certificates.client_context(tls) if secured else None
        async with listening(certificates.server_context(tls) if secured else None) as (connections, _, port):
            commit()
            opened = await asyncio.gather(*(connect(port, tls=context) for _ in range(clients)))
            assert all(await asyncio.gather(*(ask(client, "hello") for client in opened)))
            await asyncio.gather(
                *(connections.wait_for_turn(protocol) for protocol in connections._by_protocol if not secured)
            )
            assert commits < clients / 2

    run(test())


def test_a_connection_that_is_cut_gives_its_descriptor_back_before_its_turn(
    run: Callable[[Awaitable[None]], None], tls: TlsFiles
) -> None:
    async def test() -> None:
        async with listening(certificates.server_context(tls), connections_max=4) as (connections, listener, port):
            connections._handshakes = connections._repeated_handshakes = Turns(1, every_s=2 * WAIT_S)
            clients = [await connect(port) for _ in range(20)]
            for _, writer in clients:
                writer.write(b"no handshake")
            await until(lambda: len(listener._handshakes) <= 4)

    run(test())


def test_a_client_that_has_gone_leaves_no_wait_for_its_turn_and_no_cycle(
    run: Callable[[Awaitable[None]], None],
) -> None:
    async def test() -> None:
        async with listening() as (connections, _, port):
            connections._stranger_requests = Turns(1, every_s=WAIT_S)
            client = await connect(port, "hello")
            ((protocol, connection),) = connections._by_protocol.items()
            await connections.wait_for_turn(protocol)
            waiting = asyncio.create_task(connections.wait_for_turn(protocol))
            await asyncio.sleep(0)
            client[1].close()
            with pytest.raises(ConnectionResetError):
                await waiting
            assert connection.turn is None

    run(test())


def test_a_connection_that_is_cut_at_once_gives_its_descriptor_back(run: Callable[[Awaitable[None]], None]) -> None:
    async def test() -> None:
        async with listening() as (connections, _, _):
            with socket.create_server((HOST, 0)) as server, socket.create_connection(server.getsockname()):
                theirs, _ = server.accept()
                opening = connections.register_socket(theirs, HOST, lambda: Service(connections), None)
                (connection,) = connections._strangers.unused
                connections._cut(connection, "test")
                await asyncio.wait({opening})
                await until(lambda: connection.socket.fileno() == -1)

    run(test())
