"""What ops/deploy/haproxy.cfg repeats and what it does not, with the real HAProxy before scripted gateways."""

from __future__ import annotations

import asyncio
import pwd
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from pathlib import Path

import aiohttp
import pytest
from aiohttp import web

from chaos.cluster.groups.balancer import Balancer, can_drop_rights
from chaos.cluster.ports import split
from chaos.cluster.processes import wait_until
from chaos.cluster.wiring import Wiring
from raftreg.protocol.http_once import send_once
from tests.harness.private_ca import certified

pytestmark = pytest.mark.needs("haproxy")


def port_of(request):
    return request.get_extra_info("sockname", (None, None))[1]


@dataclass
class Gateways:
    """They fail the first request for /dies and /503, and record all but health checks."""

    http: aiohttp.ClientSession
    balancer: Balancer
    seen: list[web.BaseRequest] = field(default_factory=list)
    sites: list[web.TCPSite] = field(default_factory=list)
    # By the path of a check: the ports at which it fails.
    failing: dict[str, set[int]] = field(default_factory=dict)

    async def answer(self, request: web.BaseRequest) -> web.Response:
        if request.path in ("/healthcheck", "/readyz"):
            return web.Response(status=503 if port_of(request) in self.failing.get(request.path, ()) else 200)
        await request.read()
        self.seen.append(request)
        if len(self.seen) == 1 and request.path == "/dies" and request.transport is not None:
            request.transport.abort()
        status = 503 if len(self.seen) == 1 and request.path == "/503" else 200
        return web.Response(status=status, text=str(port_of(request)))

    async def status(self, method: str, path: str) -> int | None:
        try:
            async with self.http.request(method, path, data=None if method in ("GET", "HEAD") else b"{}") as answer:
                return answer.status
        except aiohttp.ServerDisconnectedError:
            return None


@pytest.fixture
async def gateways(tmp_path: Path, request: pytest.FixtureRequest) -> AsyncIterator[Gateways]:
    wiring = Wiring(tmp_path, groups={"fra": 3})
    tls, authority = certified(tmp_path) if hasattr(request, "param") else (None, None)
    variables = {"IMAGES_CA": str(authority)} if tls else {}
    balancer, url = Balancer(wiring, "fra-1", **variables), f"http://{wiring.listen('images-fra-1')}"
    async with aiohttp.ClientSession(url, middlewares=(send_once,)) as http:
        made = Gateways(http, balancer)
        runner = web.ServerRunner(web.Server(made.answer))
        await runner.setup()
        for peer in wiring.group_peers:
            made.sites.append(web.TCPSite(runner, *split(wiring.listen(f"images-{peer}")), ssl_context=tls))
            await made.sites[-1].start()
        balancer.process.start()
        try:
            is_up = await asyncio.to_thread(wait_until, lambda: balancer.serving() == wiring.group_peers, 30)
            assert is_up, balancer.process.ending()
            yield made
        finally:
            balancer.process.stop()
            await runner.cleanup()
            wiring.release()


@pytest.mark.parametrize("gateways", ["with TLS"], indirect=True)
async def test_it_encrypts_requests_and_checks_for_gateways_with_a_certificate(gateways):
    assert (await gateways.status("GET", "/"), gateways.seen[0].secure) == (200, True)


@pytest.mark.parametrize("path", ["/dies", "/503"])
@pytest.mark.parametrize("method", ["GET", "HEAD", "POST", "PUT", "PATCH", "DELETE"])
async def test_only_reads_are_sent_a_second_time(gateways: Gateways, method: str, path: str) -> None:
    status = await gateways.status(method, path)
    if method in ("GET", "HEAD"):
        assert (status, len(gateways.seen)) == (200, 2)
    else:
        assert status != 200
        assert len(gateways.seen) == 1


async def test_a_write_that_can_not_connect_goes_to_another_gateway(gateways: Gateways) -> None:
    await gateways.sites[0].stop()
    assert [await gateways.status("POST", "/") for _ in range(6)] == [200] * 6
    assert len(gateways.seen) == 6


@pytest.mark.slow
async def test_the_best_gateways_get_the_requests_and_the_last_is_never_taken_out(gateways):
    async def served_by(ports):
        for _ in range(600):
            answers = [await gateways.http.put("/v2/images/1/file", raise_for_status=True) for _ in range(6)]
            if {int(await answer.text()) for answer in answers} == ports:
                return True
            await asyncio.sleep(0.1)
        return False

    a, b, c = (int(site.name.rpartition(":")[2]) for site in gateways.sites)
    gateways.failing = {"/healthcheck": {b, c}, "/readyz": {a, c}}
    assert await served_by({a})
    gateways.failing["/healthcheck"].add(a)
    assert await served_by({b})
    gateways.failing["/readyz"].add(b)
    assert await served_by({a, b, c})


async def test_a_client_can_not_forge_what_the_gateways_trust(gateways: Gateways) -> None:
    await gateways.http.get("/", headers={f"X-Forwarded-{name}": "forged" for name in ("For", "Host", "Proto")})
    headers = gateways.seen[0].headers
    assert headers.getall("X-Forwarded-For")[-1] == "127.0.0.1"
    assert headers.getall("X-Forwarded-Proto") == ["http"]
    assert "X-Forwarded-Host" not in headers


async def test_requests_are_not_served_by_root(gateways: Gateways) -> None:
    assert await gateways.status("GET", "/") == 200
    if not can_drop_rights():
        pytest.skip("root is needed to start the HAProxy of a package as its service does")
    status = await asyncio.to_thread(Path(f"/proc/{gateways.balancer.process.identity.pid}/status").read_text)
    fields = {name: values for name, *values in map(str.split, status.splitlines())}
    user = pwd.getpwnam("haproxy")
    assert (set(fields["Uid:"]), set(fields["Gid:"])) == ({str(user.pw_uid)}, {str(user.pw_gid)})
