"""Turns the snapshot of one volume into an image: Cinder creates a temporary volume, the *clone*, and uploads it.

Each image states its size in advance, so that the gateway can refuse a truncated retry. Cinder records whole GiB but
uploads the whole device, which can be smaller or larger. The length of a raw upload doesn't prove the device's size,
because that upload may be truncated. So such a device is *measured*: Cinder uploads it as qcow2, whose header has the
size. A truncated retry lacks that header.
"""

import re
import threading
from dataclasses import dataclass
from hashlib import sha256

from raftreg.model import server_disks
from zonegw.servers.adapters.cinder_records import CinderVolume
from zonegw.servers.adapters.cloud import Cloud
from zonegw.servers.adapters.gateway import RefusedSize
from zonegw.servers.backup.new_point import NewPoint
from zonegw.servers.backup.temporaries import Workspace
from zonegw.servers.errors import Interference, Refused, ServerError
from zonegw.servers.log import log
from zonegw.servers.model.secret_forms import has_secret
from zonegw.servers.model.volumes import GIB, Volume

# Cinder's own retries don't rewind, so the gateway refuses them. Each of these attempts has a new image.
_UPLOADS_MAX = 3
# The time for Cinder to retry or end an upload whose data have stopped. After a restart, it does neither.
_IDLE_MAX_S = 120
# An administrator's token creates the image. So of the tenant's image metadata, it gets only what describes the guest.
_GUEST_PROPERTY = re.compile(r"hw_\w+|architecture|os_(type|distro|version|admin_user|secure_boot|require_quiesce)")
# No qcow2 file has this size. So the gateway refuses each measurement, and none can become a backup.
_IMPOSSIBLE_BYTES = 1
# Cinder converts a volume on its own disk without checking for free space, so a run measures one volume at a time.
_MEASURING = threading.Lock()


@dataclass(frozen=True, slots=True)
class _Result:
    """The outcome of one upload. `refused` is set if the gateway reports that the data had the wrong size."""

    is_stored: bool
    refused: RefusedSize | None = None


class VolumeUpload:
    """The upload of one volume of a new recovery point, from its snapshot in the workspace."""

    def __init__(self, cloud: Cloud, workspace: Workspace, point: NewPoint, volume: Volume) -> None:
        self._cinder = cloud.cinder
        self._gateway = cloud.gateway
        self._workspace = workspace
        self._point = point
        self._volume = volume

    def run(self) -> str:
        """Add the volume's finished image to the recovery point, and return the clone's ID. Raises ServerError."""
        clone = self._wait_until_available(self._create_clone())
        for key, value in clone.image_properties.items():
            if not _GUEST_PROPERTY.fullmatch(key) or has_secret(f"{key}={value}"):
                self._cinder.unset_image_metadata(clone.id, key)
        size_bytes = self._expected_size(clone)
        sent_bytes = self._store(clone, size_bytes)
        if sent_bytes is not None:
            size_bytes = self._measure(clone, size_bytes, sent_bytes)
            sent_bytes = self._store(clone, size_bytes)
        if sent_bytes is not None:
            raise ServerError(
                f"Cinder sent {sent_bytes} bytes of its {self._volume.title}, which has {size_bytes}: look for "
                "interrupted uploads in the logs of cinder-volume and the gateway's load balancer"
            )
        return clone.id

    def _device_key(self, clone: CinderVolume) -> str:
        """Return the key by which later backups find the measured size. A resize, retype or migration changes it."""
        volume = self._volume
        backend = clone.host.rpartition("@")[2]  # any host of a Cinder cluster may create the clone
        return sha256(f"{volume.id} {volume.size} {volume.type} {backend}".encode()).hexdigest()[:32]

    def _expected_size(self, clone: CinderVolume) -> int:
        """Return the device's size in bytes from its newest measured backup, or else from Cinder's record."""
        device = {server_disks.DISK_DEVICE: self._device_key(clone)}
        for image in self._gateway.list_images(owner=self._point.server.project, status="active", **device):
            if image.size and image.size == server_disks.size_in(image.properties):
                return image.size
        return self._volume.size * GIB

    def _store(self, clone: CinderVolume, size_bytes: int) -> int | None:
        """Upload the clone as a backup of `size_bytes`, with retries, and return None once it is stored.

        If the device seems to have another size, return the number of bytes that Cinder sent. That is so after a longer
        upload, or two shorter uploads of equal length. Raises ServerError if all attempts fail otherwise.
        """
        lengths: set[int] = set()
        for _ in range(_UPLOADS_MAX):
            result = self._try_upload(clone, "raw", size_bytes)
            if result.is_stored:
                return None
            if result.refused and result.refused.size:
                if result.refused.size > size_bytes or result.refused.size in lengths:
                    return result.refused.size
                lengths.add(result.refused.size)
        reason = self._cinder.explain_failure(clone.id)
        raise ServerError(f"the upload of its {self._volume.title} has failed: {reason}, and that of the gateway")

    def _measure(self, clone: CinderVolume, expected_bytes: int, sent_bytes: int) -> int:
        """Return which of the two sizes the device has. Raises ServerError if the measurement confirms neither.

        A third size is not trusted: it could come from a qcow2 file inside the volume, at which a retry has begun.
        """
        mismatch = f"Cinder sent {sent_bytes} bytes of its {self._volume.title} instead of {expected_bytes}"
        log.info("%s: measuring the volume, for which Cinder converts it in its image_conversion_dir", mismatch)
        for _ in self._workspace.poll():
            if _MEASURING.acquire(blocking=False):
                break
        try:
            refused = self._try_upload(clone, "qcow2", _IMPOSSIBLE_BYTES).refused
        finally:
            _MEASURING.release()
        if refused and refused.virtual_size and refused.virtual_size in (expected_bytes, sent_bytes):
            return refused.virtual_size
        raise ServerError(
            f"{mismatch}, and an upload as qcow2 has not confirmed that size. Cinder needs `image_conversion_disable = "
            "false`, and space for twice the volume's data in `image_conversion_dir`. In Ceph, you can instead extend "
            f"the volume by 1 GiB. Details: {self._cinder.explain_failure(clone.id)}"
        )

    def _create_clone(self) -> str:
        volume = self._volume
        try:
            return self._cinder.clone_snapshot(self._workspace.snapshots[volume.id], volume.size, self._workspace.name)
        except Refused as error:
            if error.status in (400, 404):  # an administrator can delete a volume with all its snapshots
                raise Interference(f"the snapshot of its {volume.title} can't be used: {error}") from error
            raise

    def _try_upload(self, clone: CinderVolume, disk_format: str, size_bytes: int) -> _Result:
        """Upload the clone as a new image that must have `size_bytes`. A failed image is deleted."""
        point = self._point
        name = point.name(self._volume)
        properties = point.properties(self._volume) | {
            server_disks.DISK_BYTES: server_disks.stated_size(size_bytes, name),
            server_disks.DISK_CHECKED: "true",
            "owner": point.server.project,
            "instance_uuid": point.server.id,
            "image_type": "backup",
            "backup_type": point.kind,
        }
        if size_bytes != self._volume.size * GIB:
            properties[server_disks.DISK_DEVICE] = self._device_key(clone)
        self._cinder.set_image_metadata(clone.id, properties)
        image_id = self._cinder.upload_volume(clone.id, name, disk_format)
        point.images.append(image_id)
        self._check_properties(image_id, properties)
        self._wait_for_upload(clone.id, image_id)
        image = self._gateway.find_image(image_id)
        if image and (image.status, image.size) == ("active", size_bytes):
            return _Result(is_stored=True)
        self._gateway.delete_image(image_id)
        point.images.pop()
        refused = self._gateway.find_refused_size(image_id)
        if refused:
            log.info("the gateway has discarded image %s: it has %d bytes, not %d", image_id, refused.size, size_bytes)
        return _Result(is_stored=False, refused=refused)

    def _check_properties(self, image_id: str, properties: dict[str, str]) -> None:
        """Raise ServerError if Cinder has dropped a property of the new image."""
        image = self._gateway.find_image(image_id)
        for key, value in properties.items():
            if image and value and image.properties.get(key) != value:
                raise ServerError(
                    f"Cinder has not given the image the property {key}: see `glance_core_properties` and "
                    "`reserved_image_namespaces` in cinder.conf"
                )

    def _wait_for_upload(self, clone_id: str, image_id: str) -> None:
        """Wait until Cinder has ended the upload. Raises Interference if its data have begun, and then stopped.

        Before the first data, a driver may copy the volume for hours, so only the workspace's time limit applies.
        """
        last_data_s = None
        for waited_s in self._workspace.poll():
            try:
                image = self._gateway.find_image(image_id)
                is_receiving = image is not None and image.status == "saving"
                has_begun = image is None or image.status != "queued"
                if is_receiving or (has_begun and last_data_s is None):
                    log.debug("the gateway receives the data of image %s", image_id)
                    last_data_s = waited_s
                if self._cinder.get_volume(clone_id).status != "uploading":
                    return
            except Refused as error:
                if error.is_definite:
                    raise
                continue  # the upload may continue while an API restarts
            if last_data_s is not None and waited_s - last_data_s > _IDLE_MAX_S:
                advice = self._cinder.explain_failure(clone_id)
                raise Interference(f"the upload of its {self._volume.title} sends no data any more: {advice}")

    def _wait_until_available(self, clone_id: str) -> CinderVolume:
        for _ in self._workspace.poll():
            try:
                clone = self._cinder.get_volume(clone_id)
            except Refused as error:
                if error.is_definite:
                    raise
                continue  # the copy continues while Cinder's API restarts
            if clone.status != "creating":
                break
        if clone.status != "available":
            raise ServerError(
                f"Cinder could not copy its {self._volume.title}: {self._cinder.explain_failure(clone_id)}"
            )
        return clone
