"""Zone leases over a real peer: heartbeats keep a zone live, silence ends it, and a new leader grants a full term."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from typing import Any

import pytest

from chaos.simulation.clock import Clock
from raftreg import errors
from raftreg.peer.leases import LeaseKeeper
from raftreg.protocol.zone_report import ZoneReport
from raftreg.state import queries
from raftreg.state.encoding.tables import FEATURE_LEVEL
from raftreg.state.schema import Command
from tests.harness.background import working
from tests.harness.registry import Registry, registry


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[Registry]:
    async with registry(tmp_path) as cluster, cluster.client() as client:
        await client.register_zone("ams", all_projects=True)
        await client.register_zone("fra", all_projects=True)
        yield cluster


def keeper(cluster: Registry, clock: Clock, name: str = "a") -> LeaseKeeper:
    peer = cluster.peers["a"]
    return LeaseKeeper(peer.proposer, peer.reads, peer_name=name, lease_s=10.0, clock=clock)


def live(cluster: Registry) -> set[str]:
    return {name for name, zone in queries.zones(cluster.peers["a"].reads.view()).items() if zone["live"]}


async def test_a_zone_is_live_from_its_first_heartbeat_until_a_term_of_silence(cluster: Registry, clock: Clock) -> None:
    leases = keeper(cluster, clock)
    await leases.check()
    for zone in ("ams", "fra"):
        assert await leases.heartbeat(zone, f"{zone}-1", level=FEATURE_LEVEL) == {
            "zone": zone, "gateway": f"{zone}-1", "live": True, "lease_s": 10.0, "level": FEATURE_LEVEL,
        }  # fmt: skip
    assert live(cluster) == {"ams", "fra"}
    clock.now += 6
    await leases.heartbeat("ams", "ams-1", level=FEATURE_LEVEL)
    clock.now += 6
    assert await leases.check() == ["fra"]
    assert live(cluster) == {"ams"}
    await leases.heartbeat("fra", "fra-1", level=FEATURE_LEVEL)
    assert live(cluster) == {"ams", "fra"}


async def test_heartbeats_that_change_nothing_are_no_commands(cluster: Registry) -> None:
    leases = keeper(cluster, Clock())
    await leases.heartbeat("ams", "ams-1", level=FEATURE_LEVEL)
    applied = cluster.peers["a"].raft.applied
    for _ in range(10):
        await leases.heartbeat("ams", "ams-1", level=FEATURE_LEVEL)
    assert cluster.peers["a"].raft.applied == applied


async def test_a_new_leader_grants_every_lease_a_full_term(cluster: Registry) -> None:
    await keeper(cluster, Clock()).heartbeat("ams", "ams-1", level=FEATURE_LEVEL)
    clock = Clock()
    successor = keeper(cluster, clock)
    assert await successor.check() == []
    clock.now += 9.9
    assert await successor.check() == []
    clock.now += 0.2
    assert await successor.check() == ["ams"]


async def test_a_follower_names_the_leader_and_lets_no_lease_lapse(cluster: Registry, clock: Clock) -> None:
    await keeper(cluster, clock).heartbeat("ams", "ams-1", level=FEATURE_LEVEL)
    follower = keeper(cluster, clock, name="b")
    with pytest.raises(errors.NotLeader) as refused:
        await follower.heartbeat("ams", "ams-1", level=FEATURE_LEVEL)
    assert refused.value.leader == "a"
    clock.now += 100
    assert await follower.check() == []
    assert live(cluster) == {"ams"}


async def test_the_heartbeats_of_retired_zones_and_silent_gateways_leave_the_memory(
    cluster: Registry, clock: Clock
) -> None:
    leases = keeper(cluster, clock)
    async with cluster.client() as operator:
        for zone in ("old", "new"):
            await operator.register_zone(zone, all_projects=True)
            await operator.register_gateway(zone, f"{zone}-1", "")
            await leases.heartbeat(zone, f"{zone}-1", FEATURE_LEVEL, ZoneReport(state="online", every_s=1))
        await operator.retire_zone("old", "new", force=True)
    clock.now += 3600
    await leases.heartbeat("new", "new-1", FEATURE_LEVEL)
    await leases.check()
    assert [*leases._heard, *leases._reports, *leases._gateways] == ["new", "new", "new-1"]


async def test_an_unknown_zone_is_refused(cluster: Registry) -> None:
    with pytest.raises(errors.NotFound, match="not registered"):
        await keeper(cluster, Clock()).heartbeat("nowhere", "x", level=FEATURE_LEVEL)


async def test_the_running_keeper_lets_leases_lapse_by_itself(cluster: Registry) -> None:
    peer = cluster.peers["a"]
    leases = LeaseKeeper(peer.proposer, peer.reads, peer_name="a", lease_s=0.2)
    await leases.heartbeat("ams", "ams-1", level=FEATURE_LEVEL)
    async with working(leases.worker()), asyncio.timeout(10):
        while live(cluster):  # noqa: ASYNC110 - the state has no event
            await asyncio.sleep(0.01)


async def test_losing_leadership_between_two_lapses_ends_neither_the_check_nor_the_keeper(cluster: Registry) -> None:
    """While the first lapse is proposed a heartbeat finds out that another peer leads now."""
    peer, clock, reign = cluster.peers["a"], Clock(), {"leader": "a"}

    class LosesTheLead:
        async def propose(self, commands: Sequence[Command], **_: float) -> list[Any]:
            reign["leader"] = "b"
            with pytest.raises(errors.NotLeader):
                await leases.heartbeat("ams", "ams-1", level=FEATURE_LEVEL)
            return [{} for _ in commands]

    class Reads:
        view = staticmethod(peer.reads.view)
        freshness = staticmethod(lambda: reign)

    for zone in ("ams", "fra"):
        await keeper(cluster, clock).heartbeat(zone, f"{zone}-1", level=FEATURE_LEVEL)
    leases = LeaseKeeper(LosesTheLead(), Reads(), peer_name="a", lease_s=10.0, clock=clock)
    assert await leases.check() == []
    clock.now += 10.1
    assert await leases.check() == ["ams", "fra"]
    assert await leases.check() == []
