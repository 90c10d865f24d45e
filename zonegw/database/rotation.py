"""Detects backup rotation: the deletion of a backup after this zone has made a newer backup of the same server.

The registry can't always detect it: the newer backup may be unfinished or parked, or be withdrawn from the queue by the
next rotation. For each owner and server, a row of `meta` names the backup that was created last here. Each backup has a
row that points to its server's row, since a user can remove the properties that name the server.

A further row has the highest order value of this zone's backups, so that they stay in order when the clock goes back.
"""

from hashlib import blake2b

from raftreg.model import recovery_points
from zonegw.config.limits import ITEMS_MAX
from zonegw.database import schema
from zonegw.database.catalogue import Catalogue
from zonegw.database.catalogue_reads import key_of
from zonegw.database.store import Txn, pack
from zonegw.database.table import UuidKey
from zonegw.records import Image


def _server_key(image: Image) -> bytes:
    return blake2b(pack(recovery_points.series(image)), digest_size=12).digest()


def _backup_key(image: Image) -> UuidKey:
    return key_of(image["uuid"])


def _position(image: Image) -> dict[str, str]:
    """Return the backup's position among its server's backups, as the registry will derive it from the properties.

    It is computed here because the image may be pending, or have no data yet.
    """
    return recovery_points.claimed_position(image["properties"], image["created_at"])


def _order(image: Image) -> int:
    return int(_position(image).get("order", image["created_at"]))


def with_order(txn: Txn, properties: dict[str, str], now_us: int) -> dict[str, str]:
    """Return a new image's properties, with the property ORDER added if a backup needs it to sort after earlier
    backups.

    That happens after the clock was set back. ORDER is not added if the image has ITEMS_MAX properties already.
    """
    if not recovery_points.names_server({"properties": properties}) or len(properties) >= ITEMS_MAX:
        return properties
    highest = txn.row(schema.BACKUP_ORDER) or 0
    return properties | {recovery_points.ORDER: str(highest + 1)} if now_us < highest else properties


def record_order(txn: Txn, image: Image) -> None:
    """Update the highest sort order value of this zone's server backups with that of `image`, if it is such a backup.

    After the loss of the database, the images from the changefeed restore the value.
    """
    if recovery_points.names_server(image) and _order(image) > (txn.row(schema.BACKUP_ORDER) or 0):
        txn.set_row(schema.BACKUP_ORDER, _order(image))


def record_created(txn: Txn, image: Image) -> None:
    """Record a newly created image as the newest backup of its server, if it is a backup."""
    record_order(txn, image)
    if image["properties"].get("image_type") == "backup" and recovery_points.names_server(image):
        txn.put_row(schema.NEWEST_BACKUPS, _server_key(image), image["uuid"])
        txn.put(schema.BACKUP_SERIES, _backup_key(image), schema.NEWEST_BACKUPS.prefix + _server_key(image))


def is_same_point(image: Image, other: Image) -> bool:
    """Return whether two backups of a server are the same, or are disks of one recovery point."""
    return image["uuid"] == other["uuid"] or recovery_points.are_siblings(_position(image), _position(other))


def _is_newer(other: Image, image: Image) -> bool:
    return _order(other) >= _order(image) and not is_same_point(image, other)


def has_newer(txn: Txn, catalogue: Catalogue, image: Image) -> bool:
    """Return whether the backup that this zone made last of the image's server exists, and is newer than the image."""
    newest = txn.row(schema.NEWEST_BACKUPS, _server_key(image))
    other = None if newest is None else catalogue.get(txn, newest)
    return other is not None and _is_newer(other, image)


def record_deleted(txn: Txn, catalogue: Catalogue, image: Image) -> bool:
    """Remove the rotation records of a deleted image, and return whether this zone has a newer backup of its server.

    That backup may be unfinished. A backup of another disk of the same recovery point is not newer.
    """
    if (key := txn.get(schema.BACKUP_SERIES, _backup_key(image))) is not None:
        txn.delete(schema.BACKUP_SERIES, _backup_key(image))
        key = key.removeprefix(schema.NEWEST_BACKUPS.prefix)
    elif recovery_points.names_server(image):
        key = _server_key(image)
    newest = None if key is None else txn.row(schema.NEWEST_BACKUPS, key)
    if key is None or newest is None:
        return False
    other = None if newest == image["uuid"] else catalogue.get(txn, newest)
    if other is not None:
        return _is_newer(other, image)
    txn.delete(schema.NEWEST_BACKUPS, key)
    return False
