"""Undelete: create a new image from the metadata and the data of a deleted one, while its data are in the trash.

The registry never reuses the number and the UUID of a deleted image, so the new image gets its own. Its property
`undeleted_from` names the deleted one. The data keep their keys and are not copied. The new image keeps the creation
time, by which backup rotation sorts it. A replicated copy keeps its retention period and its rules.
"""

from typing import Any, Final, cast
from uuid import uuid4

from raftreg.model import recovery_points
from zonegw.access.identity import Identity
from zonegw.blobs.deletions import Deletions
from zonegw.blobs.ledger import deletion_status, owners
from zonegw.blobs.ledger.garbage import Garbage
from zonegw.blobs.ledger.trash import Trash
from zonegw.blobs.stores import OwnStores
from zonegw.database import replicas
from zonegw.database.store import Txn
from zonegw.errors import Conflict, Degraded, NotFound
from zonegw.images.attributes import DEFAULTS
from zonegw.images.images import Images
from zonegw.images.sizes import check_growth
from zonegw.images.writes import Changes, Request
from zonegw.records import Attributes, Image, Location, MemberChange, TrashRow, Undeleted, key_to_delete

PROPERTY = "undeleted_from"
PURGED = "an operator has purged it"
_OF_THE_DATA: Final = ("size", "virtual_size", "checksum", "os_hash_algo", "os_hash_value")


class Undelete:
    """Restores deleted images from the trash, or purges them from it."""

    def __init__(self, images: Images, trash: Trash, deletions: Deletions, own: OwnStores, garbage: Garbage) -> None:
        self._images = images
        self._trash = trash
        self._deletions = deletions
        self._own = own
        self._garbage = garbage

    async def undelete(self, uuid: str) -> Image:
        """Create a new image from the deleted image `uuid` in the trash, and return it.

        Raises NotFound, or Conflict if the data are gone, corrupt or owned by an existing image. If the registry may
        know of the data, raises Degraded until the gateway has caught up with it, because this database may be an older
        copy that lacks an earlier undelete.
        """
        locations = self._trashed(self._images.store.read(), uuid)["locations"]
        if not (
            self._garbage.has_caught_up() or all(self._garbage.is_unsent(location["key"]) for location in locations)
        ):
            raise Degraded(
                "the gateway has not caught up with the registry since it was started: undelete the image after that"
            )
        found = [
            location
            for location in locations
            if await self._own.find_in(location["store"], location["key"]) is not None
        ]
        with self._images.store.transaction(grows=True) as txn:
            trashed = self._trashed(txn, uuid)
            if self._images.catalogue.get(txn, uuid) is not None:
                raise Conflict(f"image {uuid} exists: the registry was restored to a time before the delete")
            own = [location for location in found if owners.owns(txn, trashed["image"], location)]
            if not own:
                raise Conflict(
                    f"the data of image {uuid} are gone, or another image has them: nothing is left to undelete"
                )
            own = [location for location in own if not owners.is_damaged(txn, location["key"])]
            if not own:
                raise Conflict(
                    f"the data of image {uuid} are corrupt here: undelete it in another zone, or save what is left of "
                    "a deduplicated image with `zonegw data extract`"
                )
            image, position = self._create(txn, trashed["image"], [_own(location) for location in own])
            number = trashed["image"]["number"]
            self._deletions.confirm(txn, number)
            if number is not None and key_to_delete(image["properties"]):
                # After the confirmation, another zone deletes the encryption key unless it knows the new image.
                deletion_status.note_undeleted(txn, number, image["uuid"])
            self._trash.remove(txn, trashed)
        await self._images.settle(image, position)
        return image

    async def purge(self, uuid: str) -> TrashRow:
        """Remove a deleted image's data before their retention period ends, and return its former trash entry."""
        with self._images.store.transaction() as txn:
            trashed = self._trashed(txn, uuid)
            self._deletions.purge(txn, trashed, PURGED)
        await self._images.store.durable()
        return trashed

    def _trashed(self, txn: Txn, uuid: str) -> TrashRow:
        trashed = self._trash.get(txn, uuid)
        if (
            trashed is None
            and self._images.catalogue.has_pending(txn, uuid)
            and not self._images.catalogue.get(txn, uuid)
        ):
            raise NotFound(f"the registry has not confirmed the delete of image {uuid} yet: try again after that")
        if trashed is None:
            raise NotFound(
                f"no data of a deleted image {uuid} are kept here: see `zonegw data deleted list`, also in the zones "
                "that had a copy"
            )
        return trashed

    def _create(self, txn: Txn, deleted: Image, own: list[Location]) -> tuple[Image, int]:
        images = self._images
        fields = cast("dict[str, Any]", deleted)
        attributes = cast("Attributes", {name: fields[name] for name in DEFAULTS})
        properties = deleted["properties"] | {PROPERTY: deleted["uuid"]}
        check_growth(deleted, deleted | {"properties": properties})
        request = Request(Identity("operator", deleted["owner"] or "", frozenset({"admin"})))
        image = images.append_create(txn, request, str(uuid4()), attributes, properties, deleted["tags"], like=deleted)
        protection: Undeleted | None = None
        if images.zone in replicas.of(deleted):
            protection = {
                "origin": recovery_points.origin(deleted),
                "keep_s": replicas.retention_s(deleted, images.zone),
            }
        position = images.append_update(
            txn, request, image, self._changes(deleted), add_locations=own, conditional=False, undeleted=protection
        )
        if deleted["status"] == "deactivated":
            position = images.append_update(txn, request, image, Changes({"status": "deactivated"}), conditional=False)
        return image, position

    @staticmethod
    def _changes(deleted: Image) -> Changes:
        data: dict[str, Any] = {name: deleted[name] for name in _OF_THE_DATA if deleted[name] is not None}
        members: dict[str, MemberChange] = {
            project: {"status": member["status"], "can_share": member["can_share"]}
            for project, member in deleted["members"].items()
        }
        return Changes({"status": "active"} | data, set_members=members)


def _own(location: Location) -> Location:
    """Return the location as this zone's own active copy, even if another zone or prefetch stored the data."""
    fields = {name: value for name, value in location.items() if name not in ("placed_by", "prefetched")}
    return cast("Location", fields | {"status": "active"})
