"""A fatal fault stops the affected peer at once and no other. Requests that must be refused are refused, and nothing is
lost.
"""

from __future__ import annotations

import asyncio
import subprocess
import sys
import uuid
from pathlib import Path
from typing import Any

import pytest

from chaos.cluster.cluster import Cluster
from chaos.cluster.processes import Process
from raftreg import errors
from raftreg.client.client import Client
from tests.harness.cli.processes import END_WAIT_S, assert_ended_fatally
from tests.harness.process_cluster import MakeCluster
from tests.system.peer_with_fault import UNLUCKY

DEADLINE_S = 30.0
# Of a request that ends the only peer. It leaves at once, on an open connection.
IN_VAIN_S = 2.0
SHIM = Path(__file__).with_name("failing_sync.c")


def give_fault(cluster: Cluster, peer: str, fault: str) -> None:
    """Build a fault into a peer before its next start."""
    genuine: Process = cluster.processes[peer]
    config = cluster.wiring.peer_dir(peer) / "raftreg.toml"
    genuine.command = [sys.executable, "-m", "tests.system.peer_with_fault", str(config), fault]


async def start(cluster: Cluster, faults: dict[str, str] | None = None) -> None:
    cluster.prepare()
    for peer, fault in (faults or {}).items():
        give_fault(cluster, peer, fault)
    await asyncio.to_thread(cluster.start_processes, cluster.peers)
    await asyncio.to_thread(cluster.wait_ready, cluster.peers)


@pytest.mark.release
async def test_a_peer_that_alone_fails_to_apply_a_command_is_found_and_stops(make_cluster: MakeCluster) -> None:
    """Only peer b has the bug: it refuses what the others apply, so its state differs. Even if it leads, the client
    gets the result of the majority in the end."""
    cluster = make_cluster(gateways={})
    await start(cluster, {"b": "handler-error"})
    key = uuid.uuid4().hex
    async with cluster.client(END_WAIT_S) as client:
        issued = await client.allocate_ids(UNLUCKY, key=key)
        assert_ended_fatally(cluster.processes["b"], "a bug in a command handler", "a majority of the voters has")
        assert await client.allocate_ids(UNLUCKY, key=key) == issued
        after = await client.allocate_ids(1)
        assert after[0] > issued[1]


@pytest.mark.release
async def test_a_log_with_an_entry_that_ended_every_peer_is_applied_by_this_release(make_cluster: MakeCluster) -> None:
    """An early release stopped at any exception, and again at each start, since the entry was committed."""
    cluster = make_cluster(gateways={}, peers=("a",))
    await start(cluster, {"a": "fatal-handler-error"})
    key = uuid.uuid4().hex
    async with cluster.client(DEADLINE_S) as client:
        first = await client.allocate_ids(1)
        with pytest.raises(errors.RegistryError):
            await client.request("POST", "ids", body={"count": UNLUCKY}, key=key, deadline_s=IN_VAIN_S)
    assert_ended_fatally(cluster.processes["a"], "cannot be applied", "a bug in a command handler")
    cluster.start_process("a")
    assert_ended_fatally(cluster.processes["a"], "cannot be applied", "a bug in a command handler")
    give_fault(cluster, "a", "handler-error")
    await asyncio.to_thread(cluster.start_and_wait, "a")
    async with cluster.client(DEADLINE_S) as client:
        with pytest.raises(errors.InternalError, match="could not apply this command"):
            await client.allocate_ids(UNLUCKY, key=key)
        assert await client.allocate_ids(1) == (first[1] + 1, first[1] + 1)
    status = cluster.query_peer("a")
    assert status is not None
    assert any("allocate_ids of" in error for error in status["errors"]), status["errors"]


@pytest.mark.slow
async def test_an_entry_that_this_release_cannot_read_stops_the_peer_at_every_start(make_cluster: MakeCluster) -> None:
    """Skipping the entry would make this peer's state diverge, so the peer refuses to start and says why."""
    cluster = make_cluster(gateways={}, peers=("a",))
    await start(cluster, {"a": "undecodable-entry"})
    async with cluster.client(DEADLINE_S) as client:
        await client.allocate_ids(1)
        with pytest.raises(errors.RegistryError) as unknown:
            await client.request("POST", "ids", body={"count": UNLUCKY}, key="unlucky", deadline_s=IN_VAIN_S)
        assert not unknown.value.definite
    assert_ended_fatally(cluster.processes["a"], "upgrade this peer")
    cluster.start_process("a")
    assert_ended_fatally(cluster.processes["a"], "upgrade this peer")


@pytest.mark.release
async def test_a_blocked_peer_exits_and_the_others_continue(make_cluster: MakeCluster) -> None:
    """A leader whose disk hangs must not stay leader. Restarted without the fault, it resumes."""
    cluster = make_cluster(gateways={})
    await start(cluster, {"b": "hanging-turn"})
    async with cluster.client(DEADLINE_S) as client:
        first = await client.allocate_ids(UNLUCKY)
        assert_ended_fatally(cluster.processes["b"], "a Raft tick has taken more than")
        assert (await client.allocate_ids(1))[0] > first[1]


@pytest.fixture
def failing_sync(tmp_path: Path) -> Path:
    if not sys.platform.startswith("linux"):
        pytest.skip("a failing disk is played by a preloaded library: needs Linux")
    library = tmp_path / "failing_sync.so"
    subprocess.run(["cc", "-shared", "-fPIC", "-O1", "-o", str(library), str(SHIM), "-ldl"], check=True)
    return library


@pytest.mark.needs("cc")
async def test_a_failed_fsync_ends_the_process_before_it_answers(
    make_cluster: MakeCluster, failing_sync: Path, tmp_path: Path
) -> None:
    cluster = make_cluster(gateways={}, peers=("a",))
    cluster.prepare()
    broken = tmp_path / "the disk is broken"
    cluster.start_process("a", {"LD_PRELOAD": str(failing_sync), "FAIL_SYNC_WHEN": str(broken)})
    await asyncio.to_thread(cluster.wait_ready, ["a"])
    async with cluster.client(DEADLINE_S) as client:
        created = await asyncio.gather(*(client.create_image(**image(f"before-{number}")) for number in range(20)))
        acknowledged = [made["uuid"] for made in created]
        broken.touch()
        with pytest.raises(errors.RegistryError) as unknown:
            await client.request("POST", "images", body=image("never"), key="never", deadline_s=IN_VAIN_S)
        assert not unknown.value.definite
    assert_ended_fatally(cluster.processes["a"])
    broken.unlink()
    cluster.start_process("a")
    await asyncio.to_thread(cluster.wait_ready, ["a"])
    async with cluster.client(DEADLINE_S) as client:
        for uuid_ in acknowledged:
            await client.get_image(uuid_)


def image(name: str, metadata_bytes: int = 0) -> dict[str, Any]:
    return {
        "uuid": str(uuid.uuid4()),
        "attributes": {"name": name, "disk_format": "raw", "container_format": "bare", "owner": "demo"},
        "properties": {"filler": "x" * metadata_bytes} if metadata_bytes else {},
    }


async def fill(client: Client) -> tuple[list[str], str]:
    """Create images until the registry refuses one for lack of space. Returns the UUIDs of the created ones and the
    refusal.
    """
    stored: list[str] = []
    while len(stored) < 4000:
        try:
            created = await client.create_image(**image(f"fill-{len(stored)}", 30_000))
        except errors.StorageFull as refusal:
            return stored, refusal.message
        stored.append(created["uuid"])
    raise AssertionError("the database took 4000 images of 30 KB with a limit of 4 MiB")


@pytest.mark.release
async def test_a_full_database_refuses_growth_and_takes_it_again_after_deletes_without_restart(
    make_cluster: MakeCluster,
) -> None:
    limits = {
        "db_soft_limit_bytes": 4 << 20,
        "log_keep_entries": 50,
        "log_keep_bytes": 256 << 10,
        "changes_keep_rows": 100,
        "changes_keep_full_rows": 10,
    }
    cluster = make_cluster(gateways={}, peer_limits=limits)
    await start(cluster)
    async with cluster.client(DEADLINE_S) as client:
        stored, refusal = await fill(client)
        assert "delete images" in refusal
        pids = {peer: cluster.processes[peer].identity for peer in cluster.peers}
        for uuid_ in stored[: len(stored) // 2]:
            await client.delete_image(uuid_)
        async with asyncio.timeout(60):
            while True:
                try:
                    await client.create_image(**image("after the deletes"))
                    break
                except errors.StorageFull:
                    await asyncio.sleep(0.2)  # compaction of the changefeed and the log runs once a second
        for uuid_ in stored[len(stored) // 2 :]:
            assert (await client.get_image(uuid_))["properties"]["filler"]
        assert pids == {peer: cluster.processes[peer].identity for peer in cluster.peers}
