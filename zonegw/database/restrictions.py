"""Stores the last known restriction of each zone, so that it is also enforced in a partition and after a restart.

The records are rows of `meta`. They are read on each use, so they take effect at every gateway of a group.
"""

from raftreg.model.restrictions import NEVER_RESTRICTED, RestrictedZone, Restriction
from zonegw.database import schema
from zonegw.database.store import Txn
from zonegw.records import Position


def get(txn: Txn, zone: str) -> Restriction:
    return txn.row(schema.RESTRICTIONS, zone.encode()) or NEVER_RESTRICTED


def put(txn: Txn, zone: str, restriction: Restriction) -> None:
    txn.put_row(schema.RESTRICTIONS, zone.encode(), restriction)


def zones(txn: Txn) -> list[str]:
    """Return the zones that are restricted, or once were."""
    return [key.decode() for key, _ in txn.scan(schema.RESTRICTIONS)]


def restricted_zone(txn: Txn, zone: str) -> RestrictedZone | None:
    """Return the rights of `zone` if it is restricted, else None."""
    return RestrictedZone.of(zone, get(txn, zone)["projects"])


def of_catalogue(txn: Txn) -> Restriction:
    """Return the last restriction of this zone under which the catalogue had all of its images, and no others."""
    return txn.row(schema.CATALOGUE_RESTRICTION) or NEVER_RESTRICTED


def set_of_catalogue(txn: Txn, restriction: Restriction) -> None:
    txn.set_row(schema.CATALOGUE_RESTRICTION, restriction)


def is_changing(txn: Txn, zone: str) -> bool:
    """Return whether the catalogue of `zone` doesn't match the zone's latest list of projects yet."""
    return get(txn, zone) != of_catalogue(txn)


def complete_position(txn: Txn, position: Position) -> Position:
    """Return the feed position up to which the catalogue, which is at `position`, lacks no image.

    While a new list of projects is being applied, that is the position before the changefeed announced it.
    """
    before = txn.row(schema.BEFORE_NEW_LIST)
    return position if before is None else (before[0], before[1])


def spare_cached(txn: Txn, uuid: str) -> None:
    """Record that the cached data of an image must outlast its removal from the catalogue: they may be its last
    copy.
    """
    txn.put_row(schema.SPARED_CACHED, uuid.encode(), True)


def forbids_cached(txn: Txn, uuid: str) -> bool:
    """Return whether this zone's restriction requires it to drop the cached data of an image that its catalogue
    lacks.
    """
    return of_catalogue(txn)["projects"] is not None and txn.get(schema.SPARED_CACHED, uuid.encode()) is None
