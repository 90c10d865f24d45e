"""Tracks the compute hosts on which a backup can't succeed. Nova itself accepts a backup for any host."""

import threading
import time
from contextlib import suppress

from zonegw.servers.adapters.nova import Nova
from zonegw.servers.adapters.nova_records import Server
from zonegw.servers.backup.next_step import HostState
from zonegw.servers.errors import Refused

# Nova's services report every 10 seconds by default.
_STATES_AGE_MAX_S = 10


class Hosts:
    """The states of the compute hosts, for all threads of a run. If Nova refuses to list them, backups are tried."""

    def __init__(self, nova: Nova) -> None:
        self._nova = nova
        self._lock = threading.Lock()
        self._read_s = float("-inf")
        self._down: set[str] = set()
        self._stuck: set[str | None] = set()
        self._succeeded_s: dict[str | None, float] = {}
        self._bare_metal: set[str] = set()
        with suppress(Refused):
            self._bare_metal = {
                node.service.host for node in nova.list_hypervisors() if node.hypervisor_type == "ironic"
            }

    def is_bare_metal(self, server: Server) -> bool:
        return server.host in self._bare_metal

    def state_of(self, server: Server) -> HostState:
        if self.is_down(server):
            return HostState.DOWN
        return HostState.STUCK if server.host in self._stuck else HostState.UP

    def is_down(self, server: Server) -> bool:
        if server.host_status in ("UP", "DOWN", "UNKNOWN"):
            return server.host_status != "UP"
        # A disabled host has the status MAINTENANCE, whether it is up or down.
        with self._lock:
            if time.monotonic() - self._read_s > _STATES_AGE_MAX_S:
                with suppress(Refused):
                    services = self._nova.list_compute_services()
                    self._down = {service.host for service in services if service.state == "down"}
                self._read_s = time.monotonic()
        return server.host in self._down

    def record_success(self, server: Server) -> None:
        self._succeeded_s[server.host] = time.monotonic()

    def record_timeout(self, server: Server, waited_s: float) -> None:
        """Mark the server's host as stuck, unless it has finished another backup during the wait."""
        if self._succeeded_s.get(server.host, float("-inf")) < time.monotonic() - waited_s:
            self._stuck.add(server.host)
