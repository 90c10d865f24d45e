"""Rotation: tells whether a backup is deleted because this zone has made a newer one of its server.

The registry can't always tell: the newer one may be unfinished or parked, or be withdrawn from the queue by the next
rotation. A row of `meta` names the backup that was created last here, for each owner and server. Another row
leads from each backup to that one, since a user can remove the properties that name its server.
"""

from hashlib import blake2b
from uuid import UUID

from zonegw.database import replicas
from zonegw.database.catalogue import Catalogue
from zonegw.database.store import Txn, pack
from zonegw.records import Image


def _key(image: Image) -> bytes:
    return b"newest." + blake2b(pack(replicas.series(image)), digest_size=12).digest()


def _own_key(image: Image) -> bytes:
    return b"newest-of." + UUID(image["uuid"]).bytes


def created(txn: Txn, image: Image) -> None:
    if image["properties"].get("image_type") == "backup" and replicas.is_backup(image):
        txn.put_row("meta", _key(image), image["uuid"])
        txn.put("meta", _own_key(image), _key(image))


def deleted(txn: Txn, catalogue: Catalogue, image: Image) -> bool:
    """Note that the image is deleted; returns whether its server has a newer backup."""
    if (key := txn.get("meta", _own_key(image))) is not None:
        txn.delete("meta", _own_key(image))
    elif replicas.is_backup(image):
        key = _key(image)
    if key is None or (newest := txn.row("meta", key)) is None:
        return False
    if newest != image["uuid"] and (other := catalogue.get(txn, newest)) is not None:
        return other["created_at"] >= image["created_at"]
    txn.delete("meta", key)
    return False
