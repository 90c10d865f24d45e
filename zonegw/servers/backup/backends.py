"""Tracks Cinder's backends, to know before a backup which volumes can't get a snapshot."""

import threading
import time
from contextlib import suppress
from functools import cached_property

from zonegw.servers.adapters.cinder import Cinder
from zonegw.servers.adapters.cinder_records import CinderVolume, VolumeService
from zonegw.servers.errors import Refused

BUSY = ("backing-up", "uploading", "retyping", "maintenance")
"""The statuses of long operations during which Cinder refuses a snapshot of the volume."""
# Cinder's services report every 10 seconds by default.
_STATES_AGE_MAX_S = 10


class Backends:
    """The states of Cinder's backends, for all threads of a run. If Cinder refuses to list them, backups are tried."""

    def __init__(self, cinder: Cinder) -> None:
        self._cinder = cinder
        self._lock = threading.Lock()
        self._read_s = float("-inf")
        self._services: list[VolumeService] = []

    def why_unavailable(self, volume: CinderVolume) -> str | None:
        """Return why the volume can't get a snapshot now, with the remedy, or None if it probably can."""
        if volume.status in BUSY:
            return f"it has the status {volume.status}: repeat the command when that operation has ended"
        if volume.status.startswith("error"):
            return f"it has the status {volume.status}: repair it, and reset that with `openstack volume set --state`"
        backend = volume.host.partition("#")[0]
        services = self._services_of(backend)
        if not services or any((service.state, service.status) == ("up", "enabled") for service in services):
            return None
        if any(service.state == "up" for service in services):
            return f"the backend {backend} is disabled: enable it with `openstack volume service set --enable`"
        return f"the backend {backend} is down: start its cinder-volume, and repeat the command"

    def is_on_nfs(self, volume: CinderVolume) -> bool:
        """Return whether the volume is on NFS, with a driver whose snapshots are qcow2 files."""
        return volume.host in self._nfs_pools

    @cached_property
    def _nfs_pools(self) -> set[str]:
        with suppress(Refused):
            return {pool.name for pool in self._cinder.list_pools() if pool.has_nfs_snapshots}
        return set()

    def _services_of(self, backend: str) -> list[VolumeService]:
        """Return the backend's service, and the other services of its active-active cluster."""
        with self._lock:
            if time.monotonic() - self._read_s > _STATES_AGE_MAX_S:
                try:
                    self._services = self._cinder.list_volume_services()
                except Refused:
                    self._services = []
                self._read_s = time.monotonic()
            services = self._services
        clusters = {service.cluster for service in services if service.host == backend and service.cluster}
        return [service for service in services if service.host == backend or service.cluster in clusters]
