"""No connection bypasses the resolver, or falls back to unverified TLS."""

import asyncio
import re
import ssl

import aiohttp
import pytest

from chaos.checkout import ROOT
from raftreg.client import Client
from raftreg.wan.outgoing import HttpConnector
from tests.harness.private_ca import certified


@pytest.fixture
async def untrusted_url(tmp_path):
    tls, _ = certified(tmp_path)
    async with await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0, ssl=tls) as server:
        yield f"https://127.0.0.1:{server.sockets[0].getsockname()[1]}"


@pytest.fixture(scope="module")
def sources():
    files = [*ROOT.glob("raftreg/**/*.py"), *ROOT.glob("zonegw/**/*.py")]
    return {str(file.relative_to(ROOT)): file.read_text() for file in files}


def files_with(sources, *patterns):
    return {name for name, text in sources.items() for pattern in patterns if re.search(pattern, text)}


@pytest.mark.parametrize("context", [None, False])
async def test_a_client_without_a_context_still_verifies_the_server(untrusted_url, context):
    async with Client([untrusted_url], ssl=context) as client:
        [failure] = (await client.each("GET", "status", deadline_s=60)).values()
    assert "another authority" in failure.message


async def test_a_context_stays_in_use_when_its_class_is_replaced(untrusted_url, monkeypatch):
    connector = HttpConnector(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))
    monkeypatch.setattr(ssl, "SSLContext", type("Patched", (ssl.SSLContext,), {}))
    async with aiohttp.ClientSession(connector=connector) as http:
        with pytest.raises(aiohttp.ClientConnectorCertificateError):
            await http.get(untrusted_url)


def test_one_module_opens_all_connections(sources):
    opening = files_with(sources, "TCPConnector", r"\.create_connection", r"\.open_connection", r"aiohttp\.request\(")
    assert opening == {
        "raftreg/wan/outgoing.py",
        "raftreg/listeners/event_loop.py",
        "raftreg/service/aiohttp_client_internals.py",
    }
    assert not files_with(sources, r"\bHTTPS?Connection\(", r"HTTPS?Handler\(", r"urlopen\(", r"requests\.Session\(")
    assert files_with(sources, r"ClientSession\(") <= files_with(sources, "connector=")


def test_verification_is_off_only_for_sealed_invitations_and_a_handshake_in_memory(sources):
    unverified = files_with(
        sources, r"(?<!== ssl\.)CERT_NONE", "unverified_context", r"ssl=[^,()]*False", "verify=False"
    )
    assert unverified == {"raftreg/offline/joining.py", "raftreg/credentials/renewal.py"}
