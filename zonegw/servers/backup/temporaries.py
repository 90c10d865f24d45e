"""Tracks and removes the snapshots, volumes and empty images that exist only during a backup or a rollback's trial.

They belong to the operator's project, so they use no tenant's quota, and no tenant can forge them. The objects of one
attempt share a name, which says which process uses them for which server. They are *abandoned* once the attempt or its
process has ended. Only its own machine can see that, so the process also renews a lease in an object's metadata.
"""

import os
import re
import secrets
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from enum import Enum, auto
from typing import Literal

from raftreg.model.server_disks import DISK, POINT, TEMPORARY
from zonegw.servers import processes
from zonegw.servers.adapters.cinder import Kind
from zonegw.servers.adapters.cinder_records import CinderVolume, Snapshot
from zonegw.servers.adapters.client import seconds_of
from zonegw.servers.adapters.cloud import Cloud
from zonegw.servers.adapters.gateway import Image
from zonegw.servers.errors import Refused, ServerError
from zonegw.servers.jobs import poll
from zonegw.servers.log import log, working_on

RENEW_EVERY_S = 60
# The lease outlasts several failed renewals, and the skew between two clocks.
LEASE_S = 600
FREEZE_MAX_S = 60
"""The time for which a snapshot may keep a guest's file systems frozen."""
RELEASE_MAX_S = 60
"""The time that one server's backup waits for its snapshots to be deleted. The run's end deletes what remains."""
# The time for Cinder to begin a requested upload, after which an abandoned upload that sends nothing is cancelled.
_UPLOAD_DELAY_MAX_S = 30
# The time after which an operation on an abandoned object counts as lost. A restart of cinder-volume forgets some.
_STUCK_AFTER_S = 3600
RENEWED = "zonegw_renewed"
"""The metadata key with the time of a lease's last renewal."""
_CANCELLED = "zonegw_cancelled"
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
        renewed = "" if isinstance(self.record, Image) else self.record.metadata.get(RENEWED, "")
        return int(renewed) if renewed.isdecimal() else seconds_of(self.record.created_at)


class Removal(Enum):
    """The next step in the removal of a volume or snapshot that no run needs."""

    WAIT = auto()
    DELETE = auto()
    FORCE_DELETE = auto()
    CANCEL_SNAPSHOT = auto()
    CANCEL_IDLE_UPLOAD = auto()


def next_removal(record: CinderVolume | Snapshot, now_s: float) -> Removal:
    """Return the next step in the removal of a temporary volume or snapshot, from its status and its last change."""
    unchanged_s = now_s - seconds_of(record.updated_at or record.created_at)
    if isinstance(record, Snapshot):
        if record.status == "creating":
            return Removal.CANCEL_SNAPSHOT if unchanged_s > FREEZE_MAX_S else Removal.WAIT
        # Cinder may still take a cancelled snapshot. Without its record, that would stay in the backend forever.
        if record.status == "error" and _CANCELLED in record.metadata and unchanged_s < _STUCK_AFTER_S:
            return Removal.WAIT
    match record.status:
        case "available" | "error":
            return Removal.DELETE
        case "error_deleting":
            return Removal.FORCE_DELETE
        case "uploading" if unchanged_s > _UPLOAD_DELAY_MAX_S:
            return Removal.CANCEL_IDLE_UPLOAD
        case "creating" | "downloading" | "deleting" if unchanged_s > _STUCK_AFTER_S:
            return Removal.FORCE_DELETE
    return Removal.WAIT


def is_temporary(record: CinderVolume | Snapshot) -> bool:
    return _NAME.search(record.name or "") is not None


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
            *_temporaries_among(
                "volume", (volume for volume in volumes if volume.snapshot_id or RENEWED in volume.metadata)
            ),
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

    def are_active_for(self, server_id: str) -> bool:
        """Return whether another run backs up the server, or Cinder still sends a killed run's upload of it.

        This also begins to delete the server's abandoned objects, which otherwise don't delay its backup.
        """
        temporaries = [temporary for temporary in self.list_all() if temporary.server == server_id]
        self.collect(temporaries)
        if self.names_in_use(temporaries):
            return True
        clones = (temporary.record for temporary in temporaries if temporary.status == "uploading")
        return any(self._may_send(clone) for clone in clones if isinstance(clone, CinderVolume))

    def _may_send(self, clone: CinderVolume) -> bool:
        """Return whether the gateway receives the data of a clone that is `uploading`, or that may begin soon."""
        is_new = next_removal(clone, self._cloud.cinder.now_s()) is Removal.WAIT
        return any(is_new or image.status == "saving" for image in self._images_of(clone))

    def _images_of(self, clone: CinderVolume) -> list[Image]:
        """Return the images that uploads of the clone have created. They have the clone's image metadata."""
        filters = {key: clone.image_properties.get(key, "") for key in ("owner", "instance_uuid", POINT, DISK)}
        return self._cloud.gateway.list_images(**filters) if all(filters.values()) else []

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
        record = temporary.record
        if temporary.kind == "image" or isinstance(record, Image):
            self._cloud.gateway.delete_image(temporary.id)
            return
        match next_removal(record, self._cloud.cinder.now_s()):
            case Removal.DELETE:
                if isinstance(record, CinderVolume):  # a killed run may leave an image whose data were discarded
                    self._delete_queued(self._images_of(record))
                self._cloud.cinder.delete(temporary.kind, record.id)
            case Removal.FORCE_DELETE:
                self._cloud.cinder.force_delete(temporary.kind, record.id)
            case Removal.CANCEL_SNAPSHOT:
                self.cancel_snapshot(record.id)
            case Removal.CANCEL_IDLE_UPLOAD if isinstance(record, CinderVolume):
                self._cancel_idle_upload(record)

    def cancel_snapshot(self, snapshot_id: str) -> None:
        """Reset an unfinished snapshot to `error`. Nova keeps a guest frozen for as long as it is `creating`."""
        with suppress(Refused):
            self._cloud.cinder.set_snapshot_metadata(snapshot_id, {_CANCELLED: "true"})
        self._cloud.cinder.reset_status("snapshot", snapshot_id, "error")

    def _cancel_idle_upload(self, clone: CinderVolume) -> None:
        """Delete a clone that is `uploading`, unless the gateway receives its data."""
        images = self._images_of(clone)
        if any(image.status == "saving" for image in images):
            return
        log.warning("cancelling the abandoned upload of the temporary volume %s, which sends no data", clone.id)
        # The image goes first: an upload that begins late must not store what a half-deleted clone returns.
        self._delete_queued(images)
        self._cloud.cinder.force_delete("volume", clone.id)

    def _delete_queued(self, images: list[Image]) -> None:
        for image in images:
            if image.status == "queued":
                self._cloud.gateway.delete_image(image.id)


class TimedOut(ServerError):
    """An attempt to save a server's volumes has reached its time limit."""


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
        """Pace a polling loop like `jobs.poll`, and renew the lease. Raises TimedOut at the time limit."""
        for waited_s in poll(self._end_s - time.monotonic()):
            if self.snapshots and time.monotonic() - self._renewed_s > RENEW_EVERY_S:
                self._renew_lease()
            yield waited_s
        raise TimedOut(f"the backup of its volumes has not ended within {self._option}: raise that")

    def _renew_lease(self) -> None:
        self._renewed_s = time.monotonic()
        last_snapshot = [*self.snapshots.values()][-1]
        with suppress(Refused):
            self._cloud.cinder.set_snapshot_metadata(last_snapshot, {RENEWED: str(int(self._cloud.now_s()))})

    def remove(self, is_unneeded: Callable[[str], bool]) -> None:
        """Delete the attempt's objects whose IDs `is_unneeded` accepts. Those that are stuck stay for later.

        Only the deletion of a clone may take long, as when LVM wipes it, since the next clone needs its quota.
        """
        for waited_s in self.poll():
            own = (temporary for temporary in self.temporaries.list_all() if temporary.name == self.name)
            unneeded = [temporary for temporary in own if is_unneeded(temporary.id)]
            self.temporaries.delete(unneeded)
            is_deleting_clone = any(
                (temporary.kind, temporary.status) == ("volume", "deleting") for temporary in unneeded
            )
            if not unneeded or waited_s > (_STUCK_AFTER_S if is_deleting_clone else RELEASE_MAX_S):
                return
