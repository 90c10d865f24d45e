"""CPU time of a cluster's processes. Unlike elapsed time, it says little about other work on the machine."""

from __future__ import annotations

import time

from chaos.cluster.cluster import Cluster
from chaos.cluster.processes import Process, ProcessError

_PROCESS_CLOCK = 2


def cpu_s(process: Process) -> float:
    """Return the CPU seconds that a running process has used. `Process.cpu_s` has steps of 10 ms, too coarse here."""
    if process.identity is None or not process.running:
        raise ProcessError(process.ending())
    # The clock that clock_getcpuclockid(3) names on Linux; Python has no such function.
    return time.clock_gettime(~process.identity.pid << 3 | _PROCESS_CLOCK)


class Meter:
    """Measures the CPU time of a cluster's peers, from its construction on."""

    def __init__(self, cluster: Cluster) -> None:
        self._processes = {peer: cluster.processes[peer] for peer in cluster.peers}
        self._before = {peer: cpu_s(process) for peer, process in self._processes.items()}
        self._began = time.monotonic()

    def seconds(self) -> dict[str, float]:
        """Return the CPU seconds of each peer."""
        return {peer: cpu_s(process) - self._before[peer] for peer, process in self._processes.items()}

    def cores(self) -> dict[str, float]:
        """Return the share of a core that each peer has used."""
        elapsed_s = time.monotonic() - self._began
        return {peer: seconds / elapsed_s for peer, seconds in self.seconds().items()}
