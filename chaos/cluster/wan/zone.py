"""Partitions a zone on a packet-level link, and watches it catch up."""

from __future__ import annotations

import time
from typing import Any

from chaos import config
from chaos.cluster.cluster import Cluster
from chaos.cluster.processes import wait_until
from chaos.cluster.state_file import ClusterError


class RemoteZone:
    """The controller of a zone behind a packet-level link: it partitions the zone and observes how it catches up.

    Call `Cluster.prepare` first. Methods block, and may raise ClusterError.
    """

    def __init__(self, cluster: Cluster, name: str) -> None:
        self.cluster = cluster
        self.name = name
        self.link = cluster.wan[name]
        (self.gateway,) = (gateway for gateway, zone in cluster.wiring.gateways.items() if zone == name)
        self._processes = cluster.wiring.processes_of(self.gateway)

    def status(self, process: str | None = None) -> dict[str, Any]:
        """Return the status of one gateway, by default the first. Repeats requests that time out on a busy machine."""
        process = process or self._processes[0]
        deadline = time.monotonic() + config.RECOVERY_MAX_S
        while (status := self.cluster.gateway_status(process)) is None:
            if time.monotonic() > deadline or not self.cluster.processes[process].running:
                raise ClusterError(f"{process} returns no status. {self.cluster.processes[process].ending()}")
            time.sleep(config.POLL_S)
        return status

    def summary(self) -> str:
        """Describe the zone's state, pending writes, lag and errors in one line, for messages."""
        status = self.status()
        return (
            f"{status['state']}, {status['queue_depth']} pending writes, "
            f"{self.revisions_behind()} revisions behind, errors: {status['errors'] or 'none'}"
        )

    def partition(self) -> None:
        """Cut the link, and wait until the zone has noticed that."""
        self.link.cut()
        if not wait_until(lambda: self.status()["state"] == "degraded", config.RECOVERY_MAX_S, config.POLL_S):
            raise ClusterError(f"{self.name} is not degraded {config.RECOVERY_MAX_S:.0f} s after its link was cut")

    def revisions_behind(self) -> int:
        """Return how many of the registry's revisions the slowest gateway lacks; all of them if it has another
        epoch.
        """
        epoch, revision = self.cluster.head()
        reached = []
        for process in self._processes:
            feed_epoch, _, feed_revision = self.status(process)["feed_position"].partition(".")
            reached.append(int(feed_revision) if feed_epoch == str(epoch) else 0)
        return max(0, revision - min(reached))

    def has_caught_up(self) -> bool:
        """Return whether every gateway is online, has no pending write, and has the registry's newest revision."""
        statuses = map(self.status, self._processes)
        is_drained = all(status["state"] == "online" and not status["queue_depth"] for status in statuses)
        return is_drained and not self.revisions_behind()

    def wait_caught_up(self, timeout_s: float) -> float | None:
        """Wait until the zone has caught up, and return the seconds that this took; None after the timeout."""
        began = time.monotonic()
        if not wait_until(self.has_caught_up, timeout_s, config.POLL_S):
            return None
        return time.monotonic() - began
