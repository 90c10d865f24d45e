"""Missing, old and damaged stores of peers. Healing does what an operator would do."""

from __future__ import annotations

import random
import shutil

import lmdb

from chaos import config
from chaos.cluster.cluster import Cluster
from chaos.cluster.processes import ProcessError, wait_until
from chaos.cluster.under_test import ClusterUnderTest
from chaos.faults.fault import Aim, Fault
from raftreg.state.tables import CHANGES
from raftreg.storage.identity import store_path

_STATE = b"state@"


class StoreFault(Fault):
    """A fault in the store of one voter, in half of the cases the leader's. At most one voter may lose its data."""

    alone = True
    _victim = ""

    def aim(self, cluster: ClusterUnderTest, chance: random.Random) -> Aim:
        other = chance.choice(cluster.peers)
        self._victim = cluster.wait_leader() if chance.random() < 0.5 else other
        return Aim(self._victim, down=(self._victim,))


class WipedDisk(StoreFault):
    """The store is removed while the peer is down; after `raftreg rejoin` the peer catches up."""

    name = "wiped-disk"

    def inject(self, cluster: ClusterUnderTest) -> None:
        cluster.kill(self._victim)
        cluster.wipe(self._victim)

    def heal(self, cluster: ClusterUnderTest) -> None:
        cluster.rejoin(self._victim)
        cluster.restart(self._victim)


class RolledBackDisk(StoreFault):
    """The store returns to its state at the beginning of the fault. The other voters remember newer positions."""

    name = "rolled-back-disk"

    def inject(self, cluster: ClusterUnderTest) -> None:
        store = cluster.store_of(self._victim)
        cluster.kill(self._victim)
        shutil.copytree(store, store.with_name("store of before"))
        cluster.restart(self._victim)

    def heal(self, cluster: ClusterUnderTest) -> None:
        store = cluster.store_of(self._victim)
        cluster.kill(self._victim)
        cluster.wipe(self._victim)
        store.with_name("store of before").rename(store)
        cluster.restart(self._victim)


class CorruptedFile(StoreFault):
    """A bit changes in a row that is never read. A scrub finds it, the peer stops for good and rejoins."""

    name = "corrupted-file"

    def inject(self, cluster: ClusterUnderTest) -> None:
        cluster.kill(self._victim)
        rot(cluster, self._victim)
        cluster.restart(self._victim)

    def heal(self, cluster: ClusterUnderTest) -> None:
        process = cluster.processes[self._victim]
        cluster.wait_ready([self._victim])
        cluster.scrub()
        if not wait_until(lambda: not process.running, config.RECOVERY_MAX_S):
            raise ProcessError(f"{self._victim} still runs with a damaged row that a scrub should have found")
        cluster.rejoin(self._victim, "--replace")
        cluster.restart(self._victim)


def rot(cluster: Cluster, peer: str) -> None:
    """Change a bit in the store of a stopped peer, in the middle of the oldest change, which is never read."""
    store = store_path(cluster.wiring.peer_dir(peer))
    with lmdb.open(str(store), max_dbs=32, map_size=1 << 36) as environment:
        with environment.begin() as txn:
            newest = max(bytes(name) for name, _ in txn.cursor() if bytes(name).startswith(_STATE))
        state = environment.open_db(newest, create=False)
        with environment.begin(write=True, db=state) as txn, txn.cursor() as cursor:
            cursor.set_range(CHANGES)
            key = bytes(cursor.key())
            value = bytearray(cursor.value())
            value[len(value) // 2] ^= 1
            txn.put(key, bytes(value))
