"""A returning client resumes its TLS session, and the peer still checks its identity, revocation and expiry."""

import asyncio
import datetime
import ssl

import pytest

from raftreg import errors
from raftreg.client import Client
from raftreg.credentials import certificates
from raftreg.credentials.certificates import Subject, api_client_context
from raftreg.credentials.handshake import ServerConnection
from raftreg.credentials.holder import CertificateHolder
from raftreg.credentials.revocations import Revocation
from raftreg.model import access
from raftreg.service.known_time import known_time
from raftreg.wan import tls_sessions
from tests.harness.certificates import issue
from tests.harness.gateway import until
from tests.harness.registry import registry

pytestmark = pytest.mark.slow


@pytest.fixture
def resumed(monkeypatch):
    """A list that tells for each handshake that OpenSSL completes at a peer whether it has resumed a session."""
    handshakes, do_handshake = [], ssl.SSLObject.do_handshake

    def record(connection):
        do_handshake(connection)
        if isinstance(connection, ServerConnection):
            handshakes.append(connection.session_reused)

    monkeypatch.setattr(ssl.SSLObject, "do_handshake", record)
    return handshakes


async def disconnect(client):
    """End the client's idle connections, as a peer does after a while."""
    idle = [protocol for pool in client.http().connector._conns.values() for protocol, _ in pool]
    for protocol in idle:
        protocol.transport.abort()
    await until(lambda: not any(protocol.is_connected() for protocol in idle), "the end of the connections")


async def writer_of(client):
    """Write on a new connection, and return the certificate that the registry records."""
    await disconnect(client)
    image = await client.create_image()
    return (await client.image_history(image["uuid"]))["acts"][0]["certificate"]


async def test_a_resumed_session_has_the_identity_and_the_rights_of_its_certificate(cluster, resumed):
    async with cluster.client("app") as app, cluster.client() as operator:
        writers = [await writer_of(client) for _ in range(3) for client in (app, operator)]
        with pytest.raises(errors.Forbidden):
            await app.set_quota("demo", images_max=1)
    assert writers == ["client app", "operator operator"] * 3
    assert resumed == [False] * 2 + [True] * 4


async def test_a_resumed_session_ends_with_a_revocation_and_a_new_certificate_takes_over(cluster, resumed, tmp_path):
    authority = certificates.load_authority(cluster.directory)
    async with cluster.client("app") as app, cluster.client() as operator:
        await writer_of(app)
        await operator.revoke(Revocation.make(authority, "client", "app"))
        files = issue(authority, tmp_path, Subject("successor", "client", access=access.FULL))
        app._ssl.load_cert_chain(files.cert, files.key)
        with pytest.raises(errors.CertificateRevoked):
            await writer_of(app)
        assert await writer_of(app) == "client successor"
    assert resumed == [False, False, True, False]


async def test_a_peer_refuses_a_resumed_session_whose_certificate_has_expired(
    cluster, resumed, tmp_path, monkeypatch, caplog
):
    monkeypatch.setattr(certificates, "_UNATTENDED_DAYS", 1)
    files = issue(
        certificates.load_authority(cluster.directory), tmp_path, Subject("brief", "client", access=access.FULL)
    )
    async with Client(cluster.urls, ssl=api_client_context(files)) as client:
        await client.status()
        await disconnect(client)
        later_s = known_time.now_s() + datetime.timedelta(days=2).total_seconds()
        monkeypatch.setattr(known_time, "now_s", lambda: later_s)
        with pytest.raises(errors.Indefinite):
            await client.request("POST", "ids", body={"count": 1})
        assert "a connection was refused: the certificate of brief expired" in caplog.text
        await client.status()  # OpenSSL checks a full handshake by the real clock
    assert resumed == [False, True, False]


async def test_a_client_refuses_to_resume_with_a_revoked_peer(cluster, resumed):
    await cluster.add_zones("ams")
    holder = CertificateHolder(cluster.tls("ams-1"))
    async with Client(cluster.urls, ssl=holder.api_client_context()) as client:
        await client.status()
        await disconnect(client)
        holder.add_revocations([Revocation.make(certificates.load_authority(cluster.directory), "peer", "a")])
        with pytest.raises(errors.Unreachable, match="revoked"):
            await client.request("POST", "ids", body={"count": 1}, deadline_s=2)


async def test_a_reloaded_certificate_and_an_old_session_need_a_full_handshake(cluster, resumed, monkeypatch):
    files = cluster.tls("app")
    holder = CertificateHolder(files)
    async with Client(cluster.urls, ssl=holder.api_client_context()) as client:
        await writer_of(client)
        await writer_of(client)
        files.cert.write_bytes(files.cert.read_bytes() + b"\n")
        holder.reload()
        await writer_of(client)
        monkeypatch.setattr(tls_sessions, "SESSION_MAX_S", 0)
        await writer_of(client)
    assert resumed == [False, True, False, False]


async def test_a_restarted_peer_takes_a_full_handshake(tmp_path, resumed):
    async with registry(tmp_path) as cluster, cluster.client(deadline_s=60) as client:
        await client.status()
        await cluster.stop("a")
        await cluster.start("a")
        await asyncio.gather(cluster.leader(), client.status())
    assert resumed == [False, False]
