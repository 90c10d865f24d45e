"""Simulated clusters with observers."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from tests.harness.raft.voters import A_HEARTBEAT_LATER, SMALL_SNAPSHOTS, Cluster, MakeCluster, led

LONG_LOG = replace(SMALL_SNAPSHOTS, log_keep_entries=1000)
# Ten bytes of entries in a heartbeat period, for all observers together.
A_TRICKLE = replace(LONG_LOG, observers_bytes_per_s_max=100)


def observed(make_cluster: MakeCluster, observers: str = "O", **options: Any) -> Cluster:
    """Return a cluster with a leader and these observers."""
    return led(make_cluster, observers=observers, **options)


def run(cluster: Cluster, *, rounds: int = 40) -> None:
    """Run the cluster for `rounds` heartbeats."""
    cluster.pump(rounds=rounds, step=A_HEARTBEAT_LATER)
