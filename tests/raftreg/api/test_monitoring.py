"""/livez, /readyz and the monitoring address of voters and observers."""

from __future__ import annotations

import asyncio
import dataclasses
from pathlib import Path

import aiohttp

from chaos.cluster.processes import run_module
from raftreg import config, main
from raftreg.config import Limits
from tests.harness.registry import READY_S, Http, free_ports, registry, until


async def test_peers_are_ready_while_they_have_a_quorum_and_live_without_one(tmp_path: Path) -> None:
    limits = Limits(leader_wait_s=0.3)
    api, monitoring = (f"127.0.0.1:{port}" for port in free_ports(2))
    async with registry(tmp_path, "abc", limits=limits) as cluster, aiohttp.ClientSession() as session:
        await asyncio.to_thread(
            run_module, "raftreg.cli.main", "observer", "add", cluster.directory, f"near={api}", timeout_s=READY_S
        )
        near = dataclasses.replace(config.load(cluster.directory / "near"), limits=limits, monitoring_listen=monitoring)
        async with main.running(near), cluster.http("app", at="c") as voter:
            observer = Http(session, f"http://{monitoring}")

            async def are_ready() -> bool:
                return [(await http("GET", "/readyz")).body for http in (voter, observer)] == ["ok\n"] * 2

            await until(are_ready)
            checks = ["[+]ping ok", "[+]shutdown ok", "[+]data ok", "[+]voting ok", "[+]linearizable_read ok"]
            assert (await voter("GET", "/readyz?verbose")).body.splitlines() == [*checks, "readyz check passed"]
            assert "voting" not in (await observer("GET", "/readyz?verbose")).body
            assert "raftreg_has_leader 1.0" in (await observer("GET", "/metrics")).body
            assert (await observer("GET", "images")).status == 404

            for name in "ab":
                await cluster.stop(name)
            cluster.peers["c"].raft.status.begin_recovery()
            assert "[-]voting failed: this peer does not vote" in (await voter("GET", "/readyz")).body
            for http in (voter, observer):
                answer = await http("GET", "/readyz")
                assert (answer.status, "[-]linearizable_read failed: " in answer.body) == (503, True)
                assert (await http("GET", "/livez")).body == "ok\n"
            assert (await observer("GET", "/readyz?exclude=linearizable_read")).status == 200
