"""Lists the servers' backups for `zonegw server`, including retained copies. It works without the registry."""

from collections.abc import Awaitable, Callable, Mapping
from typing import Any

import msgspec

from raftreg.listeners import responses, time_slices
from raftreg.model import holds, recovery_points
from raftreg.model.recovery_points import Places
from raftreg.model.server_description import DELETED, ancestors_in
from raftreg.model.server_disks import NOVA_REFUSAL
from zonegw.access.identity import Identity
from zonegw.access.ownership import require_owner
from zonegw.blobs import keys, places
from zonegw.blobs.ledger import owners, trash
from zonegw.blobs.stores import OwnStores
from zonegw.database import deleted_points, schema
from zonegw.database.catalogue import key_of
from zonegw.database.store import Txn
from zonegw.database.uuid_pages import uuids_after
from zonegw.errors import BadRequest, NotFound
from zonegw.images.images import Images
from zonegw.images.reads import is_uuid
from zonegw.records import Image, TrashRow
from zonegw.stores.interface import Cloning

_RULE = "operate_zone"
# Images that are read for a page.
_PAGE_IMAGES = 500
# With a description of its server, a backup takes up to 4 KiB of the response.
_PAGE_BYTES = _PAGE_IMAGES * 4096
# The longest value that Nova or a server's description puts into a property. Tenants can write far longer ones.
_VALUE_CHARS_MAX = 255
# A compute host may download the image hours after the request.
_LENT_US = 24 * 3600 * 1_000_000


def is_made_in(image: Image, zone: str) -> bool:
    """Return whether the image is a server's backup, and was made in `zone`."""
    is_backup = recovery_points.names_server(image) and recovery_points.server_of(image) is not None
    return is_backup and recovery_points.zone_of(image) == zone


def _is_held(image: Image, trashed: TrashRow | None) -> bool:
    is_backup = trashed is None and recovery_points.server_of(image) is not None
    return is_backup and bool(holds.holds_in(image["properties"]))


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
    of_operators = holds.PREFIX, holds.ROLLBACK_RESULT
    records = {name: value for name, value in image["properties"].items() if name.startswith(of_operators)}
    return msgspec.structs.asdict(recovery_points.backup_in(image)) | {
        "shared": recovery_points.sharing_storage(image, lambda zone: shared.get(zone, {})),
        "virtual_size": image["virtual_size"] or 0,
        "min_disk": image["min_disk"],
        "min_ram": image["min_ram"],
        "properties": {name: value[:_VALUE_CHARS_MAX] for name, value in properties.items()} | records,
    }


class Backups:
    """The use cases with which administrators list servers' backups and make retained copies bootable.

    `reaches(zone)` returns whether a gateway of that zone responds now.
    """

    def __init__(
        self, images: Images, kept: trash.Trash, reaches: Callable[[str], Awaitable[bool]], own: OwnStores
    ) -> None:
        self._own = own
        self._images = images
        self._trash = kept
        self._reaches = reaches

    async def page(
        self, who: Identity, zone: str | None, after: str | None, *, elsewhere: bool = False, only_held: bool = False
    ) -> dict[str, Any]:
        """Return one page of the backups that were made in `zone`, by default this zone.

        A page covers a fixed number of images after the UUID `after`, so it can be empty even if more pages follow.
        With `elsewhere`, it also names the servers of other zones' backups, so that a client can find relatives.
        With `only_held`, it has the held backups of all zones instead.
        """
        images = self._images
        images.policy.require(_RULE, who)
        if after is not None and not is_uuid(after):
            raise BadRequest(f"after must be the UUID of an image, not {after!r:.60}")
        await responses.reserve(_PAGE_BYTES)
        read = images.store.committed()
        images.require_catalogue(read)
        start = None if after is None else key_of(after)
        uuids = uuids_after(read, (schema.CATALOGUE, schema.OVERLAY, schema.GRAVES), start, _PAGE_IMAGES)
        shared = places.shared(read)
        backups = []
        other_servers = []
        for uuid in uuids:
            if time_slices.is_over():
                await time_slices.give_way()
                read = images.store.committed()
            image, trashed = self._read(read, uuid)
            if image is None:
                continue
            if _is_held(image, trashed) if only_held else is_made_in(image, zone or images.zone):
                if images.may_list(who, image):
                    backups.append(self._row(read, who, image, trashed, shared))
            elif elsewhere and (server := self._server_of(who, image)):
                other_servers.append(server)
        page = {"backups": backups, "next": uuids[-1] if len(uuids) == _PAGE_IMAGES else None}
        return page | {"elsewhere": other_servers} if elsewhere else page

    def _read(self, read: Txn, uuid: str) -> tuple[Image | None, TrashRow | None]:
        """Return an existing image, or its retained copy with its row in the trash.

        A deleted backup that any upload may evict is left out, since no restore could rely on it.
        """
        if image := self._images.catalogue.get_cached(read, uuid):
            return image, None
        if (trashed := self._trash.get(read, uuid)) and not self._trash.is_evictable(trashed):
            return trashed["image"] | {"locations": trashed["locations"]}, trashed
        return None, None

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
                image = recovery_points.as_claimed(image)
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

    def list_deleted(self, who: Identity, project: str, server: str) -> list[deleted_points.DeletedPoint]:
        """Return the deleted recovery points of a server in this zone, as far as they are remembered, newest first."""
        images = self._images
        images.policy.require(_RULE, who)
        return deleted_points.of_server(images.store.committed(), images.projects.inward(project), server)

    async def describe_clones(self, who: Identity, uuid: str) -> dict[str, Any]:
        """Return the IDs of a backup's clones in this zone's Ceph, and whether Nova has made the backup inside Ceph.

        `clones` is None unless this zone has a copy that Nova can clone. Raises NotFound and DataUnavailable.
        """
        images = self._images
        if not images.policy.allows(_RULE, who):  # like every route of an invisible image
            raise NotFound("only the zone's operators can see the clones of a backup")
        image = images.find(images.store.committed(), who, uuid)
        for location in image["locations"]:
            is_here = location["zone"] == images.zone and self._own.has(location["store"])
            store: object = self._own.get(location["store"]) if is_here else None
            if isinstance(store, Cloning) and image["disk_format"] == "raw" and keys.is_valid(location["key"]):
                clones = await store.list_clones(keys.name_of(location["key"]))
                return {"clones": clones, "made_in_place": keys.is_adopted(location["key"])}
        return {"clones": None, "made_in_place": False}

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
            until_ms = self._trash.clock.now_ms() + _LENT_US // 1000
            trash.grant_temporary_access(txn, trashed, images.catalogue.now_us() + _LENT_US, until_ms)
        await images.store.durable()
