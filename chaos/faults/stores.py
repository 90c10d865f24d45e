"""Faults that delete, roll back or corrupt a voter's LMDB environment. Healing does what an operator would do."""

from __future__ import annotations

import random
import shutil

import lmdb

from chaos import config
from chaos.cluster.cluster import Cluster
from chaos.cluster.processes import ProcessError, wait_until
from chaos.cluster.under_test import ClusterUnderTest
from chaos.faults.fault import Aim, Fault
from raftreg.offline.copied_directory import ORIGIN_FILE
from raftreg.state.encoding.tables import CHANGES
from raftreg.storage.identity import store_path

_STATE = b"state@"


class StoreFault(Fault):
    """The base class of faults in the LMDB environment of one voter: the leader, or in half of the cases a random
    voter.

    They are injected alone, because at most one voter may lose its data.
    """

    alone = True
    _victim = ""

    def aim(self, cluster: ClusterUnderTest, chance: random.Random) -> Aim:
        other = chance.choice(cluster.peers)
        self._victim = cluster.wait_leader() if chance.random() < 0.5 else other
        return Aim(self._victim, down=(self._victim,))


class WipedDisk(StoreFault):
    """A fault that kills a voter and deletes its LMDB environment. Healing runs `raftreg rejoin` and restarts it."""

    name = "wiped-disk"

    def inject(self, cluster: ClusterUnderTest) -> None:
        cluster.kill(self._victim)
        cluster.wipe(self._victim)

    def heal(self, cluster: ClusterUnderTest) -> None:
        cluster.rejoin(self._victim)
        cluster.restart(self._victim)


class RolledBackDisk(StoreFault):
    """A fault that rolls a voter's LMDB environment back to a copy from the beginning of the fault.

    The other voters must detect the rollback, because they remember that it had reached a later log position. As
    with a snapshot of its disk, the voter itself finds no sign of a copy.
    """

    name = "rolled-back-disk"

    def inject(self, cluster: ClusterUnderTest) -> None:
        store = cluster.store_of(self._victim)
        cluster.kill(self._victim)
        shutil.copytree(store, store.with_name("store of before"), ignore=shutil.ignore_patterns(ORIGIN_FILE))
        cluster.restart(self._victim)

    def heal(self, cluster: ClusterUnderTest) -> None:
        store = cluster.store_of(self._victim)
        cluster.kill(self._victim)
        cluster.wipe(self._victim)
        store.with_name("store of before").rename(store)
        cluster.restart(self._victim)


class CorruptedFile(StoreFault):
    """A fault that flips a bit in a row that the voter does not read in normal operation.

    Healing runs a scrub, which must find the corruption and stop the voter. The voter then rejoins.
    """

    name = "corrupted-file"

    def inject(self, cluster: ClusterUnderTest) -> None:
        cluster.kill(self._victim)
        corrupt_row(cluster, self._victim)
        cluster.restart(self._victim)

    def heal(self, cluster: ClusterUnderTest) -> None:
        process = cluster.processes[self._victim]
        cluster.wait_ready([self._victim])
        cluster.scrub()
        if not wait_until(lambda: not process.running, config.RECOVERY_MAX_S):
            raise ProcessError(f"{self._victim} still runs with a corrupt row that a scrub should have found")
        cluster.rejoin(self._victim, "--replace")
        cluster.restart(self._victim)


def corrupt_row(cluster: Cluster, peer: str) -> None:
    """Flip a bit in a stopped peer's LMDB environment: in the oldest change record, which is normally not read."""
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
