"""Bounds the backups that Cinder downloads at once.

Unless Cinder can clone a backup, it downloads all of it, zeros included, into its `image_conversion_dir`. It checks the
free space first, but reserves none, so concurrent downloads can fill that disk.
"""

import math
import threading
from collections.abc import Collection, Iterator
from contextlib import contextmanager

from raftreg.service.human_values import listed
from zonegw.servers.adapters.client import seconds_of
from zonegw.servers.adapters.cloud import Cloud
from zonegw.servers.jobs import poll
from zonegw.servers.log import log
from zonegw.servers.model.volumes import UNFINISHED


def may_start(size_gib: int, in_flight_gib: int, limit_gib: int) -> bool:
    """Return whether another download fits the limit. A volume above the limit is downloaded alone."""
    return in_flight_gib == 0 or in_flight_gib + size_gib <= limit_gib


def peak_gib(sizes_gib: Collection[int], limit_gib: int) -> int:
    """Return an upper bound on the GiB in flight while volumes of these sizes are restored."""
    return min(sum(sizes_gib), max(limit_gib, *sizes_gib))


def describe_space(size_gib: int) -> str:
    """Return a phrase for the free space that Cinder needs to download `size_gib` at once."""
    return f"more than {size_gib} GiB free in Cinder's image_conversion_dir (up to twice that with the Ceph driver)"


class DownloadLimit:
    """Delays new volumes while this user's restores and drills have too many GiB in flight.

    The count comes from Cinder, so it includes the volumes of other runs, and no job has to release anything. A
    download stops counting `timeout_s` after its volume was created, since it may be stuck for good.
    """

    def __init__(self, cloud: Cloud, limit_gib: int, timeout_s: int) -> None:
        self._cloud = cloud
        self._limit_gib = limit_gib
        self._timeout_s = timeout_s
        self._lock = threading.Lock()
        self._overdue: set[str] = set()

    @contextmanager
    def admitting(self, size_gib: int) -> Iterator[None]:
        """Wait until a volume of this size fits, and hold back other jobs while the block requests it.

        Smaller volumes that fit may overtake it, since it may wait for a stuck download. Raises ServerError.
        """
        for waited_s in poll(math.inf):
            with self._lock:
                in_flight = self._read_in_flight()
                if may_start(size_gib, sum(in_flight.values()), self._limit_gib):
                    yield
                    return
            if not waited_s:
                log.info(
                    "a volume of %d GiB waits for the download of %s, to stay within --parallel-gib %d",
                    size_gib,
                    listed(sorted(in_flight)),
                    self._limit_gib,
                )

    def _read_in_flight(self) -> dict[str, int]:
        """Return the sizes of the downloads that count, by volume ID."""
        sizes = {}
        for volume in self._cloud.cinder.list_incomplete_volumes():
            if volume.user_id != self._cloud.user or UNFINISHED not in volume.metadata:
                continue
            if self._cloud.cinder.now_s() - seconds_of(volume.created_at) < self._timeout_s:
                sizes[volume.id] = volume.size
            elif volume.id not in self._overdue:
                self._overdue.add(volume.id)
                log.warning(
                    "volume %s is still %s after --timeout, and no longer counts for --parallel-gib: if it is stuck, "
                    "remove it with `openstack volume delete --force`",
                    volume.id,
                    volume.status,
                )
        return sizes
