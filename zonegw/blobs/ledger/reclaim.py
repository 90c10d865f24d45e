"""Reclaim: notes which image has certain data of this zone, if only the registry knows that.

Another zone may have put them here. Or an operator has put back an older copy of the database: some data that it lists
as staged or deleted belong to an image by now. So until the catalogue has caught up with the registry, every image that
arrives gets its data back. What has no owner any more is removed only if the registry agrees
(`zonegw.blobs.collector`).
"""

from functools import partial
from typing import cast

from zonegw.blobs.keys import is_adopted, is_valid
from zonegw.blobs.ledger import owners
from zonegw.blobs.ledger.garbage import Garbage
from zonegw.blobs.ledger.staged import StagedData
from zonegw.database import prefetched
from zonegw.database.catalogue import Catalogue
from zonegw.database.store import Txn
from zonegw.records import Image, Location


class Reclaim:
    """Gives data back to their images."""

    def __init__(self, zone: str, catalogue: Catalogue, garbage: Garbage, staged: StagedData) -> None:
        self._zone = zone
        self._catalogue = catalogue
        self._garbage = garbage
        self._staged = staged
        # Keys of adopted data that may lack hashes; `zonegw.data.late_hashes` takes them.
        self.adopted: set[str] = set()

    def note_named(self, txn: Txn, keys: list[str]) -> None:
        """An image has the data with these keys."""
        if adopted := [key for key in keys if is_adopted(key) and not owners.is_damaged(txn, key)]:
            txn.after_commit(partial(self.adopted.update, adopted))

    def image_arrived(self, txn: Txn, uuid: str) -> None:
        """The registry has sent this image, which is in the catalogue now."""
        image = self._catalogue.registered(txn, uuid)
        for location in image["locations"] if image is not None else ():
            if location["zone"] != self._zone or not is_valid(location["key"]):
                continue
            if image and "prefetched" in location and prefetched.get(txn, uuid) is None:  # the database was lost
                prefetched.put(
                    txn, uuid, {"location": location, "registered": location, "created_at": image["created_at"]}
                )
                self._here(txn, image, location)
            elif "placed_by" in location:
                self._deposited(txn, cast("Image", image), location)
            elif not self._garbage.has_caught_up() or self._is_newly_adopted(txn, location["key"]):
                self._here(txn, cast("Image", image), location)
            self.note_named(txn, [location["key"]])

    @staticmethod
    def _is_newly_adopted(txn: Txn, key: str) -> bool:
        """A takeover registers data without the write-ahead queue."""
        return is_adopted(key) and owners.owner(txn, key) is None

    @staticmethod
    def _deposited(txn: Txn, image: Image, location: Location) -> None:
        """Another zone has put the data here, and decides which image gets them."""
        key = location["key"].encode()
        deposit = txn.row("deposits", key)
        if deposit and deposit["from"] == location.get("placed_by") and owners.describes(txn, location, deposit):
            txn.delete("deposits", key)
            owners.claim(txn, image["uuid"], location)

    def _here(self, txn: Txn, image: Image, location: Location) -> None:
        if owners.had_before(txn, image["uuid"], location["key"]):
            return  # the registry was restored, and has an image again that was deleted and undeleted since
        owners.claim(txn, image["uuid"], location)
        staged = self._staged.get(image["uuid"])
        if staged is not None and staged["key"] == location["key"]:
            self._staged.take(txn, image["uuid"])
