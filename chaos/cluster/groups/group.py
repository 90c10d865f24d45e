"""The gateways of one zone as a group, set up and repaired with the commands that an operator uses."""

from __future__ import annotations

import json
import shutil
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from chaos import config
from chaos.cluster.groups import disks
from chaos.cluster.groups.balancer import Balancer
from chaos.cluster.processes import Process, run_module, wait_until
from chaos.cluster.readout import gateway_status
from chaos.cluster.state_file import ClusterError
from chaos.cluster.wiring import Wiring

# Python starts, a leader is elected, a new peer gets a snapshot; on two busy cores it takes seconds.
WAIT_MAX_S = 90.0


class Group:
    """The controller of one zone's group of gateway processes, whose name in the registry is `gateway`.

    `peers` are the names of its gateways, which are also their process names for methods such as `Cluster.kill`.
    `start` is a callback that starts a process by name. Methods block, and may raise ClusterError or ProcessError.
    """

    def __init__(
        self, wiring: Wiring, gateway: str, processes: Mapping[str, Process], start: Callable[[str], None]
    ) -> None:
        self.gateway = gateway
        self.peers = wiring.processes_of(gateway)
        self.balancer = Balancer(wiring, gateway)
        self._wiring = wiring
        self._processes = processes
        self._start = start

    def url(self, peer: str) -> str:
        """Return the URL of one gateway's Images API, which bypasses the balancer."""
        return f"http://{self._wiring.listen(f'images-{peer}')}"

    def data_dir(self, peer: str) -> Path:
        return self._wiring.gateway_dir(peer) / "data"

    def zonegw(self, peer: str, *arguments: object) -> Any:
        """Run a `zonegw` command on the machine of one gateway, and return its JSON document."""
        options = ("--json", "--config", self._wiring.gateway_dir(peer) / "zonegw.toml")
        return json.loads(run_module("zonegw.cli.main", *arguments, *options, timeout_s=config.COMMAND_TIMEOUT_S))

    def bootstrap(self, dialled: Mapping[str, str]) -> None:
        """Bootstrap the group, start its gateways and its balancer, and wait until it is healthy.

        `dialled` maps the name of each link to the address to connect to.
        """

        def addresses(peer: str) -> tuple[str, ...]:
            return peer, "--raft", dialled[f"group-raft-{peer}"], "--api", dialled[f"group-api-{peer}"]

        def join(peer: str, token: str) -> None:
            self.zonegw(peer, "join", token)

        first, *others = self.peers
        self.zonegw(first, "group", "init", *addresses(first))
        self._start(first)
        self.wait_leader()
        with ThreadPoolExecutor() as machines:
            tokens = (self.zonegw(first, "peer", "add", *addresses(peer))["token"] for peer in others)
            list(machines.map(join, others, tokens))
        for name in (*others, self.balancer.process.name):
            self._start(name)
        self.wait_healthy()

    def wipe(self, peer: str) -> None:
        """Give a stopped gateway an empty disk, and run `zonegw rejoin`. Once started, it recovers from the others."""
        shutil.rmtree(self.data_dir(peer))
        self.zonegw(peer, "rejoin")

    def view(self, peer: str) -> dict[str, Any] | None:
        """Return the section `group` of one gateway's status; None if the gateway is down or does not respond."""
        status = gateway_status(self._wiring, peer) if self._processes[peer].running else None
        return status["group"] if status else None

    def leader(self) -> str | None:
        """Return the gateway that reports leadership in the highest term; None if none does."""
        leading = {view["term"]: peer for peer in self.peers if (view := self.view(peer)) and view["leads"]}
        return leading[max(leading)] if leading else None

    def wait_leader(self, timeout_s: float = WAIT_MAX_S) -> str:
        """Wait for a leader and return its name."""
        found: list[str] = []

        def leads() -> bool:
            found.extend(filter(None, [self.leader()]))
            return bool(found)

        if not wait_until(leads, timeout_s, config.POLL_S):
            raise ClusterError(
                f"no gateway of {self.gateway} is the leader after {timeout_s:.0f} s. {self._describe_exits()}"
            )
        return found[0]

    def is_healthy(self) -> bool:
        """Return whether the group is healthy: all gateways vote, are connected, follow one leader, and get requests.

        The registry may be unreachable, and a wiped gateway may still lack image data.
        """
        views = [view for peer in self.peers if (view := self.view(peer))]
        return (
            len(views) == len(self.peers)
            and sum(view["leads"] for view in views) == len({view["leader"] for view in views}) == 1
            and all(view["voters"] == view["voters_connected"] == len(self.peers) for view in views)
            and not any(peer["recovering"] for view in views for peer in view["peers"].values())
            and self.balancer.serving() == self.peers
        )

    def wait_healthy(self, timeout_s: float = WAIT_MAX_S) -> None:
        """Wait until the group is healthy (`is_healthy`). Raises ClusterError on timeout, or at once if a process
        ends.
        """
        if not wait_until(lambda: bool(self._describe_exits()) or self.is_healthy(), timeout_s, config.POLL_S):
            views = {peer: self.view(peer) for peer in self.peers}
            raise ClusterError(
                f"group {self.gateway} is not healthy after {timeout_s:.0f} s: {views}; "
                f"the balancer uses {self.balancer.serving()}"
            )
        if endings := self._describe_exits():
            raise ClusterError(endings)

    def wait_refilled(self, timeout_s: float = WAIT_MAX_S) -> None:
        """Wait until the zone's image data are on at least two gateways again, so that another disk may be lost."""

        def lacking() -> list[str]:
            leader = self.data_dir(self.wait_leader())
            return disks.with_too_few_copies(leader, map(self.data_dir, self.peers), config.GROUP_COPIES)

        if not wait_until(lambda: not lacking(), timeout_s, config.POLL_S):
            raise ClusterError(f"data of {self.gateway} have too few copies after {timeout_s:.0f} s: {lacking()[:5]}")

    def _describe_exits(self) -> str:
        processes = [*(self._processes[peer] for peer in self.peers), self.balancer.process]
        return "\n".join(process.ending() for process in processes if process.exit_status is not None)
