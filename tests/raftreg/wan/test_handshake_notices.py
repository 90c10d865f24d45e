"""A server's notices on a queued TLS handshake reach the client, and leave the handshake intact."""

import asyncio
import socket
import ssl

import pytest
import uvloop

from raftreg.credentials import certificates
from raftreg.credentials.certificates import Subject
from raftreg.wan import handshake_notices, tcp
from raftreg.wan.handshake_notices import HandshakeNotices, notices_received
from tests.harness.certificates import issue
from tests.harness.gateway import until

pytestmark = pytest.mark.skipif(not hasattr(socket, "TCP_INFO"), reason="only Linux reports the received bytes")


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
@pytest.mark.parametrize("count", [1, 2, 3])
@pytest.mark.parametrize("group", ["prime256v1", None], ids=["one hello", "a second hello"])
def test_a_handshake_succeeds_after_any_number_of_notices(tmp_path, monkeypatch, run, count, group):
    monkeypatch.setattr(handshake_notices, "NEXT_NOTICE_S", 3600)
    authority = certificates.create_authority("c1")
    server_tls = certificates.server_context(issue(authority, tmp_path, Subject("a", "peer")))
    client_tls = certificates.client_context(issue(authority, tmp_path, Subject("app", "client")))
    if group is None:
        files = issue(authority, tmp_path, Subject("other", "client"))
        client_tls = ssl.create_default_context(cafile=files.ca)
        client_tls.check_hostname = False
        client_tls.load_cert_chain(files.cert, files.key)

    async def connect():
        with socket.create_server(("127.0.0.1", 0)) as listener:
            own = socket.create_connection(listener.getsockname())
            accepted, _ = listener.accept()
        opening = asyncio.create_task(asyncio.open_connection(sock=own, ssl=client_tls, server_hostname="a"))
        with HandshakeNotices(accepted) as notices:
            for sent in range(1, count + 1):
                await until(lambda sent=sent: notices_received(tcp.read_info(own)) == sent, "the notice")
                if sent < count:
                    notices._send()
        loop = asyncio.get_running_loop()
        served, _ = await loop.connect_accepted_socket(asyncio.Protocol, accepted, ssl=notices.continuing(server_tls))
        reader, writer = await opening
        served.write(b"data")
        assert await reader.readexactly(4) == b"data"
        assert notices_received(tcp.read_info(own)) == 0
        served.abort()
        writer.transport.abort()
        await asyncio.sleep(0)

    run(connect())
