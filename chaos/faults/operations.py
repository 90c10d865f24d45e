"""Routine operations that are injected like faults and must break nothing: leadership transfers, restarts, backups."""

from __future__ import annotations

import contextlib
import random

from chaos.cluster.processes import ProcessError
from chaos.cluster.under_test import ClusterUnderTest
from chaos.faults.fault import Aim, Fault


class Transfer(Fault):
    """A fault that runs `raftreg leader transfer`. The leader chooses its successor."""

    name = "transfer"

    def aim(self, cluster: ClusterUnderTest, chance: random.Random) -> Aim:
        return Aim(f"leadership of {cluster.wait_leader()}")

    def inject(self, cluster: ClusterUnderTest) -> None:
        # During another fault there may be no successor; then the transfer is refused.
        with contextlib.suppress(ProcessError):
            cluster.raftreg("leader", "transfer", "--config", str(cluster.wiring.registry))

    def heal(self, cluster: ClusterUnderTest) -> None:
        return


class Stop(Fault):
    """A fault that stops a random peer or gateway gracefully with SIGTERM. Healing starts it again."""

    name = "stop"
    _victim = ""

    def aim(self, cluster: ClusterUnderTest, chance: random.Random) -> Aim:
        self._victim = chance.choice(cluster.servers)
        return Aim(self._victim, down=cluster.affected_by(self._victim))

    def inject(self, cluster: ClusterUnderTest) -> None:
        cluster.stop_process(self._victim)

    def heal(self, cluster: ClusterUnderTest) -> None:
        cluster.restart(self._victim)


class BackupUnderLoad(Fault):
    """A fault that runs `raftreg backup create` at a running peer. Healing verifies and deletes the backup."""

    name = "backup"
    _peer = ""

    def aim(self, cluster: ClusterUnderTest, chance: random.Random) -> Aim:
        self._peer = chance.choice(cluster.peers)
        return Aim(f"of {self._peer}")

    def inject(self, cluster: ClusterUnderTest) -> None:
        cluster.back_up(self._peer)

    def heal(self, cluster: ClusterUnderTest) -> None:
        file = cluster.backup_file(self._peer)
        if file.exists():
            cluster.raftreg("backup", "verify", str(file))
            file.unlink()
