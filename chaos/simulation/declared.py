"""Simulates voters with static membership, which bootstrap a cluster and refill lost disks (`raftreg.raft.founding`).

In the first phase, any disk may be lost at any time. All LMDB environments must still belong to one cluster, and a
voter that has run in it must recover before it votes with a new disk. Then all disks are emptied, and an ordinary
schedule follows.
"""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Sequence
from pathlib import Path

from chaos.simulation import faults
from chaos.simulation.checker import Violation
from chaos.simulation.network import Connections
from chaos.simulation.processes import RegistryProcess, Templates
from chaos.simulation.schedule import Schedule
from raftreg.config import TlsFiles, split_address
from raftreg.credentials.holder import CertificateHolder
from raftreg.links.founding import Founding
from raftreg.offline import declared
from raftreg.raft.founding import Empty
from raftreg.storage.empty_disk import permit_file
from raftreg.storage.identity import has_store, read_identity
from raftreg.storage.program import REGISTRY

# The excluded faults need an operator, or the identity that `raftreg init` writes.
FAULTS = tuple(
    kind
    for kind in faults.FAULTS
    if kind not in ("passed-off-disk", "rolled-back-disk", "recovered", "restored", "voter-change")
)
FOUNDINGS = 12
FOUNDING_EVENTS = 250
_LINK_FAULTS = (faults.flap, faults.half_open, faults.delay, faults.delay)
# The probabilities of each kind of event during a bootstrap.
_WIPE_RATE = 0.005
_KILL_RATE = 0.01
_LINK_RATE = 0.02
_REPAIR_RATE = 0.1


class DeclaredProcess(RegistryProcess):
    """A simulated voter with static membership, which bootstraps or joins the cluster when its disk is empty.

    Until it has an LMDB environment, it is alive but its `peer` is None.
    """

    @property
    def serves(self) -> bool:
        return self.peer is not None

    def make_disk(self) -> None:
        self.directory.mkdir(parents=True)

    def wipe(self, *, recovering: bool) -> None:
        shutil.rmtree(self.directory)
        self.make_disk()

    def start(self) -> None:
        own = declared.prepare_start(self.config)
        if own is None:
            super().start()
        else:
            self.begin()
            self.fatal_reason = None
            self.spawn(self._bootstrap(own))

    async def _bootstrap(self, own: Empty) -> None:
        config = self.config
        connections = Connections(config.limits)
        holder = CertificateHolder(config.tls)
        permit_file(config.data_dir).touch()  # the rules must hold even if an operator permits every bootstrap
        founding = Founding(self.name, own, config.raft_peers, holder, connections, REGISTRY, config.data_dir)  # type: ignore[arg-type]
        declared.make_store(config, await founding.run(split_address(config.raft_listen)))
        await asyncio.sleep(config.timing.tick_s)  # it may be killed before its next run starts the peer

    def run(self) -> None:
        if self.alive and self.peer is None and self.paused_until <= self.world.now and has_store(self.directory):
            self._build()
        super().run()

    def crash(self) -> None:
        if self.peer is None:
            self.end()
        else:
            super().crash()


class DeclaredSchedule(Schedule):
    machine = DeclaredProcess
    possible_faults = FAULTS

    def __init__(
        self, directory: Path, seed: int, voters: int, templates: Templates, tls: TlsFiles, *, kinds: Sequence[str]
    ) -> None:
        super().__init__(directory, seed, voters, templates, tls, observers=0, kinds=kinds or FAULTS)
        self._stores: dict[str, str] = {}  # the cluster of each voter that has a store
        self._first_stores: dict[tuple[str, str], str] = {}  # by cluster and name

    def _begin(self) -> None:
        for _ in range(FOUNDINGS):
            for peer in self.world.peers:
                peer.start()
            for _ in range(FOUNDING_EVENTS):
                self._bootstrap_step()
            self._heal()
            for peer in self.world.peers:
                self._empty(peer)
        self.world.steps = 0
        self.world.forget_cluster()
        super()._begin()

    def _empty(self, peer: RegistryProcess) -> None:
        if peer.alive:
            peer.crash()
        peer.wipe(recovering=True)
        self._stores.pop(peer.name, None)
        self.world.note(f"{peer.name} gets an empty disk")

    def _bootstrap_step(self) -> None:
        world = self.world
        draw = self.random.random()
        world.steps += 1
        victim = self.random.choice(world.peers)
        # Wipe the first voter more often while only one has data: its responses may still be in transit.
        if len(self._stores) == 1 and self.random.random() < 4 * _WIPE_RATE:
            self._empty(world.peers[0])
            world.peers[0].start()
        elif draw < _WIPE_RATE:
            self._empty(victim)
        elif draw < _WIPE_RATE + _KILL_RATE and victim.alive:
            victim.crash()
            world.note(f"{victim.name} is killed")
        elif draw < _WIPE_RATE + _KILL_RATE + _LINK_RATE:
            self.random.choice(_LINK_FAULTS)(self)
        elif draw > 1 - _REPAIR_RATE:
            self._repair_one()
        elif streams := world.network.deliverable():
            world.deliver(self.random.choice(streams), 1)
        elif due := world.due():
            world.run(self.random.choice(due))
        else:
            world.pass_time(world.until_next_timer())
        self._check_bootstrap()

    def _check_bootstrap(self) -> None:
        for failure in self.world.failures:
            raise Violation(f"unhandled exception {failure!r}") from failure
        for peer in self.world.peers:
            if peer.name not in self._stores and has_store(peer.directory):
                identity = peer.running.store.identity if peer.peer else read_identity(peer.directory)
                if not self._stores:
                    self.world.forget_cluster()
                    self.outcome.counts["clusters bootstrapped"] += 1
                self._stores[peer.name] = identity.cluster_id
                if len(set(self._stores.values())) > 1:
                    raise Violation(f"the voters have bootstrapped two clusters: {self._stores}")
            if (raft := peer.raft) is not None:
                identity = raft.store.identity
                first = self._first_stores.setdefault((identity.cluster_id, peer.name), identity.store_id)
                if first != identity.store_id and not raft.recovering and raft.store.recovered() is None:
                    raise Violation(f"{peer.name} has lost its disk, and may vote without a recovery")
