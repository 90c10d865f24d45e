"""Updates the ledger when an image from the registry shows who owns data in this zone.

Another zone may have uploaded the data. Or an operator has restored an older database, which lists data as staged or
deleted that now belong to an image. So until the catalogue has caught up with the registry, every image that arrives
gets its data back. Data without an owner are removed only if the registry agrees (`zonegw.blobs.collector`).
"""

from functools import partial

from zonegw.blobs.keys import is_adopted, is_valid
from zonegw.blobs.ledger import owners
from zonegw.blobs.ledger.garbage import Garbage
from zonegw.blobs.ledger.staged import StagedData
from zonegw.database import prefetched, schema
from zonegw.database.catalogue import Catalogue
from zonegw.database.store import Txn
from zonegw.records import Image, Location


class Reclaim:
    """Records images that arrive from the registry as the owners of their data in this zone."""

    def __init__(self, zone: str, catalogue: Catalogue, garbage: Garbage, staged: StagedData) -> None:
        self._zone = zone
        self._catalogue = catalogue
        self._garbage = garbage
        self._staged = staged
        # Keys of adopted data that may lack hashes; `zonegw.data.late_hashes` takes them.
        self.adopted: set[str] = set()

    def note_named(self, txn: Txn, keys: list[str]) -> None:
        """Queue an image's data keys for hashing after the commit, if they refer to objects adopted from another
        service and are not marked corrupt.
        """
        if adopted := [key for key in keys if is_adopted(key) and not owners.is_damaged(txn, key)]:
            txn.after_commit(partial(self.adopted.update, adopted))

    def image_arrived(self, txn: Txn, uuid: str) -> None:
        """Update the owner records for an image that the registry has just sent, and that is now in the catalogue."""
        image = self._catalogue.registered(txn, uuid)
        if image is None:
            return
        for location in image["locations"]:
            if location["zone"] != self._zone or not is_valid(location["key"]):
                continue
            if "prefetched" in location and prefetched.get(txn, uuid) is None:  # the database was lost
                prefetched.put(
                    txn, uuid, {"location": location, "registered": location, "created_at": image["created_at"]}
                )
                self._claim_local_data(txn, image, location)
            elif "placed_by" in location:
                self._claim_remote_upload(txn, image, location)
            elif not self._garbage.has_caught_up() or self._is_newly_adopted(txn, location["key"]):
                self._claim_local_data(txn, image, location)
            self.note_named(txn, [location["key"]])

    @staticmethod
    def _is_newly_adopted(txn: Txn, key: str) -> bool:
        """Return whether `key` refers to an object adopted from another service that has no owner record yet.

        A takeover from Glance registers such data without the write queue.
        """
        return is_adopted(key) and owners.owner(txn, key) is None

    @staticmethod
    def _claim_remote_upload(txn: Txn, image: Image, location: Location) -> None:
        """Record `image` as the owner of another zone's upload, if the location is from that zone and matches the
        data.
        """
        key = location["key"].encode()
        deposit = txn.row(schema.DEPOSITS, key)
        if deposit and deposit["from"] == location.get("placed_by") and owners.describes(txn, location, deposit):
            txn.delete(schema.DEPOSITS, key)
            owners.claim(txn, image["uuid"], location)

    def _claim_local_data(self, txn: Txn, image: Image, location: Location) -> None:
        if owners.had_before(txn, image["uuid"], location["key"]):
            return  # the registry was restored, and has an image again that was deleted and undeleted since
        owners.claim(txn, image["uuid"], location)
        staged = self._staged.get(image["uuid"])
        if staged is not None and staged["key"] == location["key"]:
            self._staged.take(txn, image["uuid"])
