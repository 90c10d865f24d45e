"""The core situations: the faults with which each default run begins, whatever its seed.

Each is a short script that waits for milestones, and kills a process at the moment at which a defect would lose most.
They rely on the default workloads.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import time
from collections.abc import Sequence
from functools import partial
from pathlib import Path

from chaos import config
from chaos.checker.history import FAULTS_PROCESS, Operation
from chaos.checker.validators.offline import PROMISED
from chaos.checker.validators.quorum import NO_QUORUM
from chaos.cluster.links import Mode
from chaos.cluster.state_file import ClusterError
from chaos.cluster.under_test import ClusterUnderTest
from chaos.faults.fault import Aim, Fault, record_step
from chaos.faults.milestones import Goal, wait_for, wait_for_requests, wait_for_state
from chaos.workloads.access_client import AccessClient
from chaos.workloads.ids import allocate
from chaos.workloads.recording import RegistryClient, Values
from chaos.workloads.withdrawals import Withdrawal, read_as_members, try_every_read, withdrawals_at
from chaos.workloads.workload import RunContext
from raftreg.client import Client
from raftreg.errors import RegistryError
from raftreg.storage.identity import DATA, WRITE_AHEAD

# A process whose syncs take this long is nearly always inside one. It is below the election timeout.
_SLOW_SYNC_MS = 200
# With this delay, each record of a write-ahead file has writes of many clients, and so of several kinds.
_SLOW_RECORD_MS = 200
_HUNG_RECORD_MS = 60_000
# About every fifth commit is then a checkpoint, which doesn't hang, and ends within _CHECKPOINT_S.
_HANGS_MAX = 10
_CHECKPOINT_S = 0.1
# The time in which a follower's last acknowledgement reaches the clients, also on a busy machine.
_LAST_RESPONSES_S = 1.0
# Requests to a peer without a quorum wait this long. The timeout of a leader without a quorum is 0.6 s.
_WITHOUT_QUORUM_S = 1.5
# The numbers of acknowledged requests that make a milestone: of frequent kinds, and of rare ones such as deletes.
_MANY = 10
_FEW = 2
_TRANSFERS = 3
_QUEUED_MIN = 20


class Failover(Fault):
    """While clients allocate IDs, leadership is transferred, and the leader is then partitioned until another one
    serves them.

    A transfer leaves no request unanswered, so a client has seen the last ID of each term that ends with one. The
    partition lasts until the former leader needs a snapshot, so that it gets reads while it lags far behind.
    """

    name = "failover"
    _leader = ""

    def aim(self, cluster: ClusterUnderTest, chance: random.Random) -> Aim:
        return Aim("leadership is transferred, then the leader is partitioned")

    def inject(self, cluster: ClusterUnderTest) -> None:
        """Do nothing. `observe` cuts the links, so that its requests reach the leader before that steps down."""

    async def observe(self, site: RunContext) -> None:
        async with site.client() as operator:
            for _ in range(_TRANSFERS):
                record_step(site, "requested a leadership transfer")
                # A busy machine may miss the transfer's deadline. The partition causes an election in any case.
                with contextlib.suppress(RegistryError):
                    await operator.transfer_leadership()
                await wait_for_requests(site, Goal("a new leader serves writes", "P9"), ["allocate"], _MANY)
        self._leader = await asyncio.to_thread(site.cluster.wait_leader)
        # The Raft links are cut last, because that starts the leader's timeout.
        links = sorted(site.cluster.wiring.links_of_peer(self._leader), key=lambda link: link.startswith("raft-"))
        await asyncio.to_thread(site.cluster.links.cut, links, mode="blackhole")
        record_step(site, f"cut the links between {self._leader} and the other voters")
        period = site.history.invoke(FAULTS_PROCESS, NO_QUORUM, peers=[self._leader], is_total=False)
        try:
            await _request_without_quorum(site, self._leader)
            await wait_for_requests(site, Goal("a new leader serves writes", "P9"), ["allocate", "cas"], _MANY)
            goal = Goal("the new leader has compacted its log")
            await wait_for_state(site, goal, lambda: self._why_log_suffices(site.cluster))
        finally:
            site.history.ok(period)

    def _why_log_suffices(self, cluster: ClusterUnderTest) -> str | None:
        """Return why the former leader could still catch up from the log; None once it needs a snapshot."""
        leader = cluster.leader()
        former = cluster.query_peer(self._leader)
        current = cluster.query_peer(leader) if leader else None
        if former is None or current is None:
            return "a leader does not respond"
        is_compacted = current["log_first"] > former["last_index"] + 1
        return None if is_compacted else f"its log begins at {current['log_first']}"

    def heal(self, cluster: ClusterUnderTest) -> None:
        if self._leader:
            cluster.reconnect(self._leader)


class LostQuorum(Fault):
    """The majority that has the newest writes is killed. The quorum then returns without the former leader.

    Before that, the other voters are partitioned, and the disks of the majority's followers hang. So a write survives
    only if those followers had stored it when they acknowledged it, and if the voters that lack it lose the election.
    """

    name = "lost-quorum"
    _leader = ""
    _followers: Sequence[str] = ()
    _minority: Sequence[str] = ()

    def aim(self, cluster: ClusterUnderTest, chance: random.Random) -> Aim:
        self._leader = cluster.wait_leader()
        others = [peer for peer in cluster.peers if peer != self._leader]
        self._minority = chance.sample(others, len(others) // 2)
        self._followers = [peer for peer in others if peer not in self._minority]
        down = (self._leader, *self._followers)
        return Aim(f"the majority {', '.join(down)} gets hung disks, and is then killed", down=down)

    def inject(self, cluster: ClusterUnderTest) -> None:
        for peer in self._minority:
            cluster.isolate(peer, "reset")

    async def observe(self, site: RunContext) -> None:
        cluster = site.cluster
        followers = ", ".join(self._followers)
        record_step(site, f"partitioned {', '.join(self._minority)} from the other voters")
        await self._hang_followers(site)
        await asyncio.sleep(_LAST_RESPONSES_S)
        await asyncio.to_thread(cluster.kill, *self._followers, self._leader)
        record_step(
            site, f"killed {self._leader} and {followers} with SIGKILL", killed=(self._leader, *self._followers)
        )
        period = site.history.invoke(FAULTS_PROCESS, NO_QUORUM, peers=cluster.peers, is_total=True)
        try:
            await asyncio.to_thread(self._end_disturbances, cluster)
            await _request_without_quorum(site, self._minority[0])
        finally:
            site.history.ok(period)
        await asyncio.to_thread(cluster.restart, *self._followers)
        record_step(site, f"healed the links and restarted {followers}; {self._leader} stays down")
        await wait_for_requests(site, Goal("a returned quorum serves writes", "P9"), ["allocate", "cas"], _MANY)

    async def _hang_followers(self, site: RunContext) -> None:
        """Hang the followers' disks at a moment when only their write-ahead files have the last acknowledged writes."""
        goal = Goal("a bare majority serves writes", "P9")
        for _ in range(_HANGS_MAX):
            _slow_down_disks(site, self._followers, write_ahead_delay_ms=_SLOW_RECORD_MS)
            await wait_for_requests(site, goal, ["allocate"], _FEW)
            await wait_for_requests(site, goal, ["cas"], 1)
            _slow_down_disks(site, self._followers, write_ahead_delay_ms=_HUNG_RECORD_MS)
            await asyncio.sleep(_CHECKPOINT_S)
            if all(_has_record_after_checkpoint(site.cluster.store_of(peer)) for peer in self._followers):
                return

    def _end_disturbances(self, cluster: ClusterUnderTest) -> None:
        _end_slow_disks(cluster, self._followers)
        for peer in self._minority:
            cluster.reconnect(peer)

    def heal(self, cluster: ClusterUnderTest) -> None:
        self._end_disturbances(cluster)
        cluster.restart(*self._followers, self._leader)


class _OfOneZone(Fault):
    """The base class of situations in which a zone queues writes during a partition, and must drain them afterwards."""

    _zone = ""
    _gateway = ""

    def _choose_zone(self, cluster: ClusterUnderTest, chance: random.Random) -> None:
        self._gateway = chance.choice(cluster.gateways)
        self._zone = cluster.zone_of(self._gateway)

    def _is_for_zone(self, request: Operation) -> bool:
        """Return whether a request is one that the zone must serve during its partition."""
        return bool(request.asked.get("zone") == self._zone)

    async def _wait_for_queue(self, site: RunContext) -> None:
        def find_problem() -> str | None:
            status = site.cluster.gateway_status(self._gateway)
            return None if status and status["queue_depth"] >= _QUEUED_MIN else self._describe(status)

        await wait_for_state(site, Goal("the zone has pending writes"), find_problem)

    def heal(self, cluster: ClusterUnderTest) -> None:
        cluster.reconnect(self._zone)

    async def observe_healed(self, site: RunContext) -> None:
        healed = time.monotonic()

        def find_problem() -> str | None:
            healed_s = time.monotonic() - healed
            status = site.cluster.gateway_status(self._gateway)
            has_drained = status and status["state"] == "online" and (status["queue_oldest_s"] or 0) <= healed_s
            return None if has_drained else self._describe(status)

        await wait_for_state(site, Goal("a reconnected zone has drained its queue", "P13"), find_problem)

    def _describe(self, status: Values | None) -> str:
        if status is None:
            return f"{self._gateway} does not respond"
        return (
            f"{self._gateway} is {status['state']}, with {status['queue_depth']} pending writes, "
            f"at changefeed position {status['feed_position']}; its errors: {status['errors'] or 'none'}"
        )


class PartitionedZone(_OfOneZone):
    """A zone is partitioned until it has noticed that, and has then served each kind of request."""

    name = "partitioned-zone"
    _mode: Mode = "blackhole"

    def aim(self, cluster: ClusterUnderTest, chance: random.Random) -> Aim:
        self._choose_zone(cluster, chance)
        self._mode = chance.choice(("blackhole", "reset"))
        return Aim(f"zone {self._zone} is partitioned ({self._mode})", cut=(self._zone,))

    def inject(self, cluster: ClusterUnderTest) -> None:
        cluster.isolate(self._zone, self._mode)

    async def observe(self, site: RunContext) -> None:
        def find_problem() -> str | None:
            status = site.cluster.gateway_status(self._gateway)
            return None if status and status["state"] == "degraded" else self._describe(status)

        await wait_for_state(site, Goal("a partitioned gateway reports that it is degraded", "P6"), find_problem)
        goal = Goal("a partitioned zone serves each kind of request", "P6")
        await wait_for_requests(site, goal, PROMISED, _FEW, self._is_for_zone)
        await self._wait_for_queue(site)


class KilledGateway(_OfOneZone):
    """A zone's gateways are killed with a queue, during a slow sync. They restart while the zone is still partitioned.

    The partition drops only the registry's responses. So the zone must resend a batch that the registry has applied.
    """

    name = "killed-gateway"
    crashes = True
    _processes: Sequence[str] = ()

    def aim(self, cluster: ClusterUnderTest, chance: random.Random) -> Aim:
        self._choose_zone(cluster, chance)
        self._processes = cluster.wiring.processes_of(self._gateway)
        down = tuple(dict.fromkeys((self._gateway, *self._processes)))
        return Aim(f"{self._gateway} gets no responses from the registry, and is then killed", down=down)

    def inject(self, cluster: ClusterUnderTest) -> None:
        links = [link for link in cluster.wiring.links_of_zone(self._zone) if link.startswith("registry-")]
        cluster.links.cut(links, "downstream", mode="blackhole")

    async def observe(self, site: RunContext) -> None:
        cluster = site.cluster
        record_step(site, f"began to drop the registry's responses to {self._gateway}")
        await self._wait_for_queue(site)
        _slow_down_disks(site, self._processes, sync_delay_ms=_SLOW_SYNC_MS)
        await wait_for_requests(site, Goal("the zone acknowledges writes"), ["create"], _MANY, self._is_for_zone)
        await asyncio.to_thread(cluster.kill, *self._processes)
        record_step(site, f"killed {', '.join(self._processes)} with SIGKILL", killed=self._processes)
        _end_slow_disks(cluster, self._processes)
        await asyncio.to_thread(cluster.restart, *self._processes)
        record_step(site, f"restarted {', '.join(self._processes)}, still without the registry")
        goal = Goal("a gateway that has restarted in a partition serves requests", "P6")
        await wait_for_requests(site, goal, ["create", "get", "upload", "download"], _FEW, self._is_for_zone)

    def heal(self, cluster: ClusterUnderTest) -> None:
        _end_slow_disks(cluster, self._processes)
        cluster.restart(*self._processes)
        super().heal(cluster)


class WithdrawnAccess(Fault):
    """A gateway is killed right after it has shown that another zone withdrew access. It restarts without the registry.

    The other clients pause, because each of their writes would clear the gateway's caches, and commit what it has only
    in memory. Access is withdrawn in each way in turn. The kill follows the first withdrawal that the gateway shows
    without having written to its database, or else the last one, which meets a slow disk.
    """

    name = "withdrawn-access"
    crashes = True
    _home = ""
    _gateway = ""
    _processes: Sequence[str] = ()

    def aim(self, cluster: ClusterUnderTest, chance: random.Random) -> Aim:
        self._gateway = chance.choice(cluster.single_gateways or cluster.gateways)
        self._home = cluster.gateways[cluster.gateways.index(self._gateway) - 1]
        self._processes = cluster.wiring.processes_of(self._gateway)
        down = tuple(dict.fromkeys((self._gateway, *self._processes)))
        return Aim(f"{self._gateway} shows withdrawals of {self._home}, and is then killed", down=down)

    def inject(self, cluster: ClusterUnderTest) -> None:
        """Do nothing. `observe` chooses the moment of the kill."""

    async def observe(self, site: RunContext) -> None:
        async with (
            site.paused(),
            AccessClient(site, self._home, self.name) as home,
            AccessClient(site, self._gateway, self.name) as remote,
        ):
            withdrawals = await withdrawals_at(home, site.chance(f"{self.name} images"))
            await wait_for_state(site, Goal("the zones have drained"), partial(_why_not_drained, site.cluster))
            await try_every_read(remote, withdrawals[0].target)
            await read_as_members(remote, withdrawals)
            await self._withdraw(site, remote, withdrawals)
            await self._restart_in_partition(site)
            goal = Goal("a gateway that has restarted in a partition serves requests", "P6")
            await wait_for(site, goal, partial(withdrawals[0].why_no_response, remote), config.POLL_S)
            await read_as_members(remote, withdrawals)

    async def _withdraw(self, site: RunContext, remote: AccessClient, withdrawals: Sequence[Withdrawal]) -> None:
        """Make the withdrawals, and return at the moment at which a kill would lose most."""
        goal = Goal("a withdrawal of access reaches another zone", "P8")
        for withdrawal in withdrawals:
            if withdrawal is withdrawals[-1]:
                _slow_down_disks(site, self._processes, sync_delay_ms=_SLOW_SYNC_MS)
            written = self._last_write(site.cluster)
            await withdrawal.write()
            if withdrawal.target.is_frozen:
                continue
            await wait_for(site, goal, partial(withdrawal.why_not_shown, remote))
            if written is not None and written == self._last_write(site.cluster):
                return
        if all(withdrawal.target.is_frozen for withdrawal in withdrawals):
            raise ClusterError(f"{self._home} has acknowledged no withdrawal of access; the history has its responses")

    def _last_write(self, cluster: ClusterUnderTest) -> int | None:
        """Return when the gateway last wrote to its database; None for a group, which commits every change."""
        is_single = self._gateway in cluster.single_gateways
        return (cluster.store_of(self._gateway) / DATA).stat().st_mtime_ns if is_single else None

    async def _restart_in_partition(self, site: RunContext) -> None:
        cluster = site.cluster
        await asyncio.to_thread(cluster.kill, *self._processes)
        record_step(site, f"killed {', '.join(self._processes)} with SIGKILL", killed=self._processes)
        _end_slow_disks(cluster, self._processes)
        await asyncio.to_thread(cluster.isolate, cluster.zone_of(self._gateway), "reset")
        await asyncio.to_thread(cluster.restart, *self._processes)
        record_step(site, f"restarted {', '.join(self._processes)} without the registry")

    def heal(self, cluster: ClusterUnderTest) -> None:
        _end_slow_disks(cluster, self._processes)
        cluster.restart(*self._processes)
        cluster.reconnect(cluster.zone_of(self._gateway))


# The checker excuses a gateway for some time after it was killed, so PartitionedZone comes before KilledGateway.
CORE_SITUATIONS: tuple[type[Fault], ...] = (Failover, LostQuorum, PartitionedZone, KilledGateway, WithdrawnAccess)


async def _request_without_quorum(site: RunContext, peer: str) -> None:
    """Send a write and a linearizable read to a peer without a quorum, since the workloads may be blocked."""

    async def list_images(client: Client) -> Values:
        await client.list_images(limit=1)
        return {}

    async with site.cluster.client(_WITHOUT_QUORUM_S, at=peer) as client:
        registry = RegistryClient(client, site.history, "without-quorum", peer)
        await asyncio.gather(
            registry.record_call("allocate", {}, allocate(client, None, 1)),
            registry.record_call("list", {}, list_images(client)),
        )


def _why_not_drained(cluster: ClusterUnderTest) -> str | None:
    lagging = cluster.lagging()
    return f"{', '.join(lagging)} still lagged" if lagging else None


def _has_record_after_checkpoint(store: Path) -> bool:
    return (store / WRITE_AHEAD).stat().st_mtime_ns > (store / DATA).stat().st_mtime_ns


def _slow_down_disks(
    site: RunContext, processes: Sequence[str], *, sync_delay_ms: int = 0, write_ahead_delay_ms: int = 0
) -> None:
    """Delay the commits of the processes, so that a kill loses one. Does nothing without the preloaded library.

    A kill during a sync loses a commit of LMDB. It loses no record of a write-ahead file, since the page cache has that
    already; there, the delay must precede the write.
    """
    if site.cluster.disturbances.missing:
        return
    for process in processes:
        site.cluster.disturbances.set(process, sync_delay_ms=sync_delay_ms, write_ahead_delay_ms=write_ahead_delay_ms)
    record_step(
        site, f"made each commit of {', '.join(processes)} take {sync_delay_ms + write_ahead_delay_ms} ms longer"
    )


def _end_slow_disks(cluster: ClusterUnderTest, processes: Sequence[str]) -> None:
    if not cluster.disturbances.missing:
        for process in processes:
            cluster.disturbances.set(process)
