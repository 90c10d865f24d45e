"""Records prefetched copies: data of other zones' images that this zone has copied into a data store unrequested.

The zone's record is authoritative, not the registry's: an image can't have a location for every zone, and copies must
be added and removed during a partition. Each image version from the registry is merged with the record before it enters
the catalogue.
"""

from collections.abc import Iterator

from zonegw.database import schema
from zonegw.database.store import Txn
from zonegw.records import Image, Location, PrefetchedRow


def get(txn: Txn, uuid: str) -> PrefetchedRow | None:
    return txn.row(schema.PREFETCHED, uuid.encode())


def put(txn: Txn, uuid: str, row: PrefetchedRow) -> None:
    txn.put_row(schema.PREFETCHED, uuid.encode(), row)


def forget(txn: Txn, uuid: str) -> None:
    txn.delete(schema.PREFETCHED, uuid.encode())


def uuids(txn: Txn) -> Iterator[str]:
    return (key.decode() for key, _ in txn.scan(schema.PREFETCHED))


def location(txn: Txn, uuid: str) -> Location | None:
    """Return the location of this zone's prefetched copy of the image, or None.

    The result is also None if the copy's data were purged, or an undelete has given them to a new image.
    """
    row = get(txn, uuid)
    copy = row["location"] if row else None
    if not copy:
        return None
    owner = txn.row(schema.OWNERS, copy["key"].encode())
    return copy if owner and owner.get("uuid") == uuid else None


def in_zone(image: Image, zone: str | None) -> Location | None:
    return next((copy for copy in image["locations"] if copy["zone"] == zone and "prefetched" in copy), None)


def is_permanent(image: Image, copy: Location) -> bool:
    """Return whether the location is active and is not evicted when its zone needs space.

    A prefetched copy in the home zone is permanent: after a zone's retirement, the new home zone has no other original.
    """
    return copy["status"] == "active" and ("prefetched" not in copy or copy["zone"] == image["home_zone"])


def record_and_merge(txn: Txn, image: Image, zone: str) -> Image:
    """Record which prefetched location the registry lists for this zone, and return the image as `merged` does."""
    if (row := get(txn, image["uuid"])) is None:
        return image
    ordinary = {copy["key"] for copy in image["locations"] if copy["zone"] == zone and "prefetched" not in copy}
    if row["location"] and row["location"]["key"] in ordinary:  # it was offered to a restored registry
        forget(txn, image["uuid"])
    elif row["registered"] != in_zone(image, zone):
        put(txn, image["uuid"], row | {"registered": in_zone(image, zone)})
    return merged(txn, image, zone)


def merged(txn: Txn, image: Image, zone: str | None) -> Image:
    """Return the image with this zone's prefetched location taken from the zone's own record, not from the registry."""
    if image["size"] is None or (row := get(txn, image["uuid"])) is None:
        return image
    others = [copy for copy in image["locations"] if copy["zone"] != zone or "prefetched" not in copy]
    own = location(txn, image["uuid"])
    if own is None or any(copy["key"] == own["key"] for copy in others):
        return image | {"locations": others}
    # After a restore of the registry, another image may have the UUID.
    has_digest = image["os_hash_algo"] == "sha512"
    is_same = image["os_hash_value"] == own["sha512"] if has_digest else image["created_at"] == row["created_at"]
    return image | {"locations": [*others, own] if is_same else others}
