"""A fault that pauses a process with SIGSTOP, while its connections stay open."""

from __future__ import annotations

from chaos.cluster.under_test import ClusterUnderTest
from chaos.faults.fault import OfOneProcess


class Pause(OfOneProcess):
    name = "pause"

    def inject(self, cluster: ClusterUnderTest) -> None:
        cluster.pause(self._victim)

    def heal(self, cluster: ClusterUnderTest) -> None:
        cluster.resume(self._victim)
