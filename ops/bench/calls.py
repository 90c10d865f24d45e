"""The Python calls for each kind of request. Unlike a time, this count hardly depends on the machine and its load."""

from __future__ import annotations

import asyncio
import json
import signal
from collections import Counter
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from chaos.cluster.cluster import Cluster, started
from chaos.cluster.processes import wait_until
from ops.bench import images_api, load, registry
from ops.bench.load import System, Work

LEADER = "leader"
FOLLOWER = "follower"
GATEWAY = "gateway"
Profile = dict[str, float]
"""Calls for one operation, by function."""
Profiles = dict[tuple[Work, str], Profile]
"""By work and the role of the server."""

# The round with the fewest calls counts: it has the least periodic work.
_ROUNDS = 3
_REQUESTS = 50
_BATCHES = 3
# Long timers keep most heartbeats out of the count.
_TIMING = """
tick_s = 0.5
heartbeat_s = 0.5
raft_min_timeout_s = 2
raft_max_timeout_s = 3
leader_fallback_s = 10
link_silence_s = 10
link_ping_s = 2
scrub_step_s = 60
"""
# Counting is slow, and would spread a list over several loop iterations.
_GATEWAY_LIMITS = "list_turn_max_s = 1\n"


async def count(cluster: Cluster) -> Profiles:
    """Start a cluster with one gateway, send requests one at a time, and return the calls that they cause."""
    async with started(cluster, gateways_run=False):
        await asyncio.to_thread(_restart_counted, cluster)
        leader = await asyncio.to_thread(cluster.wait_leader)
        peers = {LEADER: leader, FOLLOWER: min(set(cluster.peers) - {leader})}
        works = load.ID, load.READ, load.CREATE, load.CREATE_BATCH
        profiles = await _profile_works(cluster, await registry.system(cluster), works, peers)
        await asyncio.to_thread(cluster.start_gateways)
        gateway = await images_api.gateway(cluster)
        try:
            for peer in cluster.peers:  # the drain's batches and the changefeed would vary
                cluster.processes[peer].send(signal.SIGSTOP)
            roles = {GATEWAY: images_api.GATEWAY}
            return profiles | await _profile_works(cluster, gateway, [*gateway.reads, load.POST], roles)
        finally:
            await asyncio.to_thread(cluster.kill, *cluster.peers)


def _restart_counted(cluster: Cluster) -> None:
    cluster.kill(*cluster.peers)
    source = Path(__file__).with_name("counted.py").read_text(encoding="utf-8")
    for name, process in cluster.processes.items():
        option = process.command.index("-m")
        process.command[option : option + 1] = ["-c", source, str(cluster.base / f"{name}.calls")]
    for peer in cluster.peers:
        configure(cluster.wiring.peer_dir(peer) / "raftreg.toml", "\n[timing]\n", _TIMING)
    configure(cluster.wiring.gateway_dir(images_api.GATEWAY) / "zonegw.toml", "\n[limits]\n", _GATEWAY_LIMITS)
    cluster.start_and_wait(*cluster.peers)


def configure(file: Path, table: str, settings: str) -> None:
    """Add settings at the beginning of a table of a TOML file. `table` is its header, with both line breaks."""
    before, _, after = file.read_text(encoding="utf-8").partition(table)
    file.write_text(before + table + settings + after, encoding="utf-8")


async def _profile_works(
    cluster: Cluster, system: System[Any], works: Iterable[Work], roles: Mapping[str, str]
) -> Profiles:
    rounds: dict[tuple[Work, str], list[Profile]] = {}
    for work in works:
        requests = _REQUESTS if work.operations == 1 else _BATCHES
        async with system.clients(work, 1) as (client,):
            for _ in range(load.STORED // work.operations):  # fills the caches
                await client()
            for _ in range(_ROUNDS):
                for name in roles.values():
                    await asyncio.to_thread(_toggle_counting, cluster, name)
                for _ in range(requests):
                    await client()
                for role, name in roles.items():
                    calls = await asyncio.to_thread(_toggle_counting, cluster, name)
                    profile = {function: count / requests / work.operations for function, count in calls.most_common()}
                    rounds.setdefault((work, role), []).append(profile)
    return {key: min(profiles, key=lambda profile: sum(profile.values())) for key, profiles in rounds.items()}


def _toggle_counting(cluster: Cluster, name: str) -> Counter[str]:
    """Start or stop counting in a process, and return the calls that it has counted."""
    file = cluster.base / f"{name}.calls"
    file.unlink(missing_ok=True)
    cluster.processes[name].send(signal.SIGWINCH)
    if not wait_until(file.exists, load.ANSWER_MAX_S):
        raise TimeoutError(f"{name} does not report its calls. {cluster.processes[name].ending()}")
    calls: Counter[str] = Counter()
    for path, function, count in json.loads(file.read_bytes()):
        calls[f"{'/'.join(Path(path).parts[-2:])}:{function}"] += count
    return calls


def save(profiles: Profiles, directory: Path) -> None:
    """Write a file for each profile, with the most called function first."""
    directory.mkdir(parents=True, exist_ok=True)
    for (work, role), profile in profiles.items():
        lines = (f"{count:8.2f} {function}\n" for function, count in profile.items())
        (directory / f"{work.key}-{role}.txt").write_text("".join(lines), encoding="utf-8")
