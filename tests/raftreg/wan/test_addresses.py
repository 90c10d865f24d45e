"""Every kind of outgoing connection reaches a host whose preferred address is silent."""

import asyncio
import errno
import socket
import ssl
import urllib.request
from contextlib import closing

import aiohttp
import pytest
import requests
from aiohttp import web

from raftreg.wan import blocking, outgoing, resolver
from tests.harness.private_ca import certified
from zonegw.openstack_client.login import session_of

HOST = "localhost"
SILENT = "127.0.0.2"
WORKING = "127.0.0.1"
# The silent address would use up the first, and the test fails after the second.
TIMEOUT_S = 40
WAIT_S = 20


@pytest.fixture
def publish(monkeypatch):
    """Return a function that gives HOST its addresses, for the product's resolver and for the libraries."""

    def set_addresses(*addresses):
        look_up = socket.getaddrinfo

        def look_up_all(host, *rest, **options):
            hosts = addresses if host == HOST else [host]
            return [found for one in hosts for found in look_up(one, *rest, **options)]

        monkeypatch.setattr(socket, "getaddrinfo", look_up_all)
        monkeypatch.setattr(resolver, "_system_addresses", lambda *_: addresses)
        monkeypatch.setattr(resolver, "_shared", resolver.Resolver())

    return set_addresses


@pytest.fixture
async def server(tmp_path):
    """Serve HTTPS at WORKING. Yield the port and the CA file."""
    served, authority = certified(tmp_path)

    async def respond(_request):
        return web.Response(text="reached")

    runner = web.ServerRunner(web.Server(respond), shutdown_timeout=0.1)
    await runner.setup()
    await web.TCPSite(runner, WORKING, 0, ssl_context=served).start()
    yield runner.addresses[0][1], str(authority)
    await runner.cleanup()


def trusting(authority):
    return ssl.create_default_context(cafile=authority)


async def by_raft_link(port, authority):
    class Link(asyncio.Protocol):
        def connection_made(self, transport):
            self.address = transport.get_extra_info("peername")[0]
            transport.abort()

    link = await outgoing.connect(Link, HOST, port, trusting(authority))
    return link.address == WORKING


async def by_streams(port, authority):
    _, writer = await outgoing.open_streams(HOST, port, trusting(authority))
    address = writer.get_extra_info("peername")[0]
    writer.transport.abort()
    return address == WORKING


async def by_aiohttp(port, authority):
    async with aiohttp.ClientSession(connector=outgoing.HttpConnector(trusting(authority))) as session:
        return (await session.get(f"https://{HOST}:{port}/")).ok


async def by_http_client(port, authority):
    with closing(blocking.HttpsConnection(HOST, port, timeout=TIMEOUT_S, context=trusting(authority))) as connection:
        await asyncio.to_thread(connection.request, "GET", "/")
        return (await asyncio.to_thread(connection.getresponse)).read() == b"reached"


async def by_urllib(port, authority):
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), blocking.Handler(trusting(authority)))
    with await asyncio.to_thread(opener.open, f"https://{HOST}:{port}/", timeout=TIMEOUT_S) as response:
        return response.read() == b"reached"


def openstack_session(authority):
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("OS_AUTH_TYPE", "none")
        session, _ = session_of(None, None, authority)
    session.session.trust_env = False
    session.timeout = TIMEOUT_S
    return session


async def by_keystoneauth(port, authority):
    session = openstack_session(authority)
    with session.session:
        return (await asyncio.to_thread(session.get, f"https://{HOST}:{port}/")).text == "reached"


@pytest.mark.parametrize("reach", [by_raft_link, by_streams, by_aiohttp, by_http_client, by_urllib, by_keystoneauth])
async def test_a_silent_address_does_not_hide_a_working_one(publish, server, reach):
    port, authority = server
    # A listener with a full queue drops further SYNs, as a filter does.
    with socket.create_server((SILENT, port), backlog=0), socket.create_connection((SILENT, port)):
        publish(SILENT, WORKING)
        assert await asyncio.wait_for(reach(port, authority), WAIT_S)


@pytest.mark.parametrize("reach", [by_raft_link, by_streams])
async def test_an_address_that_ends_the_handshake_does_not_hide_a_working_one(publish, server, reach):
    port, authority = server
    async with await asyncio.start_server(lambda _, writer: writer.transport.abort(), SILENT, port):
        publish(SILENT, WORKING)
        assert await reach(port, authority)


@pytest.mark.parametrize("reach", [by_http_client, by_urllib, by_keystoneauth])
async def test_a_blocking_connection_verifies_the_server(publish, server, tmp_path_factory, reach):
    _, other_authority = certified(tmp_path_factory.mktemp("other"))
    publish(WORKING)
    with pytest.raises(Exception, match="CERTIFICATE_VERIFY_FAILED"):
        await reach(server[0], str(other_authority))


async def test_a_refusal_is_reported_although_another_address_has_no_route(publish, monkeypatch):
    """A voter starts an election at once when its leader's port refuses."""
    loop = asyncio.get_running_loop()
    connect = loop.sock_connect

    async def connect_with_one_route(connection, address):
        if address[0] != WORKING:
            raise OSError(errno.ENETUNREACH, "Network is unreachable")
        await connect(connection, address)

    monkeypatch.setattr(loop, "sock_connect", connect_with_one_route)
    with socket.socket() as closed:
        closed.bind((WORKING, 0))
        publish(WORKING, SILENT)
        with pytest.raises(ConnectionRefusedError):
            await outgoing.open_streams(HOST, closed.getsockname()[1], None)


def test_a_host_with_only_silent_addresses_times_out(publish):
    with socket.create_server((SILENT, 0), backlog=0) as full, socket.create_connection(full.getsockname()):
        publish(SILENT)
        with pytest.raises(requests.ConnectTimeout, match="no response in time"):
            openstack_session(None).session.get(f"http://{HOST}:{full.getsockname()[1]}/", timeout=0.05)
