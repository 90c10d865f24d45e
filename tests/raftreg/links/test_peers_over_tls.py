"""Voters in one process with real sockets, mutual TLS and real LMDB: links, ticks, proposer, reads, storage limits."""

from __future__ import annotations

import asyncio
import contextlib
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgpack
import pytest

from raftreg import errors
from raftreg.config import Limits
from raftreg.credentials import certificates
from raftreg.credentials.certificates import Subject
from raftreg.peer.peer import Peer
from raftreg.raft.messages import encode_frame
from raftreg.raft.slowness import Report
from raftreg.storage.errors import StoreError
from raftreg.storage.identity import initialise
from raftreg.storage.store import Store
from tests.harness.raft.tls_peers import WAIT_S, Group, apply_commands, group, hello, propose, send_first_frame, until
from tests.harness.raft.voters import applied_index


async def test_three_voters_elect_replicate_and_read(tmp_path: Path) -> None:
    async with group(tmp_path, "abc") as cluster:
        leader = await cluster.leader()
        results = await asyncio.gather(*(propose(leader, f"value{number}") for number in range(40)))
        assert [result[0]["ok"]["value"] for result in results] == [f"value{number}" for number in range(40)]
        for peer in cluster.running.values():
            await peer.reads.barrier("linearizable")
            assert applied_index(peer.reads.view()) >= max(result[0]["ok"]["index"] for result in results)
        follower = next(peer for peer in cluster.running.values() if peer is not leader)
        with pytest.raises(errors.NotLeader) as refused:
            await propose(follower, "elsewhere")
        assert refused.value.details["leader"] == leader.config.name
        await follower.reads.barrier("bounded", 5.0)


async def test_voters_notice_that_their_leader_has_ended_without_an_election_timeout(tmp_path: Path) -> None:
    async with group(tmp_path, "abc") as cluster:
        first = await cluster.leader()
        await propose(first, "before")
        for peer in cluster.running.values():
            await peer.reads.barrier("linearizable")
            object.__setattr__(peer.config.timing, "raft_min_timeout_s", 2 * WAIT_S)
            object.__setattr__(peer.config.timing, "raft_max_timeout_s", 3 * WAIT_S)
        await until(lambda: all(peer.raft.core.conf.raftMinTimeout > WAIT_S for peer in cluster.running.values()))
        await propose(first, "with the long timeouts")
        await cluster.stop(first.config.name)
        await until(lambda: all(peer.raft.leader != first.config.name for peer in cluster.running.values()))


async def test_a_leader_whose_commits_stay_slow_transfers_leadership(tmp_path: Path) -> None:
    async with group(tmp_path, "abc") as cluster:
        leader = await cluster.leader()
        await propose(leader, "before")

        def gave_way_after_another_slow_commit() -> bool:
            leader.raft.pace.committed(0.2)
            leader.succession.record_commit(0.2)
            return not leader.raft.is_leader

        await until(gave_way_after_another_slow_commit)
        second = await cluster.leader()
        assert second is not leader
        await propose(second, "after")


@pytest.mark.slow
async def test_a_leader_without_disk_space_refuses_nothing_and_transfers_leadership(tmp_path, monkeypatch):
    async with group(tmp_path, "abc") as cluster:
        full = await cluster.leader()
        await until(lambda: len(full.raft.status.connected) == 2)
        monkeypatch.setattr(full.store, "free_disk_bytes", lambda: 1 << 20)
        await until(lambda: not full.raft.is_leader and full.raft.storage_reports.own is not None)
        assert f"the disk of {full.name} has 1 MiB left" in " ".join(full.status()["errors"])
        await until(lambda: all(peer.full() is None for peer in cluster.running.values()))


async def test_a_voter_with_an_overdue_tick_has_a_pulse_only_while_it_computes(tmp_path, monkeypatch):
    peer = Peer(Group(tmp_path, "a").configs["a"], apply=apply_commands, applied_index=applied_index)
    try:
        with monkeypatch.context() as patch:
            patch.setattr("raftreg.peer.host.now", lambda: 0.0)
            patch.setattr("time.thread_time", lambda: 0.0)
            patch.setattr("time.process_time", lambda: 1.0)
            assert peer._busy() is None
            peer.raft.stalls._begins_at = 0.0
            assert peer._busy() is None
            patch.setattr("time.process_time", lambda: 1.01)
            assert peer._busy() is not None
            assert peer._busy() is None
            patch.setattr("raftreg.peer.host.now", lambda: 1.0)
            patch.setattr("time.process_time", lambda: 1.02)
            assert peer._busy() is None  # it has had 2 % of a core
    finally:
        await peer.stop()


async def test_a_leader_with_6_percent_of_a_core_has_a_pulse_only_if_no_quick_voter_could_take_over(tmp_path):
    def is_computing(peer, blocked_share):
        for other in peer.raft.others:
            peer.raft.slowness.record_report(other, Report(blocked_share, has_resigned=False))
        peer._check_fitness()
        peer._cpu.sample(0.0, 0.0, is_stalled=False)
        peer._cpu.sample(1.0, 0.06, is_stalled=True)
        return peer._cpu.is_computing

    async with group(tmp_path, "ab") as cluster:
        peers = cluster.running.values()
        await until(lambda: any(peer.raft.is_leader and all(map(peer.can_lead, peer.raft.others)) for peer in peers))
        follower, leader = sorted(peers, key=lambda peer: peer.raft.is_leader)
        for peer in peers:
            peer._pulse._report = lambda: None  # the thread must not take samples too
        assert is_computing(leader, blocked_share=0.5)
        assert not is_computing(leader, blocked_share=0.0)
        assert is_computing(follower, blocked_share=0.0)


async def test_the_silence_of_a_link_counts_from_when_both_directions_are_open(tmp_path):
    async with group(tmp_path, "ab") as cluster:
        peer = cluster.running["a"]
        await until(lambda: peer.raft.is_connected("b"))
        other = peer.links._peers["b"]
        other.up = False
        other.alive_at = other.inbound.heard_at = 0.0
        other.inbound.poll_progress = lambda _at: None
        peer.links._update("b")
        peer.links.check()
        assert peer.raft.is_connected("b")


async def test_growth_is_refused_while_the_database_is_full(tmp_path: Path) -> None:
    limits = replace(Limits(), db_soft_limit_bytes=64 << 10, log_keep_entries=8, log_keep_bytes=4096)
    async with group(tmp_path, "a", limits=limits) as cluster:
        peer = await cluster.leader()
        while peer._growth_refusal() is None:
            await propose(peer, "x" * 1000)
        await until(lambda: peer.full() is not None)
        with pytest.raises(errors.StorageFull, match="db_soft_limit_bytes"):
            await propose(peer, "one more")
        (result,) = await propose(peer, "still possible", op="delete_image")
        assert "ok" in result
        for op, is_possible in (("delete_image", True), ("create_image", False)):
            in_session: Any = {"op": "session_operation", "value": op, "payload": msgpack.packb({"op": op})}
            with contextlib.nullcontext() if is_possible else pytest.raises(errors.StorageFull):
                await peer.proposer.propose([in_session])


async def test_too_many_and_too_large_commands_are_refused_before_anything_happens(tmp_path: Path) -> None:
    limits = replace(Limits(), propose_queue_max=10)
    async with group(tmp_path, "a", limits=limits) as cluster:
        peer = await cluster.leader()
        applied = peer.raft.applied
        with pytest.raises(errors.TooLarge):
            await propose(peer, "x" * (limits.entry_bytes_max + 1))
        for name in ("operations", "numbers"):
            command: Any = {"op": "put", "value": "", name: [1] * (limits.entry_commands_max + 1)}
            with pytest.raises(errors.TooLarge):
                await peer.proposer.propose([command])
        with pytest.raises(errors.Overloaded):
            await propose(peer, *("many" for _ in range(11)))
        assert peer.raft.applied == applied


async def test_nothing_after_a_refused_hello_is_read(tmp_path: Path) -> None:
    async with group(tmp_path, "a") as cluster:
        host, _, port = cluster.addresses["a"].rpartition(":")
        context = certificates.client_context(cluster.tls("x", "client"))
        reader, writer = await asyncio.open_connection(host, int(port), ssl=context)
        writer.write(1000 * encode_frame({}))
        answers = await reader.read()
        writer.close()
        assert len(answers) == 4 + int.from_bytes(answers[:4], "big"), "more than one answer"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"cluster_id": "another"}, "belongs to cluster another"),
        ({"epoch": 2}, "is in epoch 2"),
        ({"protocol": 99}, "protocol 99"),
        ({"membership_generation": 7}, "generation 7"),
        ({"voters": ["a", "b", "c"]}, "voters of generation 1 are ['a', 'b', 'c'], those of a are a, b"),
        ({"previous_voters": ["a"]}, "previous_voters of generation 1 are ['a']"),
        ({"type": "append_entries"}, "needs a peer's certificate and must begin with a hello"),
        ({"last_index": "far"}, "incomplete or malformed"),
        ({"recovered": [1, 2, 3]}, "incomplete or malformed"),
        ({"term": 1 << 63}, "incomplete or malformed"),
        ({"recovering": None}, "incomplete or malformed"),
    ],
)
async def test_a_hello_that_does_not_fit_is_refused_with_the_reason(
    tmp_path: Path, changes: dict[str, Any], reason: str
) -> None:
    made = Group(tmp_path, "ab")
    await made.start("a")
    for tls in (made.configs["b"].tls, made.tls("o", "observer")):
        answer = await send_first_frame(made.addresses["a"], tls, hello(**changes))
        assert answer is not None
        assert reason in answer["error"]
    assert not made.running["a"].raft.is_connected("b")
    assert len(made.running["a"].raft.observers) == 0
    await made.stop("a")


async def test_only_a_peer_s_certificate_of_this_authority_gets_in(tmp_path: Path) -> None:
    made = Group(tmp_path, "ab")
    await made.start("a")
    gateway = certificates.issue(made.authority, Subject("b", "gateway", "ams"), tmp_path / "gateway")
    answer = await send_first_frame(made.addresses["a"], gateway, hello())
    assert answer is not None
    assert "peer's certificate" in answer["error"]
    stranger = certificates.issue(certificates.create_authority("other"), Subject("b", "peer"), tmp_path / "stranger")
    with contextlib.suppress(OSError):
        mixed = replace(stranger, ca=made.configs["a"].tls.ca)
        assert await send_first_frame(made.addresses["a"], mixed, hello()) is None
    assert not made.running["a"].raft.is_connected("b")
    await made.stop("a")


def test_a_directory_of_another_peer_cluster_or_release_is_refused_with_what_to_do(tmp_path: Path) -> None:
    initialise(tmp_path / "a", cluster_id="one", peer="a", peers="abc")
    with pytest.raises(StoreError, match="belongs to peer 'a'"):
        Store(tmp_path / "a", map_size_bytes=1 << 24, peer="b")
    with pytest.raises(StoreError, match="cluster of a, b, c"):
        Store(tmp_path / "a", map_size_bytes=1 << 24, peer="a", peers="ab")
    with pytest.raises(StoreError, match="belongs to cluster one"):
        Store(tmp_path / "a", map_size_bytes=1 << 24, cluster_id="two")
    with pytest.raises(StoreError, match="raftreg init"):
        Store(tmp_path / "nothing", map_size_bytes=1 << 24)
    with pytest.raises(StoreError, match="initialised once"):
        initialise(tmp_path / "a", cluster_id="one", peer="a", peers="abc")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("raftreg.storage.identity.FORMAT", 3)
        initialise(tmp_path / "newer", cluster_id="one", peer="a", peers="a")
    with pytest.raises(StoreError, match="newer release"):
        Store(tmp_path / "newer", map_size_bytes=1 << 24)
