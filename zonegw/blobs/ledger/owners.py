"""The zone's own record of which image owns each data key, and of the data's measured sha512.

The registry's record is not enough to delete or to serve data: any holder of a certificate can register an image with
the key of another image's data. A row is written with the data, and deleted when they are listed as garbage. Data
without a row (the database was lost, but the data store was not) belong to the image that the registry names.

The sha512 that the zone has measured stays with the data until they are removed, even if their owner changes. A
location's sha512 never replaces it: another zone could upload forged data, and register them with the genuine sha512.
"""

from collections.abc import Iterable

from zonegw.blobs import keys
from zonegw.database import schema
from zonegw.database.store import Txn
from zonegw.records import Image, Location, OwnerRow, RemoteUploadRow

# The number of former owners that are remembered for a key.
_BEFORE_MAX = 16


def record(txn: Txn, uuid: str, locations: Iterable[Location]) -> None:
    """Record the image `uuid` as the owner of the data at these locations in this zone."""
    for location in locations:
        key = location["key"].encode()
        row: OwnerRow = {"uuid": uuid, "sha512": location["sha512"]}
        last = txn.row(schema.OWNERS, key)
        if last is not None:
            row["sha512"] = row["sha512"] or last["sha512"]
            former_owners = (*last.get("before", ()), last["uuid"])
            row["before"] = [former for former in former_owners if former != uuid][-_BEFORE_MAX:]
        txn.put_row(schema.OWNERS, key, row)


def claim(txn: Txn, uuid: str, location: Location) -> None:
    """Record the image `uuid` as the owner of a location from the registry, keeping any sha512 measured here."""
    record(txn, uuid, [{**location, "sha512": measured(txn, location["key"]) or location["sha512"]}])


def restore(txn: Txn, uuid: str, key: str) -> None:
    """Record the image `uuid` as the owner of data that are listed as garbage, because the registry reports so."""
    row: OwnerRow = {"uuid": uuid, "sha512": measured(txn, key)}
    txn.put_row(schema.OWNERS, key.encode(), row)


def forget(txn: Txn, key: str) -> None:
    """Delete the key's owner record and corruption mark, because its data have become garbage."""
    txn.delete(schema.OWNERS, key.encode())
    txn.delete(schema.CORRUPT_DATA, key.encode())


def note_checked(txn: Txn, key: str, sha512: str, *, is_damaged: bool) -> None:
    """Record the result of an integrity check, which measured `sha512`, by setting or clearing the corruption mark.

    Intact data without a recorded digest get this one. Keys without an owner are ignored.
    """
    row = txn.row(schema.OWNERS, key.encode())
    if row is not None and is_damaged:
        txn.put_row(schema.CORRUPT_DATA, key.encode(), sha512)
    elif row is not None:
        txn.delete(schema.CORRUPT_DATA, key.encode())
        txn.put_row(schema.OWNERS, key.encode(), row | {"sha512": row["sha512"] or sha512})


def replace_sha512(txn: Txn, key: str, sha512: str | None) -> None:
    """Overwrite the recorded sha512 of data that were adopted from another service.

    A check may have recorded a digest of corrupt data, before they were compared with the hashes of their image.
    """
    txn.put_row(schema.OWNERS, key.encode(), txn.required_row(schema.OWNERS, key.encode()) | {"sha512": sha512})


def is_damaged(txn: Txn, key: str) -> bool:
    return txn.get(schema.CORRUPT_DATA, key.encode()) is not None


def is_unreadable(txn: Txn, key: str) -> bool:
    """Return whether the data are marked corrupt because they can't be read, rather than for a wrong digest."""
    return is_refuted(txn, key, "")


def is_refuted(txn: Txn, key: str, sha512: str) -> bool:
    """Return whether the data are marked corrupt, and had this sha512 when they were marked.

    Measuring it again doesn't prove them intact: they may have failed a check against another hash of their image.
    """
    return txn.row(schema.CORRUPT_DATA, key.encode()) == sha512


def damaged(txn: Txn) -> list[str]:
    """Return the keys of the data that the ledger marks as corrupt."""
    return [key.decode() for key, _ in txn.scan(schema.CORRUPT_DATA)]


def next_key(txn: Txn, after: str) -> str | None:
    """Return the first data key after `after` that has an owner, or None at the end."""
    return next((key.decode() for key, _ in txn.scan_after(schema.OWNERS, after.encode()) if key.isascii()), None)


def measured(txn: Txn, key: str) -> str | None:
    """Return the sha512 that this zone has recorded for the key, even if it is garbage; None if there is none."""
    row = txn.row(schema.OWNERS, key.encode()) or txn.row(schema.GARBAGE, key.encode())
    return None if row is None else row.get("sha512")


def describes(txn: Txn, location: Location, deposit: RemoteUploadRow) -> bool:
    """Return whether a location's store, size and sha512 match `deposit`, the record of an upload from another zone.

    With a wrong location, deleting the image would not remove the data. If a crash interrupted the upload, its size and
    sha512 are unknown and not compared.
    """
    sha512 = measured(txn, location["key"])
    has_store = deposit.get("store", location["store"]) == location["store"]
    return has_store and sha512 in (None, location["sha512"]) and deposit.get("size", 0) in (0, location["size"])


def transfer_ownership(txn: Txn, uuid: str, heir: str, locations: Iterable[Location]) -> None:
    """Transfer the data at these locations to the image `heir`, as far as the image `uuid` owns them."""
    record(txn, heir, [location for location in locations if owner(txn, location["key"]) == uuid])


def owner(txn: Txn, key: str) -> str | None:
    """Return the UUID of the image that owns the key's data, or None if this zone has recorded no owner."""
    row = txn.row(schema.OWNERS, key.encode())
    return None if row is None else row["uuid"]


def had_another(txn: Txn, key: str) -> bool:
    """Return whether the key's data belonged to another image before their current owner."""
    row = txn.row(schema.OWNERS, key.encode())
    return row is not None and bool(row.get("before"))


def had_before(txn: Txn, uuid: str, key: str) -> bool:
    """Return whether the image `uuid` is among the last `_BEFORE_MAX` former owners of the key's data."""
    row = txn.row(schema.OWNERS, key.encode())
    return row is not None and uuid in row.get("before", ())


def owns(txn: Txn, image: Image, location: Location) -> bool:
    """Return whether the data at a location in this zone belong to `image`, and match the location's sha512.

    This consults only the ledger. Without an owner record, the location is trusted unless something contradicts it.
    """
    if not location["key"]:  # an operator can register any key, and LMDB takes no empty one
        return False
    key = location["key"]
    row = txn.row(schema.OWNERS, key.encode())
    if row is not None:
        is_measured_later = location["sha512"] is None and keys.is_adopted(key)
        return row["uuid"] == image["uuid"] and (row["sha512"] in (None, location["sha512"]) or is_measured_later)
    if "placed_by" in location and keys.is_adopted(key):  # another zone must not choose among a store's objects
        return False
    is_arriving = txn.get(schema.UPLOADS, key.encode()) is not None
    return not is_arriving and measured(txn, key) in (None, location["sha512"])
