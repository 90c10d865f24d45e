"""The compute hosts on which a backup would be in vain. Nova accepts one for any host."""

import threading
import time
from contextlib import suppress

from zonegw.servers.cloud import NOVA, Cloud, Document
from zonegw.servers.errors import Refused

HOST = "OS-EXT-SRV-ATTR:host"
# Nova's services report every 10 seconds by default.
_STATES_AGE_MAX_S = 10


class Hosts:
    """Methods take a server as Nova shows it, in any thread. If Nova refuses a list of hosts, backups are tried."""

    def __init__(self, cloud: Cloud) -> None:
        self._cloud, self._lock, self._read_s = cloud, threading.Lock(), float("-inf")
        self._down: set[str] = set()
        self._stuck: set[str | None] = set()
        self._succeeded_s: dict[str | None, float] = {}
        self._bare_metal: set[str] = set()
        with suppress(Refused):
            nodes = cloud.each(NOVA, "os-hypervisors/detail", "hypervisors")
            self._bare_metal = {node["service"]["host"] for node in nodes if node["hypervisor_type"] == "ironic"}

    def is_bare_metal(self, server: Document) -> bool:
        return server.get(HOST) in self._bare_metal

    def is_down(self, server: Document) -> bool:
        """`host_status` alone shows a disabled host as MAINTENANCE, whether it is up or down."""
        if (status := server.get("host_status")) in ("UP", "DOWN", "UNKNOWN"):
            return bool(status != "UP")
        with self._lock:
            if time.monotonic() - self._read_s > _STATES_AGE_MAX_S:
                with suppress(Refused):
                    services = self._cloud.ask(NOVA, "GET", "os-services", binary="nova-compute")["services"]
                    self._down = {service["host"] for service in services if service["state"] == "down"}
                self._read_s = time.monotonic()
        return server.get(HOST) in self._down

    def is_stuck(self, server: Document) -> bool:
        return server.get(HOST) in self._stuck

    def record_success(self, server: Document) -> None:
        self._succeeded_s[server.get(HOST)] = time.monotonic()

    def record_timeout(self, server: Document, waited_s: float) -> None:
        """If the host has finished another backup meanwhile, the cause is the server, such as its size."""
        if self._succeeded_s.get(server.get(HOST), float("-inf")) < time.monotonic() - waited_s:
            self._stuck.add(server.get(HOST))
