"""Prefetched copies: data of other zones' images that this zone has put into a store of its own accord.

The zone's record decides, not the registry's: an image has too few locations for all zones, and a copy must come and
go during a partition. Each version from the registry is merged with the record before it enters the catalogue.
"""

from collections.abc import Iterator
from typing import TypedDict

from zonegw.database.listing import successor
from zonegw.database.store import Txn
from zonegw.records import Image, Location

_ROWS = b"prefetched."


class Row(TypedDict):
    """`location` is None after the copy was removed. `registered` is what the registry has in its place."""

    location: Location | None
    registered: Location | None
    created_at: int


def get(txn: Txn, uuid: str) -> Row | None:
    row: Row | None = txn.row("meta", _ROWS + uuid.encode())
    return row


def put(txn: Txn, uuid: str, row: Row) -> None:
    txn.put_row("meta", _ROWS + uuid.encode(), row)


def forget(txn: Txn, uuid: str) -> None:
    txn.delete("meta", _ROWS + uuid.encode())


def uuids(txn: Txn) -> Iterator[str]:
    return (key.removeprefix(_ROWS).decode() for key, _ in txn.scan("meta", _ROWS, successor(_ROWS)))


def location(txn: Txn, uuid: str) -> Location | None:
    """The copy, unless its data were purged, or have passed to an undeleted image."""
    at = row["location"] if (row := get(txn, uuid)) else None
    return at if at and (txn.row("owners", at["key"].encode()) or {}).get("uuid") == uuid else None


def in_zone(image: Image, zone: str | None) -> Location | None:
    return next((at for at in image["locations"] if at["zone"] == zone and "prefetched" in at), None)


def is_permanent(image: Image, at: Location) -> bool:
    """Whether the location stays when its zone needs space. After a retirement, the new home has no other original."""
    return at["status"] == "active" and ("prefetched" not in at or at["zone"] == image["home_zone"])


def arriving(txn: Txn, image: Image, zone: str) -> Image:
    """Note what the registry's image says of the copy; returns it `merged`."""
    if (row := get(txn, image["uuid"])) is None:
        return image
    ordinary = {at["key"] for at in image["locations"] if at["zone"] == zone and "prefetched" not in at}
    if row["location"] and row["location"]["key"] in ordinary:  # it was offered to a restored registry
        forget(txn, image["uuid"])
    elif row["registered"] != in_zone(image, zone):
        put(txn, image["uuid"], row | {"registered": in_zone(image, zone)})
    return merged(txn, image, zone)


def merged(txn: Txn, image: Image, zone: str | None) -> Image:
    """The image with the zone's prefetched copy as the zone knows it."""
    if image["size"] is None or (row := get(txn, image["uuid"])) is None:
        return image
    others = [at for at in image["locations"] if at["zone"] != zone or "prefetched" not in at]
    own = location(txn, image["uuid"])
    if own is None or any(at["key"] == own["key"] for at in others):
        return image | {"locations": others}
    # After a restore of the registry, another image may have the UUID.
    has_digest = image["os_hash_algo"] == "sha512"
    is_same = image["os_hash_value"] == own["sha512"] if has_digest else image["created_at"] == row["created_at"]
    return image | {"locations": [*others, own] if is_same else others}
