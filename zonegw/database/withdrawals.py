"""Withdrawals: images that an operator has deactivated for the clients of this zone only.

The registry is not involved, so they work during a partition. Only the operator removes a row. It outlasts even the
image's delete, which a restore of the registry may undo.
"""

from zonegw.database import schema
from zonegw.database.store import Txn
from zonegw.records import Image


def add(txn: Txn, uuid: str) -> None:
    txn.put_row(schema.WITHDRAWALS, uuid.encode(), True)


def remove(txn: Txn, uuid: str) -> None:
    txn.delete(schema.WITHDRAWALS, uuid.encode())


def has(txn: Txn, uuid: str) -> bool:
    return txn.get(schema.WITHDRAWALS, uuid.encode()) is not None


def uuids(txn: Txn) -> list[str]:
    return [key.decode() for key, _ in txn.scan(schema.WITHDRAWALS)]


def applied(txn: Txn, image: Image) -> Image:
    """Return the image as this zone's clients read it: deactivated if it is active but an operator has withdrawn it
    here.
    """
    if image["status"] == "active" and has(txn, image["uuid"]):
        return image | {"status": "deactivated"}
    return image
