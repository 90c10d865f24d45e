"""The backup of a server's volumes: snapshots of all, and then for each a temporary volume that Cinder uploads."""

import re
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import reduce
from operator import or_

from raftreg.model import recovery_points, server_disks
from raftreg.service.human_values import counted
from zonegw.servers.backup.attached_volumes import Attached, Changed
from zonegw.servers.backup.new_point import NewPoint
from zonegw.servers.backup.snapshots import Snapshots, is_for_nova
from zonegw.servers.backup.temporaries import RENEW_EVERY_S, Temporaries
from zonegw.servers.cloud import CINDER, GATEWAY, Cloud, Document
from zonegw.servers.errors import Refused, ServerError
from zonegw.servers.jobs import poll
from zonegw.servers.model import volumes as records
from zonegw.servers.model.volumes import GIB, Volume
from zonegw.servers.volumes import cinder
from zonegw.servers.volumes.cinder import Quota

REMOVAL_MAX_S = 300
_UPLOADS_MAX = 3
# An administrator's token creates the image. So of the tenant's image metadata, it gets only what describes the guest.
_OF_GUEST = re.compile(r"hw_\w+|architecture|os_(type|distro|version|admin_user|secure_boot|require_quiesce)")


def why_unsupported(cloud: Cloud) -> str | None:
    """Return why this zone must not back up volumes. Raises Refused."""
    try:
        level = cloud.ask(GATEWAY, "POST", "zonegw/v1/findings", {"findings": []}, repeat=True)["level"]
    except Refused as error:
        if error.status != 404:
            raise
        return "this zone's gateway is of an earlier release: upgrade it"
    if level < recovery_points.LEVEL:
        return f"that needs feature level {recovery_points.LEVEL}, and the gateway knows level {level}: raise it"
    return None


class VolumeBackups:
    """For one run. `deadline_s` is a time of the monotonic clock. Methods raise ServerError."""

    def __init__(self, cloud: Cloud, is_chosen: Callable[[Document], bool], timeout_s: int, deadline_s: float) -> None:
        self._cloud, self._timeout_s, self._deadline_s = cloud, timeout_s, deadline_s
        self.attached, self.temporaries = Attached(cloud, is_chosen), Temporaries(cloud)

    def save(self, point: NewPoint, notes: list[str], is_needed: Callable[[], bool], *, is_host_up: bool) -> None:
        """Upload the point's volumes, and begin the backup of a local root disk. A failure leaves no image.

        `is_needed` is asked after the wait for quota, which can take hours.
        """
        by_nova = is_host_up and is_for_nova(point.volumes)
        taken = point.volumes if by_nova else point.saved
        snapshots: Quota = sum((cinder.quota_for("snapshots", part.size, part.type) for part in taken), Counter())
        needs = snapshots + reduce(or_, (cinder.quota_for("volumes", part.size, part.type) for part in point.saved))
        with self.temporaries.reserving(needs):
            for _ in poll(self._deadline_s - time.monotonic()):
                if not self.temporaries.are_used_by_others() or self._fits(needs):
                    break
            if not is_needed():
                raise Changed("another run backs it up at the same time")
            if (left_s := self._deadline_s - time.monotonic()) <= 0:
                raise ServerError("the run reached its --deadline while this server waited for quota in Cinder")
            try:
                notes += self._attempt(point, min(left_s, self._timeout_s), by_nova=by_nova)
            except Refused as error:
                if error.status != 413:
                    raise
                may_fit = self.temporaries.are_used_by_others() or self._fits(needs)
                raise (Changed if may_fit else ServerError)(
                    f"raise the Cinder quota of project {self._cloud.name_of(self._cloud.project)}: this backup needs "
                    f"{counted(len(taken), 'snapshot')}, 1 volume and {needs[CINDER, 'gigabytes']} GiB; {error}"
                ) from None
        if self._cloud.server(point.server["id"]) is None:
            for volume in point.saved:
                shown = self._cloud.find(CINDER, f"volumes/{volume.id}") if volume.delete_on_termination else None
                if shown and shown["volume"]["status"] != "deleting":
                    notes.append(
                        f"Nova could not delete its {volume.title} during the backup: delete it if it is unused"
                    )

    def _fits(self, needs: Quota) -> bool:
        return cinder.fits(needs, cinder.free_quota(self._cloud, self._cloud.project))

    def _attempt(self, point: NewPoint, timeout_s: float, *, by_nova: bool) -> Sequence[str]:
        name, limit = "", "--deadline" if timeout_s < self._timeout_s else "--timeout"
        try:
            with self.temporaries.naming(point.server["id"]) as name:
                attempt = _Attempt(self._cloud, self.temporaries, name, timeout_s, limit)
                point.taken_s = self._cloud.now_s()
                attempt.snapshots.take(point.server, point.volumes, by_nova=by_nova)
                self.attached.check_unchanged(point.server["id"], point.volumes)
                is_same = (self._cloud.server(point.server["id"]) or {}).get("status") == point.server["status"]
                point.is_quiesced = is_same and (point.is_quiesced or attempt.snapshots.is_quiesced)
                if point.has_local_root:
                    point.ask_nova()
                for volume in point.saved:
                    attempt.save(point, volume)
                return attempt.snapshots.notes
        except ServerError:
            point.discard()
            raise
        finally:
            with suppress(ServerError):  # the run tries again at its end, and reports what is left
                self.temporaries.remove_abandoned(REMOVAL_MAX_S, name)


class _Attempt:
    """Works with the temporary objects of one name. `limit` is the option that gives `timeout_s`."""

    def __init__(self, cloud: Cloud, temporaries: Temporaries, name: str, timeout_s: float, limit: str) -> None:
        self._cloud, self._temporaries, self._name, self._limit = cloud, temporaries, name, limit
        self._renewed_s, self._end_s = time.monotonic(), time.monotonic() + timeout_s
        self.snapshots = Snapshots(cloud, temporaries, name, self._waiting)

    def _waiting(self) -> Iterator[None]:
        for _ in poll(self._end_s - time.monotonic()):
            if self.snapshots.ids and time.monotonic() - self._renewed_s > RENEW_EVERY_S:
                self._renewed_s = time.monotonic()
                self._temporaries.renew([*self.snapshots.ids.values()][-1])
            yield
        raise ServerError(f"the backup of its volumes has not ended within {self._limit}: raise that")

    def save(self, point: NewPoint, volume: Volume) -> None:
        cloud, snapshot = self._cloud, self.snapshots.ids[volume.id]
        request = {"volume": {"snapshot_id": snapshot, "size": volume.size, "name": self._name}}
        try:
            clone = cloud.ask(CINDER, "POST", "volumes", request)["volume"]["id"]
        except Refused as error:
            if error.status in (400, 404):  # an administrator can delete a volume with all its snapshots
                raise Changed(f"the snapshot of its {volume.title} can't be used: {error}") from None
            raise
        for key in records.image_properties(self._available(clone, volume)):
            if not _OF_GUEST.fullmatch(key):
                cinder.unset_image_metadata(cloud, clone, key)
        if not any(self._upload(point, volume, clone) for _ in range(_UPLOADS_MAX)):
            why = cinder.last_error(cloud, clone)
            raise ServerError(f"the upload of its {volume.title} has failed: {why}, and that of the gateway")
        if volume is not point.saved[-1]:
            self._temporaries.remove_own(lambda part: part.shown["id"] in (clone, snapshot), self._waiting())

    def _upload(self, point: NewPoint, volume: Volume, clone: str) -> bool:
        """Cinder's own retries don't rewind, so the gateway refuses them. This begins again with a new image."""
        cloud, name, size = self._cloud, point.name(volume), volume.size * GIB
        properties = point.properties(volume) | {server_disks.DISK_BYTES: server_disks.stated_size(size, name)}
        properties |= {"owner": point.server["tenant_id"], "instance_uuid": point.server["id"]}
        properties |= {"image_type": "backup", "backup_type": point.kind}
        cinder.act(cloud, clone, "os-set_image_metadata", metadata=properties)
        fields = {"image_name": name, "disk_format": "raw", "container_format": "bare", "visibility": "private"}
        response = cloud.ask(CINDER, "POST", f"volumes/{clone}/action", {"os-volume_upload_image": fields})
        point.images.append(response["os-volume_upload_image"]["image_id"])
        image = cloud.find(GATEWAY, path := f"v2/images/{point.images[-1]}")
        if image and (lost := [key for key, value in properties.items() if value and image.get(key) != value]):
            raise ServerError(
                f"Cinder has not given the image the property {lost[0]}: see `glance_core_properties` and "
                "`reserved_image_namespaces` in cinder.conf"
            )
        self._available(clone, volume)
        if (image := cloud.find(GATEWAY, path)) and (image["status"], image["size"]) == ("active", size):
            return True
        cloud.find(GATEWAY, path, "DELETE")
        point.images.pop()
        return False

    def _available(self, clone: str, volume: Volume) -> Document:
        shown: Document = {}
        for _ in self._waiting():
            try:
                shown = self._cloud.ask(CINDER, "GET", f"volumes/{clone}")["volume"]
            except Refused as error:
                if error.is_definite:
                    raise
                continue  # the upload goes on while Cinder's API restarts
            if shown["status"] not in ("creating", "uploading"):
                break
        if shown["status"] != "available":
            raise ServerError(f"Cinder could not copy its {volume.title}: {cinder.last_error(self._cloud, clone)}")
        return shown
