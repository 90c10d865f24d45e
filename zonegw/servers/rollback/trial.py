"""Tries the overwrite of a volume on a temporary one, to find Cinder's refusals before a disk is changed.

No API shows the free space in Cinder's `image_conversion_dir`, and a failed overwrite may leave a volume half written.
Creating a volume from the backup would prove nothing, since Cinder may clone that without a download.
"""

import time
from collections.abc import Iterable
from contextlib import suppress

from zonegw.servers.adapters.cinder_records import CinderVolume, NewVolume
from zonegw.servers.adapters.cloud import Cloud
from zonegw.servers.backup.temporaries import RENEW_EVERY_S, RENEWED, Temporaries
from zonegw.servers.backup.volume_backup import REMOVAL_MAX_S
from zonegw.servers.errors import Refused, ServerError
from zonegw.servers.jobs import poll
from zonegw.servers.log import log
from zonegw.servers.restore.downloads import describe_space
from zonegw.servers.rollback.display import Display


class Trials:
    """The trial overwrites for one server, in the operator's project. Methods raise ServerError."""

    def __init__(
        self, cloud: Cloud, temporaries: Temporaries, server_id: str, timeout_s: int, display: Display
    ) -> None:
        self._cloud = cloud
        self._cinder = cloud.cinder
        self._server_id = server_id
        self._timeout_s = timeout_s
        self._display = display
        self._temporaries = temporaries
        self._tried_gib: dict[tuple[str, str], int] = {}
        """The largest backup that has passed, by volume type and availability zone."""

    def run(self, overwrites: Iterable[tuple[CinderVolume, str, int]]) -> None:
        """Try the largest backup for each volume type. `overwrites` have a volume, a backup's ID, and its GiB."""
        for volume, image_id, size_gib in sorted(overwrites, key=lambda overwrite: -overwrite[2]):
            backend = volume.volume_type, volume.availability_zone
            if size_gib > self._tried_gib.get(backend, 0):
                self._try(volume, image_id, size_gib)
                self._tried_gib[backend] = size_gib

    def _try(self, like: CinderVolume, image_id: str, size_gib: int) -> None:
        log.info("trying to overwrite a temporary volume with backup %s", image_id)
        self._display.begin(f"try an overwrite on a temporary volume ({size_gib} GiB)")
        self._temporaries.remove_abandoned(0)
        try:
            with self._temporaries.using_name(self._server_id) as name:
                new = NewVolume(
                    size_gib,
                    self._lease(),
                    name=name,
                    volume_type=like.volume_type,
                    availability_zone=like.availability_zone,
                )
                volume_id = self._cinder.create_volume(new, None)
                self._overwrite(volume_id, image_id, size_gib)
        finally:
            with suppress(Refused):  # the next backup run removes it
                self._temporaries.remove_abandoned(min(REMOVAL_MAX_S, self._timeout_s), name)

    def _overwrite(self, volume_id: str, image_id: str, size_gib: int) -> None:
        if self._await_idle(volume_id).status != "available":
            raise ServerError(f"Cinder can't create a temporary volume: {self._cinder.explain_failure(volume_id)}")
        self._cinder.reimage(volume_id, image_id, None)
        volume = self._await_idle(volume_id)
        if (volume.status, volume.image_id) != ("available", image_id):
            raise ServerError(
                f"Cinder could not overwrite a temporary volume with backup {image_id}: "
                f"{self._cinder.explain_failure(volume_id)}. It needs {describe_space(size_gib)}"
            )

    def _lease(self) -> dict[str, str]:
        return {RENEWED: str(int(self._cloud.now_s()))}

    def _await_idle(self, volume_id: str) -> CinderVolume:
        renewed_s = time.monotonic()
        for _ in poll(self._timeout_s):
            volume = self._cinder.get_volume(volume_id)
            if volume.status not in ("creating", "downloading"):
                return volume
            if time.monotonic() - renewed_s > RENEW_EVERY_S:
                renewed_s = time.monotonic()
                with suppress(Refused):
                    self._cinder.set_metadata(volume_id, self._lease(), None)
        raise ServerError(f"the temporary volume {volume_id} is still {volume.status} after --timeout")
