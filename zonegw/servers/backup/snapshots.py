"""Takes the snapshots of one server's volumes together.

Nova quiesces a guest only in `createImage` of a server that boots from a volume. That action snapshots all volumes with
the caller's token, and lists them in an empty image. The list is also the only place where Nova shows their buses.
"""

from collections.abc import Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import suppress
from contextvars import copy_context
from functools import partial

from raftreg.model import server_disks
from zonegw.servers.adapters.cinder_records import Snapshot
from zonegw.servers.adapters.cloud import Cloud
from zonegw.servers.backup.new_point import NewPoint
from zonegw.servers.backup.temporaries import FREEZE_MAX_S, TimedOut, Workspace
from zonegw.servers.errors import DisksFailed, Interference, Refused, ServerError
from zonegw.servers.jobs import poll
from zonegw.servers.log import log, working_on
from zonegw.servers.model.volumes import Volume, failed_among

_HAS_AGENT = "hw_qemu_guest_agent"
_REQUIRES_QUIESCE = "os_require_quiesce"
# The number of connections that a session keeps to one service.
_REQUESTS_MAX = 10
# Most backends take seconds. A snapshot that hangs must not occupy one of the run's threads for hours.
_SNAPSHOT_MAX_S = 1800
_CANCEL_EVERY_S = 2


def _is_set(properties: Mapping[str, str], name: str) -> bool:
    return properties.get(name, "").strip().lower() in ("1", "t", "true", "on", "y", "yes")


def should_use_nova(volumes: Sequence[Volume]) -> bool:
    """Return whether Nova should take the snapshots. It includes omitted volumes, which only quiescing is worth."""
    root = volumes[0]
    if failed_among(volumes):
        return False  # the guest would stay frozen for a snapshot that fails
    return root.is_root and (_is_set(root.image_metadata, _HAS_AGENT) or not any(volume.omitted for volume in volumes))


class Snapshots:
    """Takes the snapshots for a new recovery point, and puts their IDs into the workspace."""

    def __init__(self, cloud: Cloud, workspace: Workspace, point: NewPoint) -> None:
        self._cloud = cloud
        self._workspace = workspace
        self._point = point
        self._server = point.server
        self._guest = {} if point.has_local_root else point.volumes[0].image_metadata

    def take(self, *, by_nova: bool) -> None:
        """Take the snapshots, and wait until they are available. Raises ServerError."""
        point = self._point
        point.taken_s = self._cloud.now_s()
        refusal = self._request_from_nova() if by_nova else None
        if refusal or not by_nova:
            self._request_from_cinder()
        # This comes second, since Cinder gives the better reason if the volumes or the quota were the cause.
        if refusal and _is_set(self._guest, _REQUIRES_QUIESCE) and not self._has_blocked_omitted_volume():
            raise ServerError(f"it has {_REQUIRES_QUIESCE}, and Nova could not quiesce it: {refusal}")
        if failed_among(point.volumes) and not point.is_quiesced:
            refusal = "Nova does that only for snapshots of all its volumes"
        if refusal and _is_set(self._guest, _HAS_AGENT):
            point.notes.append(f"it was not quiesced: {refusal}")
        self._wait_until_available()
        if by_nova:
            self._remove_unneeded()

    def _request_from_nova(self) -> str | None:
        """Have Nova begin the snapshots. Return None, or the reason why that has failed."""
        may_freeze = _is_set(self._guest, _HAS_AGENT) and self._is_running()
        # The image inherits properties that the tenant has chosen, and an administrator's token creates it.
        properties = server_disks.DEFAULTS | server_disks.TEMPORARY | {"owner": self._cloud.project}
        with ThreadPoolExecutor(1) as pool:
            create_image = partial(self._cloud.nova.create_image, self._server.id, self._workspace.name, properties)
            request = pool.submit(copy_context().run, create_image)
            cancelled = self._limit_freeze(request) if may_freeze else {}
        if _is_set(self._guest, _REQUIRES_QUIESCE):
            self._fail_volumes(cancelled)
        problems = [f"a snapshot {cancelled[volume.id]}" for volume in self._point.saved if volume.id in cancelled]
        try:
            image_id = request.result()
        except Refused as error:
            problems.append(str(error))
        if problems:
            self._remove_unneeded()
            return problems[0]
        self._read_devices(image_id)
        return None

    def _is_running(self) -> bool:
        server = self._cloud.nova.find_server(self._server.id)
        return server is not None and server.status == "ACTIVE"

    def _has_blocked_omitted_volume(self) -> bool:
        """Return whether Cinder refuses snapshots of a volume that is not saved, which fails Nova's whole request."""
        omitted = (self._cloud.cinder.find_volume(volume.id) for volume in self._point.volumes if volume.omitted)
        return any(volume is None or volume.status != "in-use" for volume in omitted)

    def _limit_freeze(self, request: Future[str]) -> dict[str, str]:
        """Wait for Nova's request and its snapshots. Cancel those that outlast FREEZE_MAX_S, so that it thaws the
        guest.

        Return a reason for each cancelled snapshot, by volume.
        """
        for _ in poll(FREEZE_MAX_S):
            with suppress(Refused):
                if request.done() and not self._unfinished_snapshots():
                    return {}
        reasons: dict[str, str] = {}
        while True:
            has_ended = request.done()  # until then, Nova may begin further snapshots
            reasons |= self._cancel_unfinished()
            if has_ended:
                return reasons
            wait([request], _CANCEL_EVERY_S)

    def _cancel_unfinished(self) -> dict[str, str]:
        reasons = {}
        try:
            for snapshot in self._unfinished_snapshots():
                log.warning("cancelling snapshot %s, so that Nova thaws the guest", snapshot.id)
                self._workspace.temporaries.cancel_snapshot(snapshot.id)
                advice = self._cloud.cinder.explain_failure(snapshot.id)
                reasons[snapshot.volume_id] = f"was cancelled after {FREEZE_MAX_S} s to thaw the guest: {advice}"
        except Refused as error:
            raise ServerError(
                "its guest may still be frozen: run `openstack volume snapshot set --state error` on the unfinished "
                f"snapshots for {self._workspace.name}; {error}"
            ) from error
        return reasons

    def _unfinished_snapshots(self) -> list[Snapshot]:
        snapshots = self._cloud.cinder.list_own_snapshots()
        own = (snapshot for snapshot in snapshots if self._workspace.name in (snapshot.name or ""))
        return [snapshot for snapshot in own if snapshot.status == "creating"]

    def _fail_volumes(self, problems: Mapping[str, str]) -> None:
        """Raise DisksFailed if the snapshot of a saved volume has one of the `problems`, which are keyed by volume."""
        failed = [volume for volume in self._point.saved if volume.id in problems]
        if failed:
            raise DisksFailed(
                {volume.id: f"the snapshot of its {volume.title} {problems[volume.id]}" for volume in failed}
            )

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
            if error.status == 413:
                raise
            reason = f"its {volume.title} gets no snapshot: {error}"
            if error.status == 403:
                raise DisksFailed({volume.id: reason}) from error
            raise Interference(reason, volume.id) from error  # such as while it is attached, detached or extended

    def _wait_until_available(self) -> None:
        """Wait until the saved volumes' snapshots have ended. Raises DisksFailed for those that fail or take too
        long.
        """
        with suppress(TimedOut):
            for waited_s in self._workspace.poll():
                statuses = self._read_statuses()
                if "creating" not in statuses.values() or waited_s > _SNAPSHOT_MAX_S:
                    break
        problems = {}
        for volume_id, status in statuses.items():
            if status != "available":
                problem = f"has not ended within {waited_s:.0f} s" if status == "creating" else "has failed"
                problems[volume_id] = (
                    f"{problem}: {self._cloud.cinder.explain_failure(self._workspace.snapshots[volume_id])}"
                )
        self._fail_volumes(problems)

    def _read_statuses(self) -> dict[str, str | None]:
        """Return the status of each saved volume's snapshot. Raises Interference if another run takes snapshots too."""
        temporaries = self._workspace.temporaries
        snapshots = [snapshot for snapshot in temporaries.list_snapshots() if snapshot.server == self._server.id]
        if temporaries.names_in_use(snapshots) - {self._workspace.name}:
            raise Interference("another run backs it up at the same time")
        statuses = {snapshot.id: snapshot.status for snapshot in snapshots}
        return {volume_id: statuses.get(snapshot_id) for volume_id, snapshot_id in self._workspace.snapshots.items()}

    def _remove_unneeded(self) -> None:
        self._workspace.remove(lambda object_id: object_id not in self._workspace.snapshots.values())
