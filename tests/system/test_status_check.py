"""`status --check` of both programs fails exactly while something needs attention."""

import asyncio

import pytest

from chaos.cluster.processes import until
from tests.harness.cli.processes import raftreg
from tests.harness.process_cluster import started
from zonegw.cli.main import main as zonegw

WAIT_S = 60


@pytest.mark.slow
async def test_a_dead_voter_and_a_partitioned_zone_fail_the_check_alone(make_cluster, capsys, monkeypatch):
    monkeypatch.setenv("COLUMNS", "100")
    cluster = await started(make_cluster, proxied=True)
    registry = ["status", "--config", cluster.wiring.registry]
    gateway = ["status", "--config", str(cluster.wiring.gateway_dir("fra-1"))]

    async def gateway_check_gives(status):
        return await asyncio.to_thread(zonegw, [*gateway, "--check"]) == status

    async def check_names_the_partition():
        return await gateway_check_gives(5) and "attention: the registry is unreachable" in capsys.readouterr().err

    async def registry_needs_attention(is_expected):
        return ("needs attention" in await asyncio.to_thread(raftreg, *registry, "--check", status=None)) is is_expected

    await until(lambda: registry_needs_attention(False), WAIT_S)
    await until(lambda: gateway_check_gives(0), WAIT_S)

    follower = next(peer for peer in reversed(cluster.peers) if peer != cluster.wait_leader())
    cluster.kill(follower)
    assert "is unreachable" in raftreg(*registry, "--check", status=5).partition("needs attention")[2]
    assert raftreg(*registry).count("\nname ") == 1, "the table was split"

    await asyncio.to_thread(cluster.isolate, "fra", "reset")
    await until(check_names_the_partition, WAIT_S)
    assert await asyncio.to_thread(zonegw, gateway) == 0
