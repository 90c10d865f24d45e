"""Peers that were away while the voters changed, or have lost their disks, learn the present set from the others."""

from __future__ import annotations

import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from raftreg.raft.membership import Member, Membership
from raftreg.storage.identity import initialise
from tests.harness.raft.tls_peers import Group, until
from tests.harness.registry import free_ports


async def with_new_voters(cluster: Group, founders: str, new: str, members: Membership) -> None:
    """Start voters that joined later. They know the present set, and have an entry of a former leader."""
    addresses = {name: f"127.0.0.1:{port}" for name, port in zip(new, free_ports(len(new)), strict=True)}
    cluster.addresses.update(addresses)
    listed = {name: Member(addresses[name], "https://nowhere:1") for name in new}
    for name in new:
        cluster.configs[name] = cluster._config(name, next(iter(cluster.configs.values())).limits)
        initialise(cluster.base / name, cluster_id="group", peer=name, peers=founders, joined=True)
        peer = await cluster.start(name)
        peer.raft.core.adopt_term(1)
        peer.raft.journal.add(peer.raft.journal[0].command, 2, 1)
        peer.raft.members.learn(replace(members, members={**members.members, **listed}))


async def connected(cluster: Group, name: str, others: str) -> None:
    await until(lambda: cluster.running[name].raft.status.connected == set(others))


async def test_a_voter_that_was_away_links_with_those_who_replaced_all_others(tmp_path: Path) -> None:
    cluster = Group(tmp_path, "abc")
    try:
        own = replace(cluster.configs["c"], raft_peers=dict(cluster.addresses))
        await with_new_voters(cluster, "abc", "de", Membership(2, {"c": Member()}, {"a": 1, "b": 1}))
        cluster.configs["c"] = own
        await cluster.start("c")
        await connected(cluster, "c", "de")
        await cluster.leader()
        await cluster.stop("e")
        await until(lambda: any(peer.raft.is_leader for peer in cluster.running.values()))
    finally:
        for name in list(cluster.running):
            await cluster.stop(name)


@pytest.mark.slow
async def test_the_first_voter_rejoins_with_an_empty_disk(tmp_path: Path) -> None:
    cluster = Group(tmp_path, "a")
    try:
        await with_new_voters(cluster, "a", "bc", Membership(2, {"a": Member()}))
        shutil.rmtree(tmp_path / "a")
        initialise(tmp_path / "a", cluster_id="group", peer="a", peers="a", recovering=True)
        cluster.configs["a"] = replace(cluster.configs["a"], raft_peers=dict(cluster.addresses))
        await cluster.start("a")
        await connected(cluster, "a", "bc")
        await until(lambda: not cluster.running["a"].raft.recovering)
    finally:
        for name in list(cluster.running):
            await cluster.stop(name)
