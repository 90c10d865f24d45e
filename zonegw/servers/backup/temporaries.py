"""Tracks and removes the snapshots, volumes and empty images that exist only during a backup.

They belong to the operator's project, so they use no tenant's quota, and no tenant can forge them. The objects of one
attempt share a name, which says which process uses them for which server. They are *abandoned* once the attempt or its
process has ended. Only its own machine can see that, so the process also renews a lease in a snapshot's metadata.
"""

import os
import re
import secrets
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import Literal

from raftreg.model.server_disks import TEMPORARY
from zonegw.servers import processes
from zonegw.servers.adapters.cinder import Kind
from zonegw.servers.adapters.cinder_records import CinderVolume, Snapshot
from zonegw.servers.adapters.client import seconds_of
from zonegw.servers.adapters.cloud import Cloud
from zonegw.servers.adapters.gateway import Image
from zonegw.servers.errors import Refused, ServerError
from zonegw.servers.jobs import poll
from zonegw.servers.log import working_on

RENEW_EVERY_S = 60
# The lease outlasts several failed renewals, and the skew between two clocks.
LEASE_S = 600
_RENEWED = "zonegw_renewed"
# Nova puts a phrase around the name, and may translate that phrase.
_NAME = re.compile(r"zonegw-temporary\.(?P<server>[0-9a-f-]{36})\.(?P<machine>\w{16})\.(?P<pid>\d{1,7})\.\w{8}")


@dataclass(frozen=True)
class Temporary:
    """A temporary object. `name` is that of its attempt, and `server` the ID of the server that is backed up."""

    kind: Kind | Literal["image"]
    name: str
    server: str
    record: Image | CinderVolume | Snapshot

    @property
    def id(self) -> str:
        return self.record.id

    @property
    def status(self) -> str:
        return self.record.status

    @property
    def title(self) -> str:
        return f"temporary {self.kind} {self.id} ({self.status})"

    @property
    def renewed_s(self) -> float:
        """The time at which the object's lease was last renewed, or else at which it was created."""
        renewed = self.record.metadata.get(_RENEWED, "") if isinstance(self.record, Snapshot) else ""
        return int(renewed) if renewed.isdecimal() else seconds_of(self.record.created_at)


def _temporaries_among(
    kind: Kind | Literal["image"], records: Iterable[Image | CinderVolume | Snapshot]
) -> Iterator[Temporary]:
    for record in records:
        if name := _NAME.search(record.name or ""):
            yield Temporary(kind, name[0], name["server"], record)


def _process_has_ended(name: str) -> bool:
    parts = _NAME.fullmatch(name)
    return parts is not None and processes.has_ended(parts["machine"], int(parts["pid"]))


class Temporaries:
    """The temporary objects of all runs, as one run sees them. Methods are thread-safe, and raise ServerError."""

    def __init__(self, cloud: Cloud) -> None:
        self._cloud = cloud
        self._own: dict[str, bool] = {}
        """The names of this run's attempts, each with whether it is still in use."""

    @contextmanager
    def using_name(self, server_id: str) -> Iterator[str]:
        """Yield a new name for temporary objects. After the block, they are abandoned."""
        name = f"zonegw-temporary.{server_id}.{processes.machine()}.{os.getpid()}.{secrets.token_hex(4)}"
        self._own[name] = True
        try:
            yield name
        finally:
            self._own[name] = False

    def list_snapshots(self) -> list[Temporary]:
        return list(_temporaries_among("snapshot", self._cloud.cinder.list_own_snapshots()))

    def list_all(self) -> list[Temporary]:
        images = self._cloud.gateway.list_images(owner=self._cloud.project, **TEMPORARY)
        volumes = self._cloud.cinder.list_own_volumes()
        return [
            *_temporaries_among("image", (image for image in images if not image.size)),
            *_temporaries_among("volume", (volume for volume in volumes if volume.snapshot_id)),
            *self.list_snapshots(),
        ]

    def names_in_use(self, temporaries: list[Temporary]) -> set[str]:
        """Return the names of the objects that are not abandoned."""
        now_s = self._cloud.now_s()
        leased = {temporary.name for temporary in temporaries if now_s - temporary.renewed_s < LEASE_S}
        names = {temporary.name for temporary in temporaries}
        return {name for name in names if self._own.get(name, name in leased and not _process_has_ended(name))}

    def are_used_by_others(self) -> bool:
        """Return whether another run is backing up volumes."""
        return bool(self.names_in_use(self.list_snapshots()) - {*self._own})

    def collect(self, temporaries: list[Temporary]) -> list[Temporary]:
        """Return the abandoned objects among these, and begin to delete those that can be deleted now."""
        in_use = self.names_in_use(temporaries)
        abandoned = [temporary for temporary in temporaries if temporary.name not in in_use]
        self.delete(abandoned)
        return abandoned

    def remove_abandoned(self, timeout_s: float, name: str | None = None) -> list[Temporary]:
        """Delete the abandoned objects, or only those with `name`. Return those that still exist after `timeout_s`."""
        for _ in poll(timeout_s):
            left = self.collect([temporary for temporary in self.list_all() if name in (None, temporary.name)])
            if not left:
                break
        return left

    def delete(self, temporaries: list[Temporary]) -> None:
        """Begin to delete the objects, as far as their states allow. The next poll shows what has failed."""
        # Ceph would copy all data of a volume whose snapshot is deleted first.
        records = (temporary.record for temporary in temporaries)
        parents = {record.snapshot_id for record in records if isinstance(record, CinderVolume)}
        for temporary in temporaries:
            if temporary.id not in parents:
                with working_on(server=temporary.server), suppress(Refused):
                    self._delete(temporary)

    def _delete(self, temporary: Temporary) -> None:
        if temporary.kind == "image":
            self._cloud.gateway.delete_image(temporary.id)
        elif temporary.status in ("available", "error"):
            self._cloud.cinder.delete(temporary.kind, temporary.id)
        elif temporary.status == "error_deleting":
            self._cloud.cinder.force_delete(temporary.kind, temporary.id)


class Workspace:
    """The temporary objects and the time limit of one attempt. `option` is the option that has set `timeout_s`."""

    def __init__(self, cloud: Cloud, temporaries: Temporaries, name: str, timeout_s: float, option: str) -> None:
        self._cloud = cloud
        self._option = option
        self._renewed_s = time.monotonic()
        self._end_s = time.monotonic() + timeout_s
        self.temporaries = temporaries
        self.name = name
        self.snapshots: dict[str, str] = {}
        """The IDs of the snapshots to upload, by volume, in their order."""

    def poll(self) -> Iterator[float]:
        """Pace a polling loop like `jobs.poll`, and renew the lease. Raises ServerError at the time limit."""
        for waited_s in poll(self._end_s - time.monotonic()):
            if self.snapshots and time.monotonic() - self._renewed_s > RENEW_EVERY_S:
                self._renew_lease()
            yield waited_s
        raise ServerError(f"the backup of its volumes has not ended within {self._option}: raise that")

    def _renew_lease(self) -> None:
        self._renewed_s = time.monotonic()
        last_snapshot = [*self.snapshots.values()][-1]
        with suppress(Refused):
            self._cloud.cinder.set_snapshot_metadata(last_snapshot, {_RENEWED: str(int(self._cloud.now_s()))})

    def remove(self, is_unneeded: Callable[[str], bool]) -> None:
        """Delete the attempt's objects whose IDs `is_unneeded` accepts, and wait until they are gone."""
        for _ in self.poll():
            own = (temporary for temporary in self.temporaries.list_all() if temporary.name == self.name)
            unneeded = [temporary for temporary in own if is_unneeded(temporary.id)]
            if not unneeded:
                return
            for temporary in unneeded:
                if temporary.status == "error_deleting":
                    raise ServerError(f"Cinder can't delete the {temporary.title}")
            self.temporaries.delete(unneeded)
