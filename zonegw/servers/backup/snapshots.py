"""Takes the snapshots of one server's volumes together.

Nova quiesces a guest only in `createImage` of a server that boots from a volume. That action snapshots all volumes with
the caller's token, and lists them in an empty image. The list is also the only place where Nova shows their buses.
"""

from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor

from raftreg.model import server_disks
from zonegw.servers.adapters.cloud import Cloud
from zonegw.servers.backup.new_point import NewPoint
from zonegw.servers.backup.temporaries import Workspace
from zonegw.servers.errors import Interference, Refused, ServerError
from zonegw.servers.log import working_on
from zonegw.servers.model.volumes import Volume

_HAS_AGENT = "hw_qemu_guest_agent"
_REQUIRES_QUIESCE = "os_require_quiesce"
# The number of connections that a session keeps to one service.
_REQUESTS_MAX = 10


def _is_set(properties: Mapping[str, str], name: str) -> bool:
    return properties.get(name, "").strip().lower() in ("1", "t", "true", "on", "y", "yes")


def should_use_nova(volumes: Sequence[Volume]) -> bool:
    """Return whether Nova should take the snapshots. It includes omitted volumes, which only quiescing is worth."""
    root = volumes[0]
    return root.is_root and (_is_set(root.image_metadata, _HAS_AGENT) or not any(volume.omitted for volume in volumes))


class Snapshots:
    """Takes the snapshots for a new recovery point, and puts their IDs into the workspace."""

    def __init__(self, cloud: Cloud, workspace: Workspace, point: NewPoint) -> None:
        self._cloud = cloud
        self._workspace = workspace
        self._point = point
        self._server = point.server

    def take(self, *, by_nova: bool) -> None:
        """Take the snapshots, and wait until they are available. Raises ServerError."""
        self._point.taken_s = self._cloud.now_s()
        refusal = self._request_from_nova() if by_nova else None
        if refusal or not by_nova:
            self._request_from_cinder()
        # This comes second, since Cinder gives the better reason if the volumes or the quota were the cause.
        guest = self._point.volumes[0].image_metadata
        if refusal and _is_set(guest, _REQUIRES_QUIESCE):
            raise ServerError(f"it has {_REQUIRES_QUIESCE}, and Nova could not quiesce it: {refusal}")
        if refusal and _is_set(guest, _HAS_AGENT):
            self._point.notes.append(f"it was not quiesced: {refusal}")
        self._wait_until_available()
        if by_nova:
            self._remove_unneeded()

    def _request_from_nova(self) -> str | None:
        """Have Nova begin the snapshots. Return None, or the reason why that has failed."""
        # The image inherits properties that the tenant has chosen, and an administrator's token creates it.
        properties = server_disks.DEFAULTS | server_disks.TEMPORARY | {"owner": self._cloud.project}
        try:
            image_id = self._cloud.nova.create_image(self._server.id, self._workspace.name, properties)
        except Refused as error:
            self._remove_unneeded()
            return str(error)
        self._read_devices(image_id)
        return None

    def _read_devices(self, image_id: str) -> None:
        """Take each volume's snapshot and bus from the empty image that Nova has created."""
        image = self._cloud.gateway.find_image(image_id)
        if image is None:
            raise Interference("the temporary image that lists its snapshots was deleted")
        volume_ids = {snapshot.id: snapshot.volume_id for snapshot in self._cloud.cinder.list_own_snapshots()}
        devices = {volume_ids.get(device.snapshot_id or ""): device for device in image.block_devices}
        for volume in self._point.volumes:
            device = devices.get(volume.id)
            if not (device and device.snapshot_id):
                raise Interference(f"its {volume.title} was detached during its snapshots")
            volume.bus = device.disk_bus or volume.bus
            volume.device_type = device.device_type or "disk"
            if not volume.is_root:
                volume.boot_index = device.boot_index or -1
            if not volume.omitted:
                self._workspace.snapshots[volume.id] = device.snapshot_id
        # Without the property, Nova ignores a failure to quiesce, and does not report it.
        self._point.is_quiesced |= self._server.status == "ACTIVE" and _is_set(image.properties, _REQUIRES_QUIESCE)

    def _request_from_cinder(self) -> None:
        saved = self._point.saved
        with ThreadPoolExecutor(_REQUESTS_MAX) as pool:
            for volume, snapshot_id in zip(saved, pool.map(self._create_snapshot, saved), strict=True):
                self._workspace.snapshots[volume.id] = snapshot_id

    def _create_snapshot(self, volume: Volume) -> str:
        try:
            with working_on(server=self._server.id, name=self._server.name, volume=volume.id):
                return self._cloud.cinder.create_snapshot(volume.id, self._workspace.name)
        except Refused as error:
            if error.status in (400, 404):  # such as while it is attached, detached or extended
                raise Interference(f"its {volume.title} gets no snapshot: {error}") from error
            raise

    def _wait_until_available(self) -> None:
        temporaries = self._workspace.temporaries
        for _ in self._workspace.poll():
            snapshots = [snapshot for snapshot in temporaries.list_snapshots() if snapshot.server == self._server.id]
            if temporaries.names_in_use(snapshots) - {self._workspace.name}:
                raise Interference("another run backs it up at the same time")
            statuses = {snapshot.id: snapshot.status for snapshot in snapshots}
            for volume in self._point.saved:
                snapshot_id = self._workspace.snapshots[volume.id]
                if statuses.get(snapshot_id) not in ("creating", "available"):
                    reason = self._cloud.cinder.explain_failure(snapshot_id)
                    raise ServerError(f"the snapshot of its {volume.title} has failed: {reason}")
            if "creating" not in statuses.values():
                return

    def _remove_unneeded(self) -> None:
        self._workspace.remove(lambda object_id: object_id not in self._workspace.snapshots.values())
