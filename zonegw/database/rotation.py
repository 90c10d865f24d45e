"""Rotation: tells whether a backup is deleted because this zone has made a newer one of its server.

The registry can't always tell: the newer one may be unfinished or parked, or be withdrawn from the queue by the next
rotation. A row of `meta` names the backup that was created last here, for each owner and server.
"""

from hashlib import blake2b

from zonegw.database import replicas
from zonegw.database.catalogue import Catalogue
from zonegw.database.store import Txn, pack
from zonegw.records import Image


def _key(image: Image) -> bytes:
    return b"newest." + blake2b(pack(replicas.series(image)), digest_size=12).digest()


def created(txn: Txn, image: Image) -> None:
    if image["properties"].get("image_type") == "backup" and replicas.is_backup(image):
        txn.put_row("meta", _key(image), image["uuid"])


def deleted(txn: Txn, catalogue: Catalogue, image: Image) -> bool:
    """Note that the image is deleted; returns whether its server has a newer backup."""
    newest: str | None = txn.row("meta", _key(image)) if replicas.is_backup(image) else None
    if newest is None:
        return False
    if newest != image["uuid"] and (other := catalogue.get(txn, newest)) is not None:
        return other["created_at"] >= image["created_at"]
    txn.delete("meta", _key(image))
    return False
