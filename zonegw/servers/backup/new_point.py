"""A recovery point while it is made: the names and properties of its images."""

from contextlib import suppress
from datetime import UTC, datetime

from raftreg.model import server_description, server_disks
from raftreg.model.server_description import BUILT_FROM, DESCRIBED, NAME
from zonegw.servers.cloud import GATEWAY, NOVA, Cloud, Document
from zonegw.servers.errors import Refused, ServerError
from zonegw.servers.model.description import Description, properties_of
from zonegw.servers.model.details import FORMAT, Details, fitting_pieces
from zonegw.servers.model.volumes import Volume, shares_of

# Nova's own rotation counts unfinished images as backups, and also runs after some failures.
_NEVER_ROTATE = 2**31 - 1


class NewPoint:
    """`kind` is the type of the backups. `images` has the IDs of those that were begun, the root disk first.

    An argument `volume` is one of `saved`, or None for a local root disk. Methods raise ServerError.
    """

    def __init__(self, cloud: Cloud, server: Document, kind: str, description: Description, details: Details) -> None:
        self._cloud, self._description, self._details = cloud, description, details
        self.server, self.kind, self.volumes = server, kind, details.volumes
        self.saved = [volume for volume in self.volumes if not volume.omitted]
        self.has_local_root = not any(volume.is_root for volume in self.volumes)
        self.taken_s, self.is_quiesced = cloud.now_s(), server["status"] == "SHUTOFF"
        self.images: list[str] = []
        self.notes: list[str] = []

    def name(self, volume: Volume | None) -> str:
        device = f" {volume.device:.8}" if volume else ""
        moment = datetime.fromtimestamp(self.taken_s, UTC)
        return f"{self.server['name'][: 200 - len(device)]}{device} {self.kind} {moment:%Y-%m-%d %H:%M}"

    def properties(self, volume: Volume | None) -> dict[str, str]:
        """For an image that is created now. Empty values replace those that it would inherit."""
        server, own = self.server, dict(server_disks.DEFAULTS)
        place = self.has_local_root + self.saved.index(volume) if volume else 0
        own[server_disks.DISK] = f"{place + 1}/{self.has_local_root + len(self.saved)}"
        own[server_disks.POINT] = server_description.described(server["id"], self.taken_s) if self.saved else ""
        own[server_disks.DISK_ID] = volume.disk_id if volume else ""
        if place:
            return own | {
                NAME: server["name"],
                DESCRIBED: server_description.described(server["id"], self._cloud.now_s()),
            }
        pieces, self.notes = fitting_pieces(self._details)
        if self.volumes and not pieces:
            raise ServerError("the list of its volumes is too large for a backup: shorten their names")
        self._description.details = FORMAT, len(pieces)
        own[server_disks.QUIESCED] = str(self.is_quiesced).lower()
        own[server_disks.SHARES] = shares_of(self.volumes)
        own[BUILT_FROM] = "" if volume else server["image"]["id"]
        return own | properties_of(server["id"], server["name"], self._description, self._cloud.now_s()) | pieces

    def ask_nova(self) -> None:
        """Begin the backup of the local root disk."""
        token = self._cloud.token_in(self.server["tenant_id"])
        request = {"name": self.name(None), "backup_type": self.kind, "rotation": _NEVER_ROTATE}
        body = {"createBackup": request | {"metadata": self.properties(None)}}
        self.images.append(
            self._cloud.ask(NOVA, "POST", f"servers/{self.server['id']}/action", body, token)["image_id"]
        )

    def discard(self) -> None:
        """Delete the images of a point with volumes that can't be completed. Rotation deletes what this misses."""
        for image in self.images if self.saved else ():
            with suppress(Refused):
                self._cloud.find(GATEWAY, f"v2/images/{image}", "DELETE")
