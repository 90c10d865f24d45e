"""`rejoin`: a peer with an empty disk rejoins a registry of N images (a million) during writes.

One follower is killed and its store removed; then `raftreg rejoin` is called and the peer is started. The run measures
the time until it holds the leader's log, the latencies of writes before and meanwhile, the sizes of the databases, the
memory of the processes, and the age of the oldest reader. At the end all peers must hold the same state.
"""

from __future__ import annotations

import asyncio
import shutil
import time
from typing import Any

from chaos.cluster.cluster import Cluster, started
from chaos.cluster.processes import wait_until
from ops.soak.images import client, filled
from ops.soak.load.steady_writes import Writes
from ops.soak.outcome import Outcome
from ops.soak.watch import Watch
from raftreg.storage.identity import store_path

IMAGES = 1_000_000
REJOIN_MAX_S = 60.0
GROWTH_MAX = 1.5
RATE = 100.0  # creates per second meanwhile
LOG_KEEP_ENTRIES = 1000  # so that a small registry sends a snapshot too
_BEFORE_S = 8.0
_AFTER_S = 5.0
_GIVE_UP_S = 600.0
_POLL_S = 0.1
_MIB = 1 << 20


async def run(images: int = IMAGES) -> Outcome:
    """Measure a rejoin with `images` images. The first run creates them."""
    async with filled(images, "rejoin") as base:
        cluster = Cluster(base, gateways={}, peer_limits={"log_keep_entries": LOG_KEEP_ENTRIES})
        async with started(cluster):
            return await _measure(cluster, Writes(RATE), images)


async def _measure(cluster: Cluster, writes: Writes, images: int) -> Outcome:
    leader = await asyncio.to_thread(cluster.wait_leader)
    wiped = next(peer for peer in cluster.peers if peer != leader)
    watch = Watch(cluster)
    async with client(cluster) as registry, watch.running(), writes.running(registry):
        started = time.monotonic()
        await asyncio.sleep(_BEFORE_S)
        before = {peer: max(watch.file[peer]) for peer in cluster.peers}
        cluster.kill(wiped)
        shutil.rmtree(store_path(cluster.wiring.peer_dir(wiped)))
        watch.file[wiped].clear()
        watch.memory[wiped].clear()
        began = time.monotonic()
        config = cluster.wiring.peer_dir(wiped) / "raftreg.toml"
        await asyncio.to_thread(cluster.raftreg, "rejoin", "--config", config)
        cluster.start_process(wiped)
        back = await asyncio.to_thread(wait_until, lambda: _has_rejoined(cluster, wiped), _GIVE_UP_S, _POLL_S)
        ended = time.monotonic()
        await asyncio.sleep(_AFTER_S)
    same = await asyncio.to_thread(wait_until, lambda: _peers_agree(cluster), _GIVE_UP_S, _POLL_S)
    growth = max(max(watch.file[peer]) / before[peer] for peer in cluster.peers)
    outcome = Outcome("rejoin")
    outcome.figures = {
        "images": images,
        "back_s": round(ended - began, 1) if back else None,
        "growth": round(growth, 2),
        "writes_before": writes.describe(started, began),
        "writes_meanwhile": writes.describe(began, ended),
        "writes_refused": writes.errors,
        "file_mib": max(before.values()) // _MIB,
        "receiver_memory_mib": max(watch.memory[wiped]) // _MIB,
        "leader_memory_mib": max(watch.memory[leader]) // _MIB,
        "copier_memory_mib": max(watch.copier) // _MIB,
        "oldest_reader_s": round(max(watch.reader_s), 1),
    }
    outcome.within(back and ended - began <= REJOIN_MAX_S, f"not back within {REJOIN_MAX_S:.0f} s")
    outcome.require(growth <= GROWTH_MAX, f"a database grew beyond {GROWTH_MAX} times its size")
    outcome.require(same, "the peers do not hold the same in the end")
    return outcome


def _has_rejoined(cluster: Cluster, peer: str) -> bool:
    """Return whether the peer votes again and holds almost the whole log of the leader."""
    leader = cluster.leader()
    own = cluster.query_peer(peer)
    if leader is None or own is None or own["role"] != "follower":
        return False
    theirs: dict[str, Any] | None = cluster.query_peer(leader)
    own = cluster.query_peer(peer)
    return theirs is not None and own is not None and (theirs["peers"][peer]["match"] or 0) >= theirs["commit"] - 100


def _peers_agree(cluster: Cluster) -> bool:
    statuses = [cluster.query_peer(peer) for peer in cluster.peers]
    return len({(s["applied"], s["revision"]) if s is not None else None for s in statuses}) == 1
