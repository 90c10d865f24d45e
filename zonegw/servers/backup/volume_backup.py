"""Saves the volumes of a server: waits for quota in Cinder, takes all snapshots, and then uploads each."""

import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress

from raftreg.service.human_values import counted
from zonegw.servers.adapters.cinder import CINDER, Quota, fits, quota_for
from zonegw.servers.adapters.cloud import Cloud
from zonegw.servers.backup.attached_volumes import AttachedVolumes
from zonegw.servers.backup.new_point import NewPoint
from zonegw.servers.backup.snapshots import Snapshots, should_use_nova
from zonegw.servers.backup.temporaries import RELEASE_MAX_S, Temporaries, TimedOut, Workspace
from zonegw.servers.backup.upload import VolumeUpload
from zonegw.servers.errors import LOCAL_ROOT, DisksFailed, Interference, Refused, ServerError
from zonegw.servers.jobs import poll
from zonegw.servers.model.volumes import Volume

REMOVAL_MAX_S = 300
"""The longest wait for Cinder to delete abandoned objects."""


def quota_needed(snapshotted: Sequence[Volume], uploaded: Sequence[Volume]) -> Quota:
    """Return the quota for all snapshots of a backup, and for one clone at a time."""
    needs: Quota = Counter()
    for volume in uploaded:
        needs |= quota_for("volume", volume.size, volume.type)
    for volume in snapshotted:
        needs += quota_for("snapshot", volume.size, volume.type)
    return needs


class QuotaReservations:
    """Divides the operator's Cinder quota among the servers of a run.

    Otherwise all servers could hold snapshots, and none could get its clone. A server that fits overtakes those that
    wait, since they may wait for a stuck volume.
    """

    def __init__(self, read_free: Callable[[], Quota]) -> None:
        self._read_free = read_free
        self._released = threading.Condition()
        self._free: Quota = Counter()
        self._holders = 0

    @contextmanager
    def reserving(self, needs: Quota) -> Iterator[None]:
        """Hold quota during the block. Wait until enough is free, or no other server holds any."""
        with self._released:
            self._released.wait_for(lambda: not self._holders or fits(needs, self._free))
            if not self._holders:
                self._free = self._read_free()
            reserved = {key: needs[key] for key in self._free}
            self._free.subtract(reserved)
            self._holders += 1
        try:
            yield
        finally:
            with self._released:
                self._free.update(reserved)
                self._holders -= 1
                self._released.notify_all()


class VolumeBackups:
    """Saves volumes for all threads of a run. `deadline_s` is a time of the monotonic clock."""

    def __init__(
        self, cloud: Cloud, attached: AttachedVolumes, temporaries: Temporaries, timeout_s: int, deadline_s: float
    ) -> None:
        self._cloud = cloud
        self._attached = attached
        self._temporaries = temporaries
        self._timeout_s = timeout_s
        self._deadline_s = deadline_s
        self._quota = QuotaReservations(self._free_quota)

    def save(self, point: NewPoint, is_needed: Callable[[], bool], *, is_host_up: bool) -> None:
        """Upload the point's volumes, and begin the backup of a local root disk. A ServerError discards its images.

        `is_needed` is called after the wait for quota, during which another run may back up the server.
        """
        by_nova = is_host_up and should_use_nova(point.volumes)
        needs = quota_needed(point.volumes if by_nova else point.saved, point.saved)
        with self._quota.reserving(needs):
            self._wait_for_quota(needs)
            if not is_needed():
                raise Interference("another run backs it up at the same time")
            try:
                with self._workspace(point) as workspace:
                    self._save_disks(point, workspace, by_nova=by_nova)
            except Refused as error:
                if error.status != 413:
                    raise
                raise self._quota_error(point, needs, error) from error
        if point.has_server and self._cloud.nova.find_server(point.server.id) is None:
            point.notes += self._notes_on_orphans(point.saved)

    def _free_quota(self) -> Quota:
        return self._cloud.cinder.free_quota(self._cloud.project)

    def _wait_for_quota(self, needs: Quota) -> None:
        """Wait while other runs hold the quota that a backup needs, and briefly while abandoned objects do."""
        for waited_s in poll(self._deadline_s - time.monotonic()):
            if fits(needs, self._free_quota()):
                return
            may_be_freed = self._temporaries.remove_abandoned(0) and waited_s < REMOVAL_MAX_S
            if not (may_be_freed or self._temporaries.are_used_by_others()):
                return

    def _quota_error(self, point: NewPoint, needs: Quota, refusal: Refused) -> ServerError:
        """Return the error for a lack of quota. It gives up one volume, so that the others may fit.

        That is a volume that doesn't even fit alone, or else the largest data volume.
        """
        free = self._free_quota()
        too_large = [volume for volume in point.saved if not fits(quota_needed([volume], [volume]), free)]
        volume = max(too_large or point.saved, key=lambda volume: (not volume.is_root, volume.size))
        project = self._cloud.keystone.project_name(self._cloud.project)
        snapshots = counted(needs[CINDER.name, "snapshots"], "snapshot")
        message = (
            f"its {volume.title} can't be saved: raise the Cinder quota of project {project}: this backup needs "
            f"{snapshots}, 1 volume and {needs[CINDER.name, 'gigabytes']} GiB; {refusal}"
        )
        may_fit_later = self._temporaries.are_used_by_others() or fits(needs, free)
        return Interference(message, volume.id) if may_fit_later else DisksFailed({volume.id: message})

    @contextmanager
    def _workspace(self, point: NewPoint) -> Iterator[Workspace]:
        """Yield a workspace for the point. Afterwards remove its objects, and after an error the point's images."""
        left_s = self._deadline_s - time.monotonic()
        if left_s <= 0:
            raise ServerError("the run reached its --deadline while this server waited for quota in Cinder")
        option = "--deadline" if left_s < self._timeout_s else "--timeout"
        try:
            with self._temporaries.using_name(point.server.id) as name:
                yield Workspace(self._cloud, self._temporaries, name, min(left_s, self._timeout_s), option)
        except ServerError:
            point.discard()
            raise
        finally:
            with suppress(ServerError):  # the run tries again at its end, and reports what is left
                self._temporaries.remove_abandoned(RELEASE_MAX_S, name)

    def _save_disks(self, point: NewPoint, workspace: Workspace, *, by_nova: bool) -> None:
        Snapshots(self._cloud, workspace, point).take(by_nova=by_nova)
        self._check_unchanged(point)
        if point.has_local_root and point.saves_root:
            self._begin_local_root(point)
        for volume in point.saved:
            self._upload(point, workspace, volume)

    def _check_unchanged(self, point: NewPoint) -> None:
        """Raise Interference if the point's volumes were attached, detached or resized during their snapshots."""
        if not point.has_server:
            volume = self._cloud.cinder.get_volume(point.server.id)
            if (volume.status, volume.size) != ("available", point.volumes[0].size):
                raise Interference("it was attached or resized during its snapshot")
            return
        self._attached.check_unchanged(point.server.id, point.volumes)
        server = self._cloud.nova.find_server(point.server.id)
        if server is None or server.status != point.server.status:
            point.is_quiesced = False

    def _begin_local_root(self, point: NewPoint) -> None:
        try:
            point.begin_local_root()
        except Refused as error:
            if error.may_be_transient:
                raise
            raise DisksFailed({LOCAL_ROOT: f"its root disk can't be saved: {error}"}) from error

    def _upload(self, point: NewPoint, workspace: Workspace, volume: Volume) -> None:
        """Upload one volume. Errors are attributed to it, except for a lack of quota."""
        try:
            clone_id = VolumeUpload(self._cloud, workspace, point, volume).run()
            if volume is not point.saved[-1]:
                workspace.remove({clone_id, workspace.snapshots[volume.id]}.__contains__)
        except Interference as error:
            raise Interference(str(error), volume.id) from error
        except Refused as error:
            if error.status == 413:
                raise
            reason = f"its {volume.title} can't be saved: {error}"
            if error.may_be_transient:
                raise Interference(reason, volume.id) from error
            raise DisksFailed({volume.id: reason}) from error
        except TimedOut as error:
            raise DisksFailed({volume.id: f"its {volume.title} is not saved: {error}"}) from error
        except ServerError as error:
            raise DisksFailed({volume.id: str(error)}) from error

    def _notes_on_orphans(self, volumes: Sequence[Volume]) -> Iterator[str]:
        """Yield a note on each volume that a temporary snapshot has kept from being deleted with its server."""
        for volume in volumes:
            orphan = self._cloud.cinder.find_volume(volume.id) if volume.delete_on_termination else None
            if orphan and orphan.status != "deleting":
                yield f"Nova could not delete its {volume.title} during the backup: it stays, with its data"
