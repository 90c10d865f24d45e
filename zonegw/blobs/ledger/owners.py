"""Owners: which image each piece of this zone's data belongs to, as the zone itself has recorded it.

The registry's word is not enough to delete or to show data: who has a certificate can register an image with the key of
another one's data. A row is written with the data and deleted when they are listed as garbage. Data without a row (the
database was lost, and the data store was not) belong to the image that the registry names.

The sha512 that the zone has measured stays with the data until they are removed, whoever owns them. What a location
says never replaces it: another zone could put false data here, and register them with the sha512 of the true ones.
"""

from collections.abc import Iterable, Mapping
from typing import Any

from zonegw.blobs import keys
from zonegw.database.store import Txn
from zonegw.records import GarbageRow, Image, Location, OwnerRow

TABLE = "owners"
# Images that are remembered of those that had the same data, one after the other.
_BEFORE_MAX = 16
# Damaged objects have rows of the table `meta` between these keys.
_DAMAGED = b"damaged."
_DAMAGED_END = b"damaged/"


def record(txn: Txn, uuid: str, locations: Iterable[Location]) -> None:
    """Data of this zone belong to the image with this UUID from now on."""
    for location in locations:
        key = location["key"].encode()
        row: OwnerRow = {"uuid": uuid, "sha512": location["sha512"]}
        last: OwnerRow | None = txn.row(TABLE, key)
        if last is not None:
            row["sha512"] = row["sha512"] or last["sha512"]
            row["before"] = [one for one in (*last.get("before", ()), last["uuid"]) if one != uuid][-_BEFORE_MAX:]
        txn.put_row(TABLE, key, row)


def claim(txn: Txn, uuid: str, location: Location) -> None:
    """The same for a location that comes from the registry."""
    record(txn, uuid, [{**location, "sha512": measured(txn, location["key"]) or location["sha512"]}])


def restore(txn: Txn, uuid: str, key: str) -> None:
    """The registry says that the image has the data with this key, which are listed as garbage."""
    row: OwnerRow = {"uuid": uuid, "sha512": measured(txn, key)}
    txn.put_row(TABLE, key.encode(), row)


def forget(txn: Txn, key: str) -> None:
    """The data have become garbage."""
    txn.delete(TABLE, key.encode())
    txn.delete("meta", _DAMAGED + key.encode())


def note_checked(txn: Txn, key: str, sha512: str, *, is_damaged: bool) -> None:
    """The data were read, and had this sha512. Intact ones that had no digest keep it."""
    row: OwnerRow | None = txn.row(TABLE, key.encode())
    if row is not None and is_damaged:
        txn.put_row("meta", _DAMAGED + key.encode(), sha512)
    elif row is not None:
        txn.delete("meta", _DAMAGED + key.encode())
        txn.put_row(TABLE, key.encode(), row | {"sha512": row["sha512"] or sha512})


def expect(txn: Txn, key: str, sha512: str | None) -> None:
    """Replace what a check has measured of adopted data before they were compared with the hashes of their image."""
    txn.put_row(TABLE, key.encode(), txn.row(TABLE, key.encode()) | {"sha512": sha512})


def is_damaged(txn: Txn, key: str) -> bool:
    return txn.get("meta", _DAMAGED + key.encode()) is not None


def is_unreadable(txn: Txn, key: str) -> bool:
    """Whether the data are withheld because they can't be read, and not for their digest."""
    return is_refuted(txn, key, "")


def is_refuted(txn: Txn, key: str, sha512: str) -> bool:
    """Whether data with this sha512 were found to be damaged, maybe by a hash of another algorithm."""
    return bool(txn.row("meta", _DAMAGED + key.encode()) == sha512)


def damaged(txn: Txn) -> list[str]:
    """The keys of the objects that are withheld in their stores."""
    return [key.removeprefix(_DAMAGED).decode() for key, _ in txn.scan("meta", _DAMAGED, _DAMAGED_END)]


def next_key(txn: Txn, after: str) -> str | None:
    """The next key that has an owner."""
    return next((key.decode() for key, _ in txn.scan(TABLE, after.encode() + b"\x00") if key.isascii()), None)


def measured(txn: Txn, key: str) -> str | None:
    """The sha512 of the data with this key, which may be garbage; None if the zone hasn't recorded it."""
    row: OwnerRow | GarbageRow | None = txn.row(TABLE, key.encode()) or txn.row("garbage", key.encode())
    return None if row is None else row.get("sha512")


def describes(txn: Txn, location: Location, deposit: Mapping[str, Any]) -> bool:
    """Whether a location tells the truth about the data of a remote upload. If it doesn't, deleting its image would
    not remove them. Of an upload that a crash interrupted, size and sha512 are not known."""
    sha512 = measured(txn, location["key"])
    has_store = deposit.get("store", location["store"]) == location["store"]
    return has_store and sha512 in (None, location["sha512"]) and deposit.get("size", 0) in (0, location["size"])


def pass_on(txn: Txn, uuid: str, heir: str, locations: Iterable[Location]) -> None:
    """Of the data at these locations, what belonged to the first image belongs to the second from now on."""
    record(txn, heir, [location for location in locations if owner(txn, location["key"]) == uuid])


def owner(txn: Txn, key: str) -> str | None:
    """The UUID of the image that the data with this key belong to; None if the zone hasn't recorded it."""
    row: OwnerRow | None = txn.row(TABLE, key.encode())
    return None if row is None else row["uuid"]


def had_another(txn: Txn, key: str) -> bool:
    """Whether the data with this key belonged to another image before."""
    row: OwnerRow | None = txn.row(TABLE, key.encode())
    return row is not None and bool(row.get("before"))


def had_before(txn: Txn, uuid: str, key: str) -> bool:
    """Whether the data with this key belonged to the image before they passed to another one."""
    row: OwnerRow | None = txn.row(TABLE, key.encode())
    return row is not None and uuid in row.get("before", ())


def owns(txn: Txn, image: Image, location: Location) -> bool:
    """Whether the data at a location in this zone are the image's, and still those that the location describes."""
    if not location["key"]:  # an operator can register any key, and LMDB takes no empty one
        return False
    key = location["key"]
    row: OwnerRow | None = txn.row(TABLE, key.encode())
    if row is not None:
        is_measured_later = location["sha512"] is None and keys.is_adopted(key)
        return row["uuid"] == image["uuid"] and (row["sha512"] in (None, location["sha512"]) or is_measured_later)
    if "placed_by" in location and keys.is_adopted(key):  # another zone must not choose among a store's objects
        return False
    is_arriving = txn.get("uploads", key.encode()) is not None
    return not is_arriving and measured(txn, key) in (None, location["sha512"])
