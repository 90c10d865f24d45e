"""A whole life of certificates on real processes, whose clocks are moved ahead by years while they work."""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
import subprocess
import time
from collections.abc import AsyncIterator, Callable, Mapping
from pathlib import Path

import aiohttp
import pytest
from prometheus_client.parser import text_string_to_metric_families

from chaos.checkout import ROOT
from chaos.cluster import environment
from chaos.cluster.cluster import READY_TIMEOUT_S, Cluster, started
from chaos.cluster.disturbances import Disturbances
from chaos.cluster.processes import python_command, wait_until
from chaos.workloads.images_api import OCTETS, ImagesApi
from raftreg.config import TlsFiles
from raftreg.credentials import certificates
from raftreg.protocol import wire
from zonegw.api.interzone import READY_PATH

DAY_S, LIFE_DAYS = 86_400, 3 * 365


class Ageing(Cluster):
    """Three voters, an observer, a single gateway in ams and a group in fra. All processes share one clock."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory / "cluster", observers=["o"], groups={"fra": 2})
        self.clock = Disturbances(directory / "clock")
        self.days = 0

    def start_process(self, name: str, extra_env: Mapping[str, str] | None = None) -> None:
        super().start_process(name, self.clock.environment("all"))

    def move_to(self, days: int) -> None:
        self.days = days
        self.clock.set("all", clock_ahead_s=days * DAY_S)

    async def command(self, *arguments: object, status: int = 0) -> str:
        """Run a `raftreg` command with the cluster's clock; returns all its output."""
        done = await asyncio.to_thread(
            subprocess.run, python_command("raftreg.cli.main", *arguments), cwd=ROOT, capture_output=True, text=True,
            env=environment.clean(os.environ) | dict(self.clock.environment("all")), timeout=READY_TIMEOUT_S,
        )  # fmt: skip
        assert done.returncode == status, done
        return done.stdout + done.stderr

    async def days_left(self) -> dict[str, float]:
        """Of each certificate that a process renews by itself, by the metrics of all processes."""
        urls = {name: self.url(name) for name in (*self.peers, *self.observers)}
        urls |= {name: f"http://{self.wiring.listen(f'images-{name}')}" for name in self.gateway_processes}
        found, now = {}, time.time() + self.days * DAY_S
        async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(ssl=self.client_context())) as http:
            for name, url in urls.items():
                async with http.get(f"{url}/metrics") as answer:
                    families = text_string_to_metric_families(await answer.text())
                (ends,) = (one for one in families if one.name.endswith("_certificate_end_timestamp_seconds"))
                for sample in ends.samples:
                    found[f"{name} {sample.labels['certificate']}"] = (sample.value - now) / DAY_S
        return {name: days for name, days in found.items() if name.endswith((" own", " group"))}

    def errors(self, gateway: str) -> str:
        return str((self.gateway_status(gateway) or {}).get("errors"))


async def soon(condition: Callable[[], bool]) -> None:
    assert await asyncio.to_thread(wait_until, condition, READY_TIMEOUT_S)


async def travel(here: ImagesApi, there: ImagesApi) -> None:
    """An image is made in one zone, confirmed by the registry, and downloaded in the other. Nothing is repeated."""
    data, formats = os.urandom(4096), {"disk_format": "raw", "container_format": "bare"}
    path = f"/v2/images/{(await here.expect(201, 'POST', '/v2/images?wait=registry', json=formats)).document()['id']}"
    await here.expect(204, "PUT", f"{path}/file?wait=registry", data=data, headers=OCTETS)
    async with asyncio.timeout(READY_TIMEOUT_S):
        while (await there.request("GET", path)).document().get("status") != "active":  # noqa: ASYNC110 - by the feed
            await asyncio.sleep(0.05)
    assert (await there.expect(200, "GET", f"{path}/file")).body == data


@contextlib.asynccontextmanager
async def load(ams: ImagesApi, fra: ImagesApi) -> AsyncIterator[None]:
    """Images travel in both directions during the block. A failed request fails the test."""
    over, counts = asyncio.Event(), [0, 0]

    async def go(index: int, here: ImagesApi, there: ImagesApi) -> None:
        while not over.is_set():
            await travel(here, there)
            counts[index] += 1
        await travel(here, there)

    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(go(0, ams, fra))
        tasks.create_task(go(1, fra, ams))
        await soon(lambda: all(counts))
        yield
        over.set()
    print(f"{sum(counts) + 2} images went from zone to zone during the renewals, without a failed request")


def thief(directory: Path) -> aiohttp.ClientSession:
    context = certificates.client_context(TlsFiles(*(directory / f"{name}.pem" for name in ("ca", "cert", "key"))))
    return aiohttp.ClientSession(connector=aiohttp.TCPConnector(ssl=context))


async def gets(http: aiohttp.ClientSession, url: str) -> int | None:
    """The status; None if the connection is refused or ended."""
    try:
        async with http.get(url) as answer:
            return answer.status
    except aiohttp.ClientError:
        return None


async def until_refused(http: aiohttp.ClientSession, url: str, status: int | None) -> None:
    async with asyncio.timeout(READY_TIMEOUT_S):
        while await gets(http, url) != status:  # noqa: ASYNC110 - another process decides
            await asyncio.sleep(0.05)


@pytest.mark.timeout(600)  # it starts Python two dozen times
@pytest.mark.needs("cc", "haproxy")
@pytest.mark.release
async def test_certificates_are_issued_renewed_under_load_revoked_and_refused(tmp_path: Path) -> None:
    cluster = Ageing(tmp_path)
    if cluster.clock.missing:
        pytest.skip(cluster.clock.missing)
    home, stolen = cluster.wiring.registry, tmp_path / "stolen"
    config = ("--config", home)
    async with started(cluster), ImagesApi(cluster.zones["ams"]) as ams, ImagesApi(cluster.zones["fra"]) as fra:
        # Issued while the cluster runs; nothing will renew it.
        await cluster.command("certificate", "add", home, "--gateway", "lon-1=lon")
        await cluster.command("zone", "add", "lon", "--all-projects", *config)
        listing = ("zone", "list", *config, "--tls", home / "gateways" / "lon-1" / "tls")
        assert "ams-1" in await cluster.command(*listing)
        shutil.copytree(home / "gateways" / "ams-1" / "tls", stolen)

        # Renewed twice. At the second date, all certificates of the beginning have ended.
        async with load(ams, fra):
            for days in (400, 1200):
                cluster.move_to(days)
                async with asyncio.timeout(READY_TIMEOUT_S):
                    while min((left := await cluster.days_left()).values()) < LIFE_DAYS - 1:  # noqa: ASYNC110
                        await asyncio.sleep(0.2)
                print(f"day {days}: {len(left)} certificates in use were renewed: {', '.join(left)}")
                assert len(left) == 9
                await cluster.command("certificate", "renew", *config, "--tls", stolen)
        assert "the certificate has expired" in await cluster.command(*listing, status=1)

        # Revoked, with the renewals that the thief has got.
        feeds = [f"{cluster.url(name)}{wire.PREFIX}/changes" for name in ("a", "b", "c", "o")]
        doors = [f"https://{cluster.wiring.listen(f'interzone-{n}')}{READY_PATH}" for n in cluster.groups["fra"].peers]
        async with thief(stolen) as http, cluster.client() as registry:
            assert [await gets(http, door) for door in doors] == [200, 200]
            cursor = (await ams.request("GET", "/v2/images")).headers["X-Zonegw-Revision"]
            following = [await http.get(feed, params={"after": cursor}) for feed in feeds]
            assert {feed.status for feed in following} == {200}
            print(await cluster.command("certificate", "revoke", "gateway", "ams-1", "--yes", *config), end="")
            for feed in following:
                with pytest.raises(aiohttp.ClientPayloadError):
                    await asyncio.wait_for(feed.read(), READY_TIMEOUT_S)
            assert [await gets(http, feed) for feed in feeds] == [403] * 4
            for door in doors:
                await until_refused(http, door, None)
            assert "was revoked on" in await cluster.command("certificate", "renew", *config, "--tls", stolen, status=1)
            sessions = (await registry.sessions()).values()
            assert [one["fenced"] for one in sessions if one["gateway"] == "ams-1"] == ["revoked"]
            assert {block["sealed"] for block in (await registry.list_blocks(gateway="ams-1"))["blocks"]} == {True}
            assert "ams-1" not in await cluster.command("zone", "list", *config)

            # The owner is told why, and gets a new certificate. Nothing has been restarted so far.
            await soon(lambda: "the certificate of gateway ams-1 was revoked on" in cluster.errors("ams-1"))
            await cluster.command("certificate", "add", home, "--gateway", "ams-1=ams", "--replace")
            await asyncio.to_thread(cluster.wait_ready, ["ams-1"])
            await travel(ams, fra)
            await travel(fra, ams)

            # A gateway that starts without registry and leader refuses the thief from its first connection on.
            await asyncio.to_thread(cluster.kill, *cluster.peers, "o", *cluster.groups["fra"].peers)
            for name in cluster.groups["fra"].peers:
                cluster.start_process(name)
            await asyncio.to_thread(cluster.groups["fra"].wait_healthy)
            assert [await gets(http, door) for door in doors] == [None, None]
            for name in cluster.groups["fra"].peers:
                assert (
                    "refused: the certificate of gateway ams-1 was revoked" in cluster.processes[name].log.read_text()
                )
