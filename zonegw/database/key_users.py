"""Records which images have named an encryption key, so that the key of a retained copy is never deleted.

The catalogue forgets a deleted image, although another zone may retain its data. These rows outlast the image. They are
removed with the key, or by `zonegw.sync.dead_rows` once no zone has the data of the key's only image.
"""

from raftreg.service.human_values import keystone_form
from zonegw.database import schema
from zonegw.database.store import Txn
from zonegw.records import KEY_PROPERTY, Image

# Two images suffice to show that a key is shared.
_USERS_MAX = 2


def record(txn: Txn, image: Image) -> None:
    """Record the image as a user of its encryption key, so that deleting another image doesn't delete that key.

    Only a key's first two users are recorded.
    """
    key = image["properties"].get(KEY_PROPERTY)
    if key is None or keystone_form(key) is None:
        return
    users = uuids(txn, key)
    if image["uuid"] not in users and len(users) < _USERS_MAX:
        txn.put_row(schema.KEY_USERS, _row_key(key), [*users, image["uuid"]])


def uuids(txn: Txn, key: str) -> list[str]:
    """Return the UUIDs of up to two images, live or deleted, that have used this encryption key."""
    return txn.row(schema.KEY_USERS, _row_key(key)) or []


def forget(txn: Txn, key: str) -> None:
    txn.delete(schema.KEY_USERS, _row_key(key))


def _row_key(key: str) -> bytes:
    return bytes.fromhex(keystone_form(key) or "")
