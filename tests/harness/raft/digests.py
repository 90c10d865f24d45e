"""Simulated voters that compare the digests of their states, and corruption for them to find."""

from __future__ import annotations

from dataclasses import replace
from hashlib import blake2b
from typing import Any

import pytest

from chaos.simulation import voters
from raftreg.raft.digests import StateChecks
from raftreg.raft.node import RaftNode
from raftreg.state.encoding.tables import View
from raftreg.state.integrity.scrub import Pass
from raftreg.storage.snapshot_file import unchecked_rows
from tests.harness.raft.voters import A_HEARTBEAT_LATER, SMALL_SNAPSHOTS, TIMING, Cluster, MakeCluster, led, write

PERIOD_S = 3.0
LIMITS = replace(SMALL_SNAPSHOTS, digest_every_entries=4, digests_kept_max=8, log_keep_entries=1000)
VALUES = b"value:"


def digest(view: View) -> str:
    """Hash the values in the state by scanning them, so that a row changed outside apply alters the digest at once."""
    hashed = blake2b(digest_size=16)
    for key, value in view.scan(VALUES, VALUES + b"\xff"):
        hashed.update(key + b"=" + value + b";")
    return hashed.hexdigest()


def checks(**changes: Any) -> StateChecks:
    """Return the `StateChecks` that use `digest`. `changes` replace their fields."""
    defaults = StateChecks(version=1, digest=digest, begin_pass=Pass, checked_rows=unchecked_rows)
    return replace(defaults, **changes)


def compared_often(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make simulated voters use `digest`, and compare their states every PERIOD_S of the simulated clock."""
    original_init = RaftNode.__init__

    def init(self: RaftNode, *arguments: Any, **options: Any) -> None:
        original_init(self, *arguments, **{"checks": checks(), **options})

    monkeypatch.setattr(RaftNode, "__init__", init)
    monkeypatch.setattr(voters, "TIMING", replace(TIMING, digest_period_s=PERIOD_S))


def with_values(make_cluster: MakeCluster, names: str = "ABC", count: int = 6) -> Cluster:
    """Return a cluster led by A, whose voters have applied the same values, but have not compared digests yet."""
    cluster = led(make_cluster, names, limits=LIMITS)
    acknowledged = write(cluster, "A", [f"value{number}" for number in range(count)])
    cluster.pump(rounds=count, step=0.01)
    assert len(acknowledged) == count
    assert {cluster.nodes[name].digests.compared_index for name in names} == {0}
    return cluster


def corrupt_row(cluster: Cluster, *names: str, value: bytes = b"rotten") -> None:
    """Overwrite the first value in the state of these voters, bypassing apply."""
    for name in names:
        node = cluster.nodes[name]
        key, _ = next(node.store.view().scan(VALUES, VALUES + b"\xff"))
        node.store.view().put(bytes(key), value)
        node.digests._noted.clear()


def pass_digest_period(cluster: Cluster, *, times: int = 1) -> None:
    """Run the cluster long enough for `times` comparisons of digests and their consequences."""
    rounds = int(PERIOD_S / A_HEARTBEAT_LATER) + 6
    cluster.pump(rounds=rounds * times, step=A_HEARTBEAT_LATER)
