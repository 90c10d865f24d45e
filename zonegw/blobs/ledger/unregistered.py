"""Tracks unregistered copies: data in this zone whose location or replication settings a restored registry has lost.

The image's row in `unseen` has the last version that referred to the data, and under `registered` the registry's
current version. The catalogue has the two merged. So clients list and download the image as before, and its delete
finds the data.
"""

from typing import Any, cast

from zonegw.blobs.hashes import sha512_of
from zonegw.blobs.keys import is_valid
from zonegw.blobs.ledger import deletion_status, owners
from zonegw.database import overlay, replicas, schema
from zonegw.database.catalogue import Catalogue, key_of
from zonegw.database.store import Txn
from zonegw.records import Image, Location, OverlayRow, UnseenRow

WITH_DATA = ("active", "deactivated")
_DATA_FIELDS = (
    "status",
    "size",
    "virtual_size",
    "checksum",
    "os_hash_algo",
    "os_hash_value",
    "disk_format",
    "container_format",
)


def row_of(txn: Txn, uuid: str) -> UnseenRow | None:
    """Return the image's row in the table `unseen` if it has copies that the registry has lost; otherwise None."""
    row = txn.row(schema.UNSEEN, key_of(uuid))
    return row if row is not None and "registered" in row else None


class Unregistered:
    """Records this zone's copies that a restored registry has lost, and keeps them visible in the catalogue."""

    def __init__(self, zone: str, catalogue: Catalogue) -> None:
        self._zone = zone
        self._catalogue = catalogue

    def merge_into(self, txn: Txn, image: Image, *, in_new_epoch: bool) -> Image:
        """Return an image from the registry as the catalogue should store it: with this zone's copies added that a
        restored registry has lost.

        Also creates, updates or deletes the record of these copies.
        """
        uuid = image["uuid"]
        row = row_of(txn, image["uuid"])
        trashed = txn.row(schema.GRAVES, key_of(uuid))
        if row is None and trashed is None and not in_new_epoch:
            return image
        known = self._catalogue.get_if_intact(txn, key_of(uuid))
        if known is not None and not in_new_epoch and known["revision"] > image["revision"]:
            return image  # the catalogue ignores it
        records = [row["image"]] if row else []
        if known is not None and in_new_epoch:
            records.append(_with_pending(txn, known))
        if trashed is not None and replicas.may_be_last(trashed["image"], self._zone):
            records.append(trashed["image"] | {"locations": trashed["locations"]})
        record = self._joined(txn, records)
        if record is not None and self._zone not in image.get("imported", ()) and self._lacks(image, record):
            self._note(txn, record, image)
            return self._merged(record, image) or image
        if row is not None:
            deletion_status.forget_unseen(txn, uuid)
        return image

    def note_missing(self, txn: Txn, image: Image) -> bool:
        """Keep a record of this zone's data of an image that the registry has lost, and return whether one was written.

        None is written if the image has no data here, or if a pending write will register them again.
        """
        is_being_sent = self._catalogue.pending_create(txn, image["uuid"]) is not None
        # The registry refuses the data of an undeleted image while it has the deleted one again.
        is_undeleted = any(
            is_valid(location["key"]) and owners.had_another(txn, location["key"]) for location in image["locations"]
        )
        if is_being_sent and not is_undeleted:
            return False
        return self.add(txn, _with_pending(txn, image), None)

    def add(self, txn: Txn, image: Image, registered: Image | None) -> bool:
        """Record the image's data in this zone as a copy that the registry's version, `registered`, lacks.

        Return False if the image has no such data here.
        """
        row = row_of(txn, image["uuid"])
        record = self._joined(txn, [image, row["image"]] if row else [image])
        if record is not None:
            if row and registered:
                registered = row["registered"]
            self._note(txn, record, registered)
            if registered or not self._catalogue.pending_create(txn, record["uuid"]):
                self._catalogue.replace(txn, record["uuid"], self._merged(record, registered))
        return record is not None

    def merge_into_deleted(self, txn: Txn, image: Image) -> Image:
        """Return a deleted image with this zone's locations added that the registry lacks, and drop their separate
        record.

        This includes a replicated copy whose registration was still a pending write.
        """
        row = row_of(txn, image["uuid"])
        records = [row["image"]] if row and _is_same(row["image"], image) else []
        if records:
            deletion_status.forget_unseen(txn, image["uuid"])
        if replicas.is_protected(image, self._zone):
            records.append(_with_pending(txn, image))
        record = self._joined(txn, records)
        return image if record is None else self._with_local_data(image, record, record["locations"])

    def remove(self, txn: Txn, row: UnseenRow) -> None:
        """Stop tracking an image or copy that is missing at the registry: delete its `unseen` row, and reset its
        catalogue entry to the registry's version.

        The caller decides what happens to the data.
        """
        deletion_status.forget_unseen(txn, row["image"]["uuid"])
        if "registered" in row and self._catalogue.get_if_intact(txn, key_of(row["image"]["uuid"])):
            self._catalogue.replace(txn, row["image"]["uuid"], row["registered"])

    def _note(self, txn: Txn, record: Image, registered: Image | None) -> None:
        row = row_of(txn, record["uuid"])
        since_us = row["since_us"] if row else self._catalogue.now_us()
        fate = row["fate"] if row else None
        deletion_status.note_unseen(
            txn, {"image": record, "since_us": since_us, "fate": fate, "registered": registered}
        )

    def _joined(self, txn: Txn, records: list[Image]) -> Image | None:
        """Merge versions of one image: return the first that has data, with this zone's locations from all versions.

        Returns None if the image owns no data here. Versions from this zone's unfinished import from Glance are
        skipped, because the import is repeated instead.
        """
        records = [
            version
            for version in records
            if version["status"] in WITH_DATA and self._zone not in version.get("imported", ())
        ]
        own: dict[str, Location] = {}
        for record in records:
            if not _is_same(records[0], record):
                continue
            for location in record["locations"]:
                is_here = (
                    location["zone"] == self._zone and location["status"] != "deleted" and is_valid(location["key"])
                )
                if (
                    is_here
                    and owners.owns(txn, record, location)
                    and txn.get(schema.GARBAGE, location["key"].encode()) is None
                ):
                    own.setdefault(location["key"], location)
        if not own:
            return None
        joined = records[0] | {"locations": [*own.values()]}
        joined.pop("imported", None)
        return joined

    def _lacks(self, image: Image, record: Image) -> bool:
        return not _is_same(record, image) or self._with_local_data(image, record, record["locations"]) != image

    def _merged(self, record: Image, registered: Image | None) -> Image | None:
        active = [location for location in record["locations"] if location["status"] == "active"]
        if not active or (registered is not None and not _is_same(record, registered)):
            return registered
        if registered is not None:
            return self._with_local_data(registered, record, active)
        # Every version of the registry is newer than this one.
        image: Image = record | {"version": 0, "revision": 0, "locations": active, "unregistered": True}
        return image if self._catalogue.shows(image) else None

    def _with_local_data(self, image: Image, record: Image, own: list[Location]) -> Image:
        """Return `image` with the `own` locations added, and with the data attributes and this zone's replication
        settings from `record` where `image` lacks them.
        """
        zone = self._zone
        named = {location["key"] for location in image["locations"]}
        image = image | {
            "locations": [*image["locations"], *(location for location in own if location["key"] not in named)]
        }
        if image["status"] not in WITH_DATA:
            fields = cast("dict[str, Any]", record)
            data_fields = {name: fields[name] for name in (*_DATA_FIELDS, "backup_of") if name in fields}
            image = cast("Image", {**image, **data_fields})
        is_protected = zone in replicas.of(image) and replicas.retention_s(image, zone) >= replicas.retention_s(
            record, zone
        )
        if zone in replicas.of(record) and not is_protected:
            zones = replicas.of(image) | {zone: replicas.of(record)[zone]}
            image["replication"] = image.get("replication", record["replication"]) | {"zones": zones}
        return image


def _with_pending(txn: Txn, image: Image) -> Image:
    """Return the image with its locations as they are after this zone's pending writes."""
    row: OverlayRow = txn.row(schema.OVERLAY, key_of(image["uuid"])) or overlay.empty()
    patched = image
    if not overlay.pending_create(row):
        for patch in row["patches"]:
            if patch["kind"] == "update":
                patched = overlay.patched(patched, patch)
    return image | {"locations": patched["locations"]}


def _is_same(record: Image, image: Image) -> bool:
    """Return whether two records with one UUID are the same image, judging by sha512, number and creation time.

    After a restore of the registry, an image may have another number, and any tenant can take its UUID.
    """
    has_other_data = len({sha512_of(record), sha512_of(image)} - {None}) > 1
    return not has_other_data and (record["number"] == image["number"] or record["created_at"] == image["created_at"])
