"""Power failure of all peers at once, or of a gateway: only data that were not synced may be lost."""

from __future__ import annotations

import asyncio
import random
import shutil
from pathlib import Path

import pytest

from chaos.cluster.cluster import Cluster
from chaos.power_loss import recorder
from chaos.power_loss.rebuild import FILES, rebuild
from chaos.workloads.registry_load import RegistryLoad
from tests.harness.process_cluster import MakeCluster
from tests.system.zones import SOON_S, Zones

pytestmark = pytest.mark.needs("cc")
MOMENT_MAX_S = 0.5


class Disks:
    """The disks of some processes: recorded while the processes run, rebuilt after the power failure."""

    def __init__(self, cluster: Cluster, library: Path, names: list[str]) -> None:
        self._cluster, self._library, self._names = cluster, library, names
        self._bases: dict[Path, bytes] = {}
        self.drawn: list[str] = []

    def start(self, *names: str) -> None:
        """Start some processes, or all, on the present content of their disks, with new records."""
        for name in names or self._names:
            for file in self._files(name):
                self._bases[file] = file.read_bytes() if file.exists() else b""
            self._record(name).unlink(missing_ok=True)
            self._cluster.start_process(name, recorder.preload(self._library, self._record(name)))

    def lose_power(self, chance: random.Random, *names: str) -> None:
        """Kill some processes, or all, at one moment and rebuild each disk as a power failure may leave it."""
        self._cluster.kill(*(names or self._names))
        for name in names or self._names:
            for file in filter(Path.exists, self._files(name)):  # a single gateway has no write-ahead file
                self.drawn.append(rebuild(self._record(name), self._bases[file], file, seed=chance.getrandbits(32)))
                file.with_name("lock.mdb").unlink(missing_ok=True)

    def _files(self, name: str) -> list[Path]:
        return [self._cluster.processes[name].data_dir / "store" / file for file in FILES]

    def _record(self, name: str) -> Path:
        return self._cluster.base / f"record-{name}"


@pytest.mark.parametrize("count", [3, pytest.param(30, marks=[pytest.mark.exhaustive, pytest.mark.timeout(900)])])
async def test_power_failures_of_all_peers_lose_no_acknowledged_write(
    make_cluster: MakeCluster, library: Path, seed: int, count: int
) -> None:
    cluster, chance = make_cluster(gateways={}), random.Random(seed)
    await asyncio.to_thread(cluster.prepare)
    disks = Disks(cluster, library, cluster.peers)
    await asyncio.to_thread(disks.start)
    async with RegistryLoad(cluster, seed=seed) as load:
        for _ in range(count):
            await load.progress(chance.randint(20, 100))
            await asyncio.sleep(chance.uniform(0, MOMENT_MAX_S))
            await asyncio.to_thread(disks.lose_power, chance)
            await asyncio.to_thread(disks.start)
        await load.progress(30)
    result, _ = await load.check()
    assert result.ok, f"seed {seed}: {result.problems}\n" + "\n".join(disks.drawn)
    assert result.acknowledged > 10 * count, "the clients have hardly written anything"


@pytest.mark.release
async def test_a_peer_whose_power_failed_rejoins_the_others_and_nothing_is_lost(
    make_cluster: MakeCluster, library: Path, seed: int
) -> None:
    cluster, chance = make_cluster(gateways={}), random.Random(seed)
    await asyncio.to_thread(cluster.prepare)
    disks = Disks(cluster, library, cluster.peers)
    await asyncio.to_thread(disks.start)
    async with RegistryLoad(cluster, seed=seed) as load:
        for victim in ("leader", *cluster.peers):
            await load.progress(chance.randint(20, 60))
            chosen = await asyncio.to_thread(cluster.wait_leader) if victim == "leader" else victim
            await asyncio.to_thread(disks.lose_power, chance, chosen)
            await load.progress(30)
            await asyncio.to_thread(disks.start, chosen)
            await asyncio.to_thread(cluster.wait_ready, cluster.peers)
    result, _ = await load.check()
    assert result.ok, f"seed {seed}: {result.problems}\n" + "\n".join(disks.drawn)


async def test_power_failures_of_a_gateway_lose_no_acknowledged_backup(
    make_cluster: MakeCluster, library: Path, seed: int
) -> None:
    cluster, chance = make_cluster(proxied=True), random.Random(seed)
    await asyncio.to_thread(cluster.prepare)
    await asyncio.to_thread(cluster.start_and_wait, *cluster.peers)
    await asyncio.to_thread(cluster.add_zones)
    await asyncio.to_thread(cluster.start_process, "ams-1")
    disks = Disks(cluster, library, ["fra-1"])
    await asyncio.to_thread(disks.start)
    await asyncio.to_thread(cluster.wait_ready, cluster.gateways)
    zones = Zones(cluster, seed)
    async with zones.ams, zones.fra, asyncio.TaskGroup() as tasks:
        tasks.create_task(zones.job.run())
        await zones.job.allow(zones.job.count)
        for quarter in (1, 2, 3):
            await zones.job.reached(zones.job.count * quarter // 4, SOON_S)
            await asyncio.to_thread(disks.lose_power, chance)
            await asyncio.to_thread(disks.start)
        await zones.job.reached(zones.job.count, SOON_S)
        await zones.drained()
        await zones.read_all_in_ams()
        await zones.check_acknowledged()


@pytest.mark.release
async def test_disks_that_lose_synced_writes_are_detected(
    make_cluster: MakeCluster, library: Path, tmp_path: Path, seed: int
) -> None:
    """Proves that recorder, load and checker together can fail: here the disks return to their initial state."""
    cluster = make_cluster(gateways={})
    await asyncio.to_thread(cluster.prepare)
    for peer in cluster.peers:
        shutil.copytree(cluster.wiring.peer_dir(peer) / "store", tmp_path / peer)
    disks = Disks(cluster, library, cluster.peers)
    await asyncio.to_thread(disks.start)
    async with RegistryLoad(cluster, seed=seed) as load:
        await load.progress(50)
        await asyncio.to_thread(cluster.kill, *cluster.peers)
        for peer in cluster.peers:
            for file in (tmp_path / peer).glob("data.*"):
                shutil.copyfile(file, cluster.wiring.peer_dir(peer) / "store" / file.name)
            for evidence in ("store/origin.json", "registry-receipts"):
                (cluster.wiring.peer_dir(peer) / evidence).unlink(missing_ok=True)
        await asyncio.to_thread(disks.start)
        await load.progress(30)
    result, _ = await load.check()
    assert result.lost > 0
    assert result.duplicate_numbers > 0
