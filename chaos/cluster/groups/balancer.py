"""Runs a group's load balancer: HAProxy with the shipped configuration, or `tcp_balancer` if HAProxy is missing."""

from __future__ import annotations

import csv
import os
from pathlib import Path

from chaos.checkout import ROOT
from chaos.cluster import environment
from chaos.cluster.processes import Process, python_command
from chaos.cluster.programs import program
from chaos.cluster.readout import get
from chaos.cluster.wiring import Wiring

CONFIGURATION = ROOT / "ops" / "deploy" / "haproxy.cfg"
NO_HAPROXY = "there is no haproxy in PATH or /usr/sbin (make deps installs it)"


def haproxy() -> str | None:
    """Return the path of HAProxy; None if it is not installed."""
    return program("haproxy")


def can_drop_rights() -> bool:
    """Return whether HAProxy can drop privileges as it does in production: that needs root and /var/lib/haproxy."""
    return os.geteuid() == 0 and Path("/var/lib/haproxy").is_dir()


class Balancer:
    """The balancer in front of the group that the registry knows as `gateway`."""

    def __init__(self, wiring: Wiring, gateway: str, **variables: str) -> None:
        self._peers = wiring.processes_of(gateway)
        self._stats = wiring.listen(f"stats-{gateway}")
        addresses = {"STATS_BIND": self._stats, **variables}
        for suffix, name in [("BIND", gateway), *enumerate(self._peers, 1)]:
            addresses |= {
                f"{kind.upper()}_{suffix}": wiring.listen(f"{kind}-{name}") for kind in ("images", "interzone")
            }
        program = haproxy()
        self.kind = "HAProxy" if program else "our own TCP balancer"
        self.process = Process(
            f"{gateway}-balancer",
            [program, "-db", "-f", str(CONFIGURATION)] if program else python_command(f"{__package__}.tcp_balancer"),
            log=wiring.base / "logs" / f"{gateway}-balancer.log",
            env=environment.clean(os.environ) | addresses | ({} if can_drop_rights() else {"KEEP_USER": "1"}),
            launcher=wiring.launcher(gateway),
        )

    def serving(self) -> list[str]:
        """Return the gateways that the balancer sends requests to and that passed their last health check."""
        rows = csv.DictReader((get(self._stats, "/;csv", None) or b"").decode().splitlines())
        up = {row["svname"] for row in rows if row["# pxname"] == "gateways" and row["status"] == "UP"}
        return [peer for number, peer in enumerate(self._peers, 1) if f"gateway{number}" in up]
