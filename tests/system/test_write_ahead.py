"""Real peers and their write-ahead files: what other processes see, and what slow checkpoints cost."""

import asyncio
import os
import shutil

import pytest

from chaos.cluster.processes import ProcessError, until
from chaos.cluster.readout import registry_images
from raftreg import config, stored_peer
from raftreg.backup.create import wait_until_committed
from raftreg.config import Limits
from raftreg.storage.identity import DATA, WRITE_AHEAD, store_path
from tests.harness.process_cluster import started

pytestmark = pytest.mark.slow
SOON_S = 60


async def create(registry, count):
    images = [await registry.create_image(attributes={"name": "acknowledged"}) for _ in range(count)]
    return {image["uuid"]: image["number"] for image in images}


async def numbers(cluster, **options):
    async with cluster.client(**options) as registry:
        return {image["uuid"]: image["number"] for image in await registry_images(registry)}


@pytest.mark.parametrize("way", ["recover", "restore"])
async def test_offline_commands_keep_all_images_of_a_killed_peer_with_their_numbers(make_cluster, tmp_path, way):
    cluster = await started(make_cluster, gateways={})
    leader = await asyncio.to_thread(cluster.wait_leader)
    directory = cluster.wiring.peer_dir(leader)
    async with cluster.client() as registry:
        created = await create(registry, 1)
        await asyncio.to_thread(wait_until_committed, directory, leader, Limits())
        created |= await create(registry, 20)
        await registry.allocate_ids(1)  # its record says that the last image is committed
        cluster.kill(*cluster.peers)
    if way == "recover":
        cluster.raftreg("recover", "--from-survivor", directory, "--yes")
    else:
        cluster.raftreg("backup", "create", tmp_path / "backup", "--config", directory, "--allow-stale")
        shutil.rmtree(store_path(directory))
        cluster.raftreg("restore", tmp_path / "backup", directory, "--yes")
    await asyncio.to_thread(cluster.start_and_wait, leader)
    assert await numbers(cluster, at=leader) == created


async def test_a_reader_of_a_busy_peer_sees_every_acknowledged_entry_and_no_loss(make_cluster):
    cluster = await started(make_cluster, gateways={})
    leader = await asyncio.to_thread(cluster.wait_leader)
    settings = config.load(cluster.wiring.peer_dir(leader))

    def read():
        for _ in range(100):
            committed = cluster.query_peer(leader)["commit"]
            with stored_peer.opened(settings) as store:
                assert store.loss is None
                assert store.load_log()[-1].log_index >= committed

    async with cluster.client() as registry:
        reading = asyncio.ensure_future(asyncio.to_thread(read))
        while not reading.done():
            await create(registry, 10)
        await reading


async def test_a_lost_file_is_reported_and_the_peer_catches_up(make_cluster, tmp_path):
    cluster = await started(make_cluster, gateways={})
    async with cluster.client() as registry:
        created = await create(registry, 20)
    cluster.kill("b")
    (store_path(cluster.wiring.peer_dir("b")) / WRITE_AHEAD).unlink()
    with pytest.raises(ProcessError, match=r"data\.wal is missing"):
        cluster.raftreg("verify", "--offline", cluster.wiring.peer_dir("b"))
    with pytest.raises(ProcessError, match="put the right file back, or take the backup from another peer"):
        cluster.raftreg(
            "backup", "create", tmp_path / "backup", "--config", cluster.wiring.peer_dir("b"), "--allow-stale"
        )
    await asyncio.to_thread(cluster.start_and_wait, "b")

    async def votes_again():
        return "this peer votes again" in cluster.processes["b"].log.read_text()

    await until(votes_again, SOON_S)
    assert await numbers(cluster, at="b") == created
    assert not any(WRITE_AHEAD in error for error in cluster.query_peer("b")["errors"])


async def test_status_and_verify_name_the_file_if_its_loss_prevents_an_election(make_cluster):
    cluster = await started(make_cluster, gateways={})
    cluster.kill(*cluster.peers)
    for peer in cluster.peers:
        os.truncate(store_path(cluster.wiring.peer_dir(peer)) / WRITE_AHEAD, 0)
        cluster.processes[peer].start()

    async def all_report_it():
        return all(WRITE_AHEAD in str(cluster.query_peer(peer)) for peer in cluster.peers)

    await until(all_report_it, SOON_S)
    for command in (("verify",), ("status", "--check")):
        with pytest.raises(ProcessError, match=r"data\.wal is empty"):
            cluster.raftreg(*command, "--config", cluster.wiring.peer_dir("a"))


async def test_a_stopped_peer_needs_no_file(make_cluster):
    cluster = await started(make_cluster, gateways={})
    async with cluster.client() as registry:
        created = await create(registry, 20)
    for peer in cluster.peers:
        await asyncio.to_thread(cluster.stop_process, peer)
        (store_path(cluster.wiring.peer_dir(peer)) / WRITE_AHEAD).unlink()
    await asyncio.to_thread(cluster.start_and_wait, *cluster.peers)
    assert await numbers(cluster) == created


@pytest.mark.needs("strace")
async def test_checkpoints_that_take_longer_than_an_election_timeout_cause_no_election(make_cluster):
    cluster = await started(make_cluster, gateways={})
    cluster.kill(*cluster.peers)
    for peer in cluster.peers:
        cluster.processes[peer].command[:0] = [
            "strace",
            "--daemonize",
            "--follow-forks",
            "--seccomp-bpf",
            f"--output={os.devnull}",
            f"--trace-path={store_path(cluster.wiring.peer_dir(peer)) / DATA}",
            "--trace=fdatasync",
            "--inject=fdatasync:delay_enter=800ms",
        ]
    await asyncio.to_thread(cluster.start_and_wait, *cluster.peers)
    loop = asyncio.get_running_loop()
    async with cluster.client() as registry:
        await create(registry, 1)
        term = cluster.query_peer(await asyncio.to_thread(cluster.wait_leader))["term"]
        slow_writes = 0
        async with asyncio.timeout(SOON_S):
            while slow_writes < 4:
                began = loop.time()
                await create(registry, 1)
                slow_writes += loop.time() - began > 0.6
    assert {cluster.query_peer(peer)["term"] for peer in cluster.peers} == {term}
