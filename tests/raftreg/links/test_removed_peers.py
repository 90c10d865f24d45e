"""What a removed peer can do with its old certificate: nothing, whatever it says of itself."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from raftreg.credentials import certificates
from raftreg.credentials.certificates import Subject
from raftreg.raft.membership import Member, Membership, encode
from tests.harness.raft.tls_peers import group, hello, send_first_frame

CLAIMS: dict[str, dict[str, Any]] = {
    "the truth": {},
    "a later peer of that name": {"incarnation": 10**6},
    "news of the voters": {"incarnation": 2, "members_index": 10**9, "address": "127.0.0.1:1"},
}


@pytest.mark.parametrize("claim", CLAIMS)
async def test_a_removed_peer_is_refused_by_its_certificate(tmp_path: Path, claim: str) -> None:
    async with group(tmp_path, "a") as cluster:
        members = cluster.running["a"].raft.members
        members.learn(Membership(5, {"a": Member()}, {"c": 1}))
        answer = await send_first_frame(
            cluster.addresses["a"], cluster.tls("c", "peer"), hello(voters=["a"], **CLAIMS[claim])
        )
        assert answer is not None
        assert answer["removed"] is True
        assert "c was removed from the registry" in answer["error"]
        assert members.effect.voters == {"a"}
        assert not cluster.running["a"].raft.status.connected


async def test_nothing_that_a_removed_peer_says_of_the_voters_is_believed(tmp_path: Path) -> None:
    """It would be the only voter."""
    async with group(tmp_path, "a") as cluster:
        peer = cluster.running["a"]
        peer.raft.members.learn(Membership(5, {"a": Member()}, {"c": 1}))
        forged = encode(Membership(1 << 61, {"c": Member("127.0.0.1:1", "", True, 1)}), peer.store.identity)
        answer = await send_first_frame(
            cluster.addresses["a"], cluster.tls("c", "peer"), hello(voters=["a"], members=forged)
        )
        assert answer is not None
        assert answer["removed"] is True
        assert peer.raft.members.committed.voters == peer.raft.members.effect.voters == {"a"}


async def test_its_successor_of_the_same_name_is_linked(tmp_path: Path) -> None:
    async with group(tmp_path, "a") as cluster:
        cluster.running["a"].raft.members.learn(
            Membership(5, {"a": Member(), "c": Member("127.0.0.1:1", "", False, 2)}, {"c": 1})
        )
        second = certificates.issue(cluster.authority, Subject("c", "peer", incarnation=2), tmp_path / "second")
        answer = await send_first_frame(cluster.addresses["a"], second, hello(voters=["a"], incarnation=2))
        assert answer is not None
        assert "error" not in answer
