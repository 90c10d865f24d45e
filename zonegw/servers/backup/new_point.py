"""The names and properties of the images of a new recovery point."""

from contextlib import suppress
from datetime import UTC, datetime

from raftreg.model import server_description, server_disks
from raftreg.model.server_description import BUILT_FROM, DESCRIBED, NAME, PARTIAL
from zonegw.servers.adapters.cloud import Cloud
from zonegw.servers.adapters.nova_records import Server
from zonegw.servers.backup.free_text import TextFilter
from zonegw.servers.errors import Refused, ServerError
from zonegw.servers.model.description import Description, properties_of
from zonegw.servers.model.details import UNATTACHED_FORMAT, Details, fitting_pieces
from zonegw.servers.model.volumes import Volume, failed_among, shares_of

# With the type and the time, an image's name stays within 255 characters.
_DISK_NAME_CHARS_MAX = 200


class NewPoint:
    """A recovery point that is being made. `kind` is the type of its backups.

    Without `saves_root`, it gets only images of the data volumes, and can't restore the server.
    A method's `volume` is one of `saved`, or None for a local root disk. Methods raise ServerError.
    """

    def __init__(
        self,
        cloud: Cloud,
        server: Server,
        kind: str,
        description: Description,
        details: Details,
        *,
        saves_root: bool = True,
        text_filter: TextFilter | None = None,
    ) -> None:
        self._cloud = cloud
        self._description = description
        self._details = details
        self._text_filter = text_filter or TextFilter()
        self.server = server
        self.has_server = not description.unattached
        self.kind = kind
        self.volumes = details.volumes
        self.saved = [volume for volume in self.volumes if not volume.omitted]
        self.has_local_root = not any(volume.is_root for volume in self.volumes)
        self.saves_root = saves_root
        self.taken_s = cloud.now_s()
        self.is_quiesced = server.status == "SHUTOFF"
        self.images: list[str] = []
        """The IDs of the images that were begun, in the order of the disks."""
        self.notes: list[str] = []

    def name(self, volume: Volume | None) -> str:
        device = f" {volume.device:.8}" if volume and self.has_server else ""
        server_name = self.server.name[: _DISK_NAME_CHARS_MAX - len(device)]
        return f"{server_name}{device} {self.kind} {datetime.fromtimestamp(self.taken_s, UTC):%Y-%m-%d %H:%M}"

    def properties(self, volume: Volume | None) -> dict[str, str]:
        """Return the properties for a disk's image that is created now. Empty values replace inherited ones."""
        data_volumes = [saved for saved in self.saved if not saved.is_root]
        number = 2 + data_volumes.index(volume) if volume and not volume.is_root else 1
        properties = server_disks.DEFAULTS | {
            server_disks.DISK: f"{number}/{1 + len(data_volumes)}",
            server_disks.POINT: server_description.described(self.server.id, self.taken_s) if self.saved else "",
            server_disks.DISK_ID: volume.disk_id if volume else "",
        }
        if number == 1:
            properties |= self._root_properties()
        else:
            properties[NAME] = self.server.name
            properties[DESCRIBED] = server_description.described(self.server.id, self._cloud.now_s())
        if failed_among(self.volumes) or not self.saves_root:
            properties[PARTIAL] = properties[DESCRIBED]
        return properties

    def _root_properties(self) -> dict[str, str]:
        server = self.server
        pieces, notes = fitting_pieces(self._text_filter.details(self._details))
        if self.volumes and not pieces:
            raise ServerError("the list of its volumes is too large for a backup: shorten their names")
        self.notes += [note for note in notes if note not in self.notes]
        details_format = self._details.format if self.has_server else UNATTACHED_FORMAT
        self._description.details = details_format, len(pieces)
        return {
            server_disks.QUIESCED: str(self.is_quiesced).lower(),
            server_disks.SHARES: shares_of(self.volumes),
            BUILT_FROM: server.image.id if server.image and self.has_local_root else "",
            **properties_of(
                server.id, server.name, self._text_filter.description(self._description), self._cloud.now_s()
            ),
            **pieces,
        }

    def begin_local_root(self) -> None:
        """Have Nova begin the backup of the local root disk."""
        token = self._cloud.keystone.token(self.server.project)
        image_id = self._cloud.nova.create_backup(
            self.server.id, self.name(None), self.kind, self.properties(None), token
        )
        self.images.append(image_id)

    def discard(self) -> None:
        """Delete the images of a point that can't be completed. Rotation deletes what this misses."""
        for image_id in self.images:
            with suppress(Refused):
                self._cloud.gateway.delete_image(image_id)
