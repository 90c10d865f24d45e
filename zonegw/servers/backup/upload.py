"""Turns the snapshot of one volume into an image: Cinder creates a temporary volume, the *clone*, and uploads it."""

import re

from raftreg.model import server_disks
from zonegw.servers.adapters.cinder_records import CinderVolume
from zonegw.servers.adapters.cloud import Cloud
from zonegw.servers.backup.new_point import NewPoint
from zonegw.servers.backup.temporaries import Workspace
from zonegw.servers.errors import Interference, Refused, ServerError
from zonegw.servers.log import log
from zonegw.servers.model.volumes import GIB, Volume

# Cinder's own retries don't rewind, so the gateway refuses them. Each of these attempts has a new image.
_UPLOADS_MAX = 3
# The time for Cinder to retry or end an upload whose data have stopped. After a restart, it does neither.
_IDLE_MAX_S = 120
# An administrator's token creates the image. So of the tenant's image metadata, it gets only what describes the guest.
_GUEST_PROPERTY = re.compile(r"hw_\w+|architecture|os_(type|distro|version|admin_user|secure_boot|require_quiesce)")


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
        clone_id = self._create_clone()
        for key in self._wait_until_available(clone_id).image_properties:
            if not _GUEST_PROPERTY.fullmatch(key):
                self._cinder.unset_image_metadata(clone_id, key)
        for _ in range(_UPLOADS_MAX):
            if self._try_upload(clone_id):
                return clone_id
        reason = self._cinder.explain_failure(clone_id)
        raise ServerError(f"the upload of its {self._volume.title} has failed: {reason}, and that of the gateway")

    def _create_clone(self) -> str:
        volume = self._volume
        try:
            return self._cinder.clone_snapshot(self._workspace.snapshots[volume.id], volume.size, self._workspace.name)
        except Refused as error:
            if error.status in (400, 404):  # an administrator can delete a volume with all its snapshots
                raise Interference(f"the snapshot of its {volume.title} can't be used: {error}") from error
            raise

    def _try_upload(self, clone_id: str) -> bool:
        """Upload the clone as a new image, and return whether that has succeeded. A failed image is deleted."""
        point = self._point
        name = point.name(self._volume)
        size_bytes = self._volume.size * GIB
        properties = point.properties(self._volume) | {
            server_disks.DISK_BYTES: server_disks.stated_size(size_bytes, name),
            "owner": point.server.project,
            "instance_uuid": point.server.id,
            "image_type": "backup",
            "backup_type": point.kind,
        }
        self._cinder.set_image_metadata(clone_id, properties)
        image_id = self._cinder.upload_volume(clone_id, name)
        point.images.append(image_id)
        self._check_properties(image_id, properties)
        self._wait_for_upload(clone_id, image_id)
        image = self._gateway.find_image(image_id)
        if image and (image.status, image.size) == ("active", size_bytes):
            return True
        self._gateway.delete_image(image_id)
        point.images.pop()
        return False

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
