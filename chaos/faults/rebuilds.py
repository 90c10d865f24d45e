"""Faults that restore the registry from a backup, or change its voters. The zones keep running meanwhile."""

from __future__ import annotations

import contextlib
import random

from chaos.cluster.processes import ProcessError
from chaos.cluster.under_test import ClusterUnderTest
from chaos.faults.fault import Aim, Fault

MORE = "xy"


class Restore(Fault):
    """A fault that backs up the registry when it begins. Its healing wipes all voters and restores that backup.

    A new epoch begins, and the zones send again what the backup lacks. Writes of the registry's own clients since the
    backup are lost, as documented.
    """

    name = "restore"
    alone = True
    spoils = ("register", "images", "ids", "feed", "conflict", "servers")
    _peer = ""

    def aim(self, cluster: ClusterUnderTest, chance: random.Random) -> Aim:
        self._peer = chance.choice(cluster.peers)
        return Aim(f"backup of {self._peer}, then the loss of all peers")

    def inject(self, cluster: ClusterUnderTest) -> None:
        cluster.back_up(self._peer)

    def heal(self, cluster: ClusterUnderTest) -> None:
        file = cluster.backup_file(self._peer)
        cluster.kill(*cluster.voters_and_observers)
        if not file.exists():
            cluster.restart(*cluster.voters_and_observers)
            return
        for peer in cluster.peers:
            cluster.wipe(peer)
        directories = [str(cluster.wiring.peer_dir(peer)) for peer in cluster.peers]
        # The proxy accepts connections for stopped peers, hence --offline.
        cluster.raftreg("restore", str(file), *directories, "--yes", "--offline")
        file.unlink()
        cluster.restart_registry()


class VoterChange(Fault):
    """A fault that adds two voters to the running registry and removes them again, one of them while it is the leader.

    The original voters keep running, so clients must notice nothing. The new voters aren't behind proxies.
    """

    name = "voter-change"
    alone = True

    def aim(self, cluster: ClusterUnderTest, chance: random.Random) -> Aim:
        return Aim(f"{' and '.join(MORE)} are added and removed")

    def inject(self, cluster: ClusterUnderTest) -> None:
        for name in MORE:
            cluster.add_voter(name)

    def heal(self, cluster: ClusterUnderTest) -> None:
        with contextlib.suppress(ProcessError):  # it may not be a voter yet
            cluster.raftreg("leader", "transfer", "--to", MORE[0], "--config", str(cluster.wiring.registry))
        for name in MORE:
            if name in cluster.voters():
                cluster.remove_voter(name)
