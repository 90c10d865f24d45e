"""Poor links to the registry: slow ones, and one that loses everything."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from chaos.cluster.tcp_proxy import Link
from raftreg.client.client import Client, client_ssl_context
from raftreg.config import TlsFiles
from tests.harness.gateway import Zone, running, settings, until
from tests.harness.registry import READY_S, Registry
from tests.harness.registry import until as until_true
from zonegw.sync.uplink import Uplink

pytestmark = pytest.mark.slow
ONE_WAY_S = 0.3  # by way of a geostationary satellite


@dataclasses.dataclass
class Far:
    """A registry behind a slow link."""

    registry: Registry
    urls: list[str]

    def tls(self, who: str) -> TlsFiles:
        return self.registry.tls(who)


@pytest.fixture
async def links(cluster: Registry) -> AsyncIterator[list[Link]]:
    """Three links to a peer, which a client takes for three peers."""
    peer = cluster.url("a").removeprefix("https://")
    links = [Link(f"far{number}", peer, "127.0.0.1:0") for number in range(3)]
    async with contextlib.AsyncExitStack() as stack:
        for link in links:
            await link.enable()
            stack.push_async_callback(link.disable)
        yield links


@pytest.fixture
def far_urls(links: list[Link]) -> list[str]:
    """Slow links: each must fail once before it gets more time."""
    for link in links:
        link.handshake_s = 2 * ONE_WAY_S
        for direction in link.directions.values():
            direction.delay_s = ONE_WAY_S
    return [f"https://{link.listen}" for link in links]


@pytest.fixture
async def zone(cluster: Registry, far_urls: list[str], tmp_path: Path) -> AsyncIterator[Zone]:
    """A gateway that is online over a slow link."""
    async with running(tmp_path / "fra", registry=Far(cluster, far_urls)) as zone:
        await until(lambda: zone.gateway.status.state == "online", "online")
        yield zone


@pytest.fixture
async def command(cluster: Registry, far_urls: list[str]) -> AsyncIterator[Client]:
    """A client with the default timeouts, as a command has them."""
    files = cluster.tls("operator")
    async with Client(far_urls, ssl=client_ssl_context(files.ca, files.cert, files.key)) as client:
        yield client


async def test_a_command_behind_a_satellite_writes(command: Client) -> None:
    first, last = await command.allocate_ids(2)
    assert last == first + 1


async def test_a_command_behind_a_satellite_gets_the_status_of_a_peer(command: Client, far_urls: list[str]) -> None:
    async def answers() -> bool:  # a busy machine may take the little time that is left
        return isinstance((await command.peer_status())[far_urls[0]], dict)

    await until_true(answers)


async def test_a_command_behind_a_satellite_follows_the_feed(command: Client) -> None:
    async with asyncio.timeout(READY_S), contextlib.aclosing(command.changes("1.0")) as messages:
        assert "cursor" in await anext(messages)


async def test_a_gateway_behind_a_satellite_comes_online_and_drains(zone: Zone) -> None:
    changes: list[bool] = []
    zone.gateway.uplink.on_link_change(changes.append)
    image = await zone.create(name="far")
    await zone.drained()
    await zone.rename(image, "renamed")
    await zone.drained()
    assert changes == []


async def test_staleness_includes_the_delay_of_a_distant_registry(zone: Zone) -> None:
    ages_s: list[float] = []
    moved = zone.gateway.sync.feed._wake_waiters

    def noting() -> None:
        moved()
        age_s = zone.gateway.status.staleness_s()
        if age_s is not None:  # unknown until the catalogue has caught up with a heartbeat
            ages_s.append(age_s)

    zone.gateway.sync.feed._wake_waiters = noting  # type: ignore[method-assign]
    await until(lambda: len(ages_s) > 6, "word of the registry, a few times")
    assert min(ages_s) >= ONE_WAY_S, "what came is that old at least"
    assert min(ages_s) < 5, "and not given up"


@pytest.mark.parametrize("registers", [False, True], ids=["heartbeat", "registration"])
async def test_a_peer_that_falls_silent_costs_one_heartbeat_and_the_uplink_stays_up(
    cluster: Registry, links: list[Link], tmp_path: Path, registers: bool
) -> None:
    """As when the leader's machine loses power: its connections stay open."""
    uplink = Uplink(settings(tmp_path, registry=Far(cluster, [f"https://{link.listen}" for link in links])))
    events: list[str] = []
    uplink.on_position(lambda *_: events.append("answered"))
    uplink.on_link_change(lambda is_up: events.append("up" if is_up else "down"))
    probing = asyncio.create_task(uplink.run_heartbeats())
    try:
        await until(lambda: len(events) > 3 and uplink.up, "some heartbeats")
        await asyncio.gather(*(uplink.check_reachable() for _ in range(3)))  # a gateway has several connections
        for direction in max(links, key=lambda link: link.carried_bytes).directions.values():
            direction.swallowing = True
        uplink._registered = not registers
        events.clear()
        await until(lambda: len(events) > 1, "heartbeats at another peer")
        assert set(events) == {"answered"}
    finally:
        probing.cancel()
        await uplink.close()
