"""A reader that has paused gets the whole TLS stream of a sender that has closed meanwhile."""

import asyncio
import gc
import random
import socket

import aiohttp
import pytest
import uvloop

from raftreg.listeners.connections import Connections
from raftreg.listeners.event_loop import Loop
from raftreg.service.listener_limits import ListenerLimits
from tests.harness.closing_server import FRAMINGS, closing_server, end_tls, framed
from tests.harness.private_ca import certified
from zonegw.http_client.external import create_tls_context

DATA = random.Random(1).randbytes(1 << 20)


@pytest.fixture(scope="module")
def contexts(tmp_path_factory):
    server, trusted = certified(tmp_path_factory.mktemp("tls"))
    server.num_tickets = 0  # a client that closes without reading them would reset the connection
    return server, create_tls_context(trusted)


class Hesitant(asyncio.Protocol):
    def __init__(self):
        self.data, self.ended = b"", asyncio.Event()

    def connection_made(self, transport):
        self.transport = transport
        self.data_received(b"")

    def data_received(self, data):
        self.data += data
        self.transport.pause_reading()
        asyncio.get_running_loop().call_later(0.02, self.transport.resume_reading)

    def connection_lost(self, error):
        self.ended.set()


@pytest.mark.parametrize("size", [1, 100_000, 700_000])
def test_a_listener_gets_every_byte(contexts, size):
    def send(address):
        with contexts[1].wrap_socket(socket.create_connection(address), server_hostname="localhost") as link:
            link.sendall(DATA[:size])
            end_tls(link)

    async def receive():
        reader = Hesitant()
        listener = await Connections(ListenerLimits()).listen(lambda: reader, "127.0.0.1", 0, contexts[0])
        await asyncio.to_thread(send, listener.sockets[0].getsockname())
        await reader.ended.wait()
        listener.close()
        return reader.data

    assert uvloop.run(receive(), loop_factory=Loop) == DATA[:size]


@pytest.mark.slow
@pytest.mark.parametrize("size", [50_000, 300_000, 1 << 20])
@pytest.mark.parametrize("framing", FRAMINGS)
def test_an_http_client_gets_every_byte(contexts, framing, size):
    async def receive(url):
        data = b""
        async with aiohttp.ClientSession(read_bufsize=8192) as http, http.get(url, ssl=contexts[1]) as answer:
            while piece := await asyncio.sleep(0.002) or await answer.content.readany():
                data += piece
        return data

    with closing_server(lambda _: framed(DATA[:size], framing), contexts[0]) as url:
        assert uvloop.run(receive(url), loop_factory=Loop) == DATA[:size]


def test_only_the_use_of_a_closed_socket_by_tls_is_kept_out_of_the_log(caplog):
    fatal, other = "Fatal error on SSL protocol", RuntimeError("other")

    async def report():
        near, far = socket.socketpair()
        with far:
            _, writer = await asyncio.open_connection(sock=near)
            writer.close()
            await writer.wait_closed()
        with pytest.raises(RuntimeError) as closed:
            writer.write(b"late")
        for message, error in (fatal, closed.value), (fatal, other), ("elsewhere", closed.value):
            asyncio.get_running_loop().call_exception_handler({"message": message, "exception": error})

    uvloop.run(report(), loop_factory=Loop)
    assert caplog.messages == [fatal, "elsewhere"]
    assert caplog.records[0].exc_info[1] is other


def test_a_connection_that_closes_at_the_end_of_an_upload_fails_the_request_and_logs_nothing(caplog):
    async def upload(port):
        transports = []

        class Connector(aiohttp.TCPConnector):
            async def connect(self, *arguments, **options):
                connection = await super().connect(*arguments, **options)
                transports.append(connection.transport)
                return connection

        async def body():
            yield b"data"
            await asyncio.sleep(0)
            transports[0].close()

        async with aiohttp.ClientSession(connector=Connector()) as http:
            with pytest.raises(aiohttp.ClientConnectionError):
                await http.put(f"http://127.0.0.1:{port}", data=body())

    with socket.create_server(("127.0.0.1", 0)) as server:
        uvloop.run(upload(server.getsockname()[1]), loop_factory=Loop)
    gc.collect()
    assert caplog.messages == []
