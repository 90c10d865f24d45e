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
    """Of the values alone, from a scan: a row that is changed on the side shows at once."""
    hashed = blake2b(digest_size=16)
    for key, value in view.scan(VALUES, VALUES + b"\xff"):
        hashed.update(key + b"=" + value + b";")
    return hashed.hexdigest()


def checks(**changes: Any) -> StateChecks:
    made = StateChecks(version=1, digest=digest, begin_pass=Pass, checked_rows=unchecked_rows)
    return replace(made, **changes)


def compared_often(monkeypatch: pytest.MonkeyPatch) -> None:
    """The harness's voters get the digest above, and compare every few seconds of their clock."""
    genuine = RaftNode.__init__

    def init(self: RaftNode, *arguments: Any, **options: Any) -> None:
        genuine(self, *arguments, **{"checks": checks(), **options})

    monkeypatch.setattr(RaftNode, "__init__", init)
    monkeypatch.setattr(voters, "TIMING", replace(TIMING, digest_period_s=PERIOD_S))


def with_values(make_cluster: MakeCluster, names: str = "ABC", count: int = 6) -> Cluster:
    """A leads; all have applied the same values and none has compared them yet."""
    cluster = led(make_cluster, names, limits=LIMITS)
    acknowledged = write(cluster, "A", [f"value{number}" for number in range(count)])
    cluster.pump(rounds=count, step=0.01)
    assert len(acknowledged) == count
    assert {cluster.nodes[name].digests.compared_index for name in names} == {0}
    return cluster


def corrupt_row(cluster: Cluster, *names: str, value: bytes = b"rotten") -> None:
    """One row of these voters changes without apply knowing of it."""
    for name in names:
        node = cluster.nodes[name]
        key, _ = next(node.store.view().scan(VALUES, VALUES + b"\xff"))
        node.store.view().put(bytes(key), value)
        node.digests._noted.clear()


def pass_digest_period(cluster: Cluster, *, times: int = 1) -> None:
    """The clock passes one comparison and whatever follows from it."""
    rounds = int(PERIOD_S / A_HEARTBEAT_LATER) + 6
    cluster.pump(rounds=rounds * times, step=A_HEARTBEAT_LATER)
