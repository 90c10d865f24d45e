"""Runs the night workload's phases: uploads without a fault, uploads while the group's leader fails, and downloads."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator
from dataclasses import dataclass

from chaos import config
from chaos.checker import history
from chaos.checker.checks import HISTORY_FILE, check_run
from chaos.checker.history import FAULTS_PROCESS, History
from chaos.checker.validators.offline import FAULT
from chaos.cluster.cluster import started
from chaos.cluster.groups.balancer import NO_HAPROXY, haproxy
from chaos.cluster.state_file import ClusterError
from chaos.faults.fault import Fault
from chaos.faults.group import KillLeader, PauseLeader, TransferLeadership
from chaos.faults.sequence import Injected
from chaos.night.clients import Upload, download
from chaos.night.cluster import GATEWAY, REMOTE_GATEWAY, ZONE, NightCluster
from chaos.scenarios import Plan, ProgressCallback, RunResult, read_evidence, record_failure
from chaos.workloads.workload import RunContext

NAME = "night"
FAULTS = (PauseLeader, TransferLeadership, KillLeader)
# How long slow uploads last without faults, and how long they run before each fault.
_CALM_S = 5.0
_BEFORE_FAULT_S = 1.0
# The kernel keeps each process's peak, so only short-lived children can be missed.
_MEMORY_POLL_S = 1.0
_DOWNLOADS_PER_REMOTE_IMAGE = 10


@dataclass(frozen=True)
class Load:
    """The size of the night workload: concurrent transfers, image size, and whether the gateways share a data store."""

    uploads: int = 300
    downloads: int = 500
    image_mib: int = 2
    shared_store: bool = False


async def run(plan: Plan, load: Load, report_progress: ProgressCallback = lambda activity, done_s: None) -> RunResult:
    """Run and check the night workload, with the plan's directory, seed and faults.

    Raises ClusterError if HAProxy is missing, or if the cluster can't start or be read.
    """
    if haproxy() is None:
        raise ClusterError(NO_HAPROXY)
    plan.directory.mkdir(parents=True)
    cluster = NightCluster(plan.directory / "cluster", shared=load.shared_store)
    report_progress("starting the cluster", 0.0)
    async with cluster.counting(), started(cluster):
        watching = asyncio.create_task(_watch_memory(cluster))
        try:
            return await _Night(plan, load, cluster, report_progress).run()
        finally:
            watching.cancel()


async def _watch_memory(cluster: NightCluster) -> None:
    while True:
        await asyncio.to_thread(cluster.note_memory)
        await asyncio.sleep(_MEMORY_POLL_S)


class _Night:
    def __init__(self, plan: Plan, load: Load, cluster: NightCluster, report_progress: ProgressCallback) -> None:
        self._plan = plan
        self._load = load
        self._cluster = cluster
        self._report_progress = report_progress
        self._site = RunContext(cluster, History(plan.directory / HISTORY_FILE), plan.seed)
        chance = self._site.chance("noise")
        self._noise = b"".join(chance.randbytes(2**20) for _ in range(load.image_mib))
        self._began = time.monotonic()
        self._troubles: list[str] = []
        self._injected: list[Injected] = []
        self._elections: dict[str, int] = {}

    async def run(self) -> RunResult:
        cluster = self._cluster
        site = self._site
        before = cluster.bytes_between_gateways
        with contextlib.closing(site.history):
            async with self._without_faults("uploads"):
                local = await self._calm_uploads()
            local += await self._uploads_under_faults()
            between = cluster.bytes_between_gateways - before
            await self._downloads(local)
        self._show("reading the final state")
        evidence = await read_evidence(site, self._troubles)
        await asyncio.to_thread(cluster.note_memory)
        evidence.night = {
            "gateway": GATEWAY,
            "sent_to": cluster.gateways_of_failed_uploads(),
            "elections": self._elections,
            "peak_bytes": dict(cluster.peak_bytes),
            "bytes_between_gateways": between if self._load.shared_store else None,
        }
        evidence.save(self._plan.directory)
        operations = history.read(site.history.path)
        checks = await asyncio.to_thread(check_run, operations, evidence)
        return RunResult(self._plan, "HAProxy", operations, self._injected, checks, evidence, {})

    def _show(self, activity: str) -> None:
        self._report_progress(activity, time.monotonic() - self._began)

    @contextlib.asynccontextmanager
    async def _without_faults(self, phase: str) -> AsyncIterator[None]:
        """Wait until the cluster has settled, and then count the elections that happen during the block."""
        self._show(phase)
        self._troubles += await asyncio.to_thread(self._cluster.settle, config.DRAIN_MAX_S)
        before = await asyncio.to_thread(self._cluster.terms)
        yield
        for raft_cluster, term in (await asyncio.to_thread(self._cluster.terms)).items():
            self._elections[f"{raft_cluster} during {phase}"] = term - before[raft_cluster]

    async def _create_images(self, name: str, count: int, gateway: str = GATEWAY) -> list[Upload]:
        """Create `count` images without data concurrently, and return the clients that will upload their data."""
        uploads = await asyncio.to_thread(
            lambda: [Upload(self._site, gateway, f"{name}-{number}", self._noise) for number in range(count)]
        )
        await asyncio.gather(*(upload.create() for upload in uploads))
        return uploads

    async def _calm_uploads(self) -> list[Upload]:
        """Run the phase of uploads without faults, and return its clients. A quarter send at full speed, the rest
        slowly.
        """
        uploads = await self._create_images("calm", self._load.uploads)
        end = asyncio.Event()
        asyncio.get_running_loop().call_later(_CALM_S, end.set)
        await asyncio.gather(
            *(upload.send(slow_until=end if rank % 4 else None) for rank, upload in enumerate(uploads))
        )
        return uploads

    async def _uploads_under_faults(self) -> list[Upload]:
        """Run the phase of uploads during which the faults are injected, and return its clients.

        Some uploads are fast, some end during each fault, and some outlast all faults. Each fault also starts further
        uploads, a tenth of the configured number.
        """
        self._show("uploads under faults")
        faults = self._plan.faults
        count = self._load.uploads
        uploads = await self._create_images("rough", count + len(faults) * -(-count // 10))
        begins = [asyncio.Event() for _ in faults]
        end = asyncio.Event()
        ends = [end, None, *begins, end, None]
        async with asyncio.TaskGroup() as clients:
            for rank, upload in enumerate(uploads[:count]):
                clients.create_task(upload.send(slow_until=ends[rank % len(ends)]))
            for rank, upload in enumerate(uploads[count:]):
                clients.create_task(upload.send(after=begins[rank % len(begins)]))
            for kind, begin in zip(faults, begins, strict=True):
                await asyncio.sleep(_BEFORE_FAULT_S)
                await record_failure(kind.name, self._inject_and_heal(kind(), begin), self._troubles)
                begin.set()  # also if the fault found no target
            end.set()
        return uploads

    async def _inject_and_heal(self, fault: Fault, begin: asyncio.Event) -> None:
        """Inject one fault, heal it, and wait until the group is healthy.

        `begin` is set just before the injection, to wake the waiting uploads. Raises ClusterError if the fault caused
        no election.
        """
        cluster = self._cluster
        recorder = self._site.history
        before = await asyncio.to_thread(cluster.terms)
        aim = await asyncio.to_thread(fault.aim, cluster, self._site.chance(fault.name))
        self._show(f"{fault.name}: {aim.target}")
        self._injected.append(Injected(fault.name, aim.target, time.monotonic()))
        killed = aim.target if isinstance(fault, KillLeader) else None
        number = recorder.invoke(
            FAULTS_PROCESS, FAULT, name=fault.name, detail=aim.target, down=aim.down, cut=(), killed=killed
        )
        begin.set()
        try:
            await asyncio.to_thread(fault.inject, cluster)
        finally:
            recorder.ok(number)
            await asyncio.to_thread(fault.heal, cluster)
        await asyncio.to_thread(cluster.groups[ZONE].wait_healthy)
        if (await asyncio.to_thread(cluster.terms))["group"] == before["group"]:
            raise ClusterError("the fault caused no election: the group has kept its leader")

    async def _downloads(self, local: list[Upload]) -> None:
        """Run the phase of concurrent downloads. Half of them request images of the other zone, which no cache has
        yet.
        """
        count = self._load.downloads
        remote = await self._create_images("remote", -(-count // (2 * _DOWNLOADS_PER_REMOTE_IMAGE)), REMOTE_GATEWAY)
        await asyncio.gather(*(upload.send() for upload in remote))
        stored = [[upload.uuid for upload in uploads if upload.is_stored] for uploads in (local, remote)]
        async with self._without_faults("downloads"), asyncio.TaskGroup() as clients:
            for rank in range(count):
                if images := stored[rank % 2]:
                    clients.create_task(download(self._site, GATEWAY, f"reader-{rank}", images))
