"""Lists the servers' backups for `zonegw server`, including retained copies. It works without the registry."""

import heapq
from collections.abc import Awaitable, Callable, Iterator, Mapping
from itertools import groupby, islice
from typing import Any, cast

import msgspec

from raftreg.model import recovery_points
from raftreg.model.recovery_points import Places
from raftreg.model.server_description import DELETED, ancestors_in
from raftreg.model.server_disks import NOVA_REFUSAL
from zonegw.access.identity import Identity
from zonegw.access.ownership import require_owner
from zonegw.blobs import places
from zonegw.blobs.ledger import owners, trash
from zonegw.database.catalogue import key_of
from zonegw.database.store import Txn, uuid_text
from zonegw.errors import BadRequest, NotFound
from zonegw.images.images import Images
from zonegw.images.reads import is_uuid
from zonegw.records import BackupOf, Image, TrashRow

_RULE = "operate_zone"
# Images that are read for a page. No other request runs meanwhile.
_PAGE_IMAGES = 500
# The longest value that Nova or a server's description puts into a property. Tenants can write far longer ones.
_VALUE_CHARS_MAX = 255
# A compute host may download the image hours after the request.
_LENT_US = 24 * 3600 * 1_000_000


def is_made_in(image: Image, zone: str) -> bool:
    """Return whether the image is a server's backup, and was made in `zone`."""
    is_backup = recovery_points.names_server(image) and recovery_points.server_of(image) is not None
    return is_backup and recovery_points.zone_of(image) == zone


def row_of(image: Image, readable: Mapping[str, str], shared: Mapping[str, Places]) -> dict[str, Any]:
    """Build a backup's entry in the list of backups. `readable` holds the properties that the caller may see."""
    properties = {
        name: value
        for name, value in readable.items()
        if name.startswith("server_") or name in ("instance_uuid", "backup_type", "hw_disk_bus")
    }
    if (note := recovery_points.deletion_note(image)) or DELETED in properties:
        properties[DELETED] = note
    if refusal := image["properties"].get(NOVA_REFUSAL):
        properties[NOVA_REFUSAL] = refusal
    return msgspec.structs.asdict(recovery_points.backup_in(image)) | {
        "shared": recovery_points.sharing_storage(image, lambda zone: shared.get(zone, {})),
        "virtual_size": image["virtual_size"] or 0,
        "min_disk": image["min_disk"],
        "min_ram": image["min_ram"],
        "properties": {name: value[:_VALUE_CHARS_MAX] for name, value in properties.items()},
    }


def _as_claimed(image: Image) -> Image:
    """Return the image with `backup_of` derived from its properties, for a backup that the registry has yet to accept.

    Without that, the backup of one of several disks would look like a backup of the whole server.
    """
    project, server = recovery_points.series(image)
    position = recovery_points.claimed_position(image["properties"], image["created_at"])
    claimed = cast("BackupOf", {"server": server, "project": project, **position})
    return image | {"backup_of": image.get("backup_of") or claimed}


class Backups:
    """The use cases with which administrators list servers' backups and make retained copies bootable.

    `reaches(zone)` returns whether a gateway of that zone responds now.
    """

    def __init__(self, images: Images, kept: trash.Trash, reaches: Callable[[str], Awaitable[bool]]) -> None:
        self._images = images
        self._trash = kept
        self._reaches = reaches

    def page(self, who: Identity, zone: str | None, after: str | None, *, elsewhere: bool = False) -> dict[str, Any]:
        """Return one page of the backups that were made in `zone`, by default this zone.

        A page covers a fixed number of images after the UUID `after`, so it can be empty even if more pages follow.
        With `elsewhere`, it also names the servers of other zones' backups, so that a client can find relatives.
        """
        images = self._images
        read = self._images.store.committed()
        images.policy.require(_RULE, who)
        if after is not None and not is_uuid(after):
            raise BadRequest(f"after must be the UUID of an image, not {after!r:.60}")
        images.require_catalogue(read)
        start = b"" if after is None else key_of(after) + b"\0"
        tables = ("catalogue", "overlay", "graves")
        keys = heapq.merge(*((key for key, _ in read.scan(table, start)) for table in tables))
        uuids = [uuid_text(key) for key, _ in islice(groupby(keys), _PAGE_IMAGES)]
        shared = places.shared(read)
        backups = []
        other_servers = []
        for image, trashed in self._read(read, uuids):
            if is_made_in(image, zone or images.zone):
                if images.may_list(who, image):
                    backups.append(self._row(read, who, image, trashed, shared))
            elif elsewhere and (server := self._server_of(who, image)):
                other_servers.append(server)
        page = {"backups": backups, "next": uuids[-1] if len(uuids) == _PAGE_IMAGES else None}
        return page | {"elsewhere": other_servers} if elsewhere else page

    def _read(self, read: Txn, uuids: list[str]) -> Iterator[tuple[Image, TrashRow | None]]:
        """Yield each existing image, and each retained copy with its row in the trash."""
        for uuid in uuids:
            if image := self._images.catalogue.get(read, uuid):
                yield image, None
            elif trashed := self._trash.get(read, uuid):
                yield trashed["image"] | {"locations": trashed["locations"]}, trashed

    def _server_of(self, who: Identity, image: Image) -> dict[str, Any] | None:
        """Return the server, with its zone and ancestors, if the image is a root disk's backup that `who` may list."""
        server = recovery_points.server_of(image) if recovery_points.names_server(image) else None
        if server is None or recovery_points.disk_of(image)[0] != 1 or not self._images.may_list(who, image):
            return None
        return {
            "server": server[0],
            "project": self._images.projects.outward(server[1]),
            "zone": recovery_points.zone_of(image),
            "ancestors": ancestors_in(self._images.readable(who, image)["properties"], image["created_at"] / 1e6),
        }

    def _row(
        self, read: Txn, who: Identity, image: Image, trashed: TrashRow | None, shared: Mapping[str, Places]
    ) -> dict[str, Any]:
        if trashed is None:
            registered = self._images.catalogue.registered(read, image["uuid"])
            if not registered or not registered["size"]:
                image = _as_claimed(image)
        intact = [location for location in image["locations"] if not owners.is_damaged(read, location["key"])]
        intact = [
            location
            for location in intact
            if location["zone"] != self._images.zone or owners.owns(read, image, location)
        ]
        outward = self._images.projects.outward
        properties = self._images.readable(who, image)["properties"]
        row = row_of(image | {"locations": intact}, properties, shared)
        kept = None
        if trashed is not None:
            kept = "last" if trash.is_last(trashed) else "delay"
        return row | {"project": outward(row["project"]), "owner": outward(row["owner"]), "kept": kept}

    async def is_alive(self, who: Identity, zone: str) -> bool:
        self._images.policy.require(_RULE, who)
        return zone == self._images.zone or await self._reaches(zone)

    async def grant_temporary_access(self, who: Identity, uuid: str) -> None:
        """Let the project of a deleted backup boot the retained copy by its UUID for one day.

        The copy's retention period doesn't change. Raises NotFound or Forbidden.
        """
        images = self._images
        with images.store.transaction() as txn:
            trashed = self._trash.get(txn, uuid) if is_uuid(uuid) and images.policy.allows(_RULE, who) else None
            if (
                trashed is None
                or recovery_points.server_of(trashed["image"]) is None
                or not images.may_list(who, trashed["image"])
            ):
                raise NotFound(f"this zone has no retained copy of a deleted backup {uuid:.60} that you may use")
            require_owner(_RULE, who, trashed["image"])
            trash.grant_temporary_access(txn, trashed, images.catalogue.now_us() + _LENT_US)
        await images.store.durable()
