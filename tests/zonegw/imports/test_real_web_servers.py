"""Imports from a real nginx, also through a real HTTP proxy, on the event loop of the servers."""

import asyncio
import hashlib
import random
import socket
from dataclasses import replace

import pytest
import uvloop

from raftreg.listeners.event_loop import Loop
from tests.harness.closing_server import FRAMINGS
from tests.harness.gateway import FORMATS, running
from tests.harness.images_api.imports import imported, last_message, method
from tests.harness.private_ca import certified
from tests.harness.registry import free_ports
from tests.harness.web_servers import nginx, tinyproxy
from tests.harness.web_source import RULES
from zonegw.config.limits import Limits
from zonegw.errors import BadRequest, DataUnavailable
from zonegw.imports import web_download
from zonegw.imports.web_download import WebDownload

pytestmark = pytest.mark.needs("nginx")
DATA = random.Random(1).randbytes(4 << 20)
LOOPBACK = '[import.web_download]\nallowed_ports = []\nallow_internal = ["127.0.0.1/32"]\n'


@pytest.fixture
def port(tmp_path, monkeypatch):
    (tmp_path / "image").write_bytes(DATA)
    monkeypatch.setenv("SSL_CERT_FILE", str(certified(tmp_path)[1]))
    return free_ports(1)[0]


@pytest.mark.parametrize("count", [12, pytest.param(200, marks=pytest.mark.exhaustive)])
def test_every_import_has_the_hash_of_its_source(tmp_path, port, count):
    async def run():
        async with running(tmp_path / "zone", more=LOOPBACK) as zone:
            for number in range(count):
                source = method("web-download", uri=f"https://127.0.0.1:{port}/{FRAMINGS[number % 3]}")
                image = await imported(zone, await zone.create(**FORMATS), source)
                assert (image["status"], image["os_hash_value"]) == ("active", sha512)
                await zone.status("DELETE", image["self"])

    sha512 = hashlib.sha512(DATA).hexdigest()
    with nginx(tmp_path, port):
        uvloop.run(run(), loop_factory=Loop)


@pytest.mark.parametrize("scheme", ["https", "http"])
@pytest.mark.parametrize("framing", FRAMINGS)
def test_no_image_becomes_active_if_the_server_is_killed(tmp_path, port, monkeypatch, scheme, framing):
    async def read_and_kill(web, uri, read=WebDownload.read):
        async for piece in read(web, uri):
            server.kill()
            yield piece

    async def run():
        async with running(tmp_path / "zone", more=LOOPBACK) as zone:
            source = method("web-download", uri=f"{scheme}://127.0.0.1:{port}/{framing}?rate=50k")
            image = await imported(zone, await zone.create(**FORMATS), source)
            assert image["status"] == "queued"
            assert await last_message(zone, image)

    monkeypatch.setattr(WebDownload, "read", read_and_kill)
    with nginx(tmp_path, port, tls=scheme == "https") as server:
        uvloop.run(run(), loop_factory=Loop)
        assert server.wait(10) < 0


@pytest.mark.parametrize("scheme", ["https", "http"])
@pytest.mark.needs("tinyproxy")
def test_a_proxy_gets_only_checked_addresses_and_listed_names(tmp_path, port, monkeypatch, scheme):
    def fetched(host, **rules):
        async def run():
            pieces = WebDownload(replace(RULES, **rules), Limits()).read(f"{scheme}://{host}:{port}/none")
            return b"".join([await asyncio.sleep(0.001, piece) async for piece in pieces])

        return uvloop.run(run(), loop_factory=Loop)

    async def looked_up(host):
        if not has_dns:
            raise socket.gaierror
        return ("127.0.0.1",)

    monkeypatch.setattr(web_download._resolver, "resolve", looked_up)
    has_dns, log = True, (tmp_path / "tinyproxy.log").read_text
    with nginx(tmp_path, port, tls=scheme == "https"), tinyproxy(tmp_path) as proxy:
        monkeypatch.setenv(f"{scheme}_proxy", proxy)
        for host, listed in (("127.0.0.1", ()), ("localhost", ()), ("localhost", ("localhost",))):
            with pytest.raises(BadRequest, match="internal address"):
                fetched(host, allow_internal=(), allowed_hosts=listed)
        assert f":{port}" not in log()
        assert fetched("127.0.0.1") == DATA
        if scheme == "https":
            assert fetched("localhost") == DATA
        else:
            with pytest.raises(BadRequest, match="use an https URL"):
                fetched("localhost")
        assert (f"127.0.0.1:{port}" in log(), f"localhost:{port}" in log()) == (True, False)

        has_dns = False
        with pytest.raises(DataUnavailable, match="allowed_hosts"):
            fetched("localhost")
        assert fetched("localhost", allowed_hosts=("localhost",)) == DATA

        monkeypatch.setenv(f"{scheme}_proxy", proxy.replace("site", "stranger"))
        with pytest.raises(DataUnavailable, match="responded with 40") as refusal:
            fetched("localhost", allowed_hosts=("localhost",))
        assert "hunter2" not in str(refusal.value)
