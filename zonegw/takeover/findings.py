"""Stores the decisions of a migration from Glance, and defines the problem messages that its commands share."""

import hashlib

import orjson

from zonegw.database import schema
from zonegw.database.store import Txn
from zonegw.takeover.documents import Document

CHOOSE = (
    "`zonegw glance export` brings this zone's version to Glance, `import --image UUID --replace` takes Glance's, and "
    "--waive leaves both as they are"
)
NO_DATA = (
    "Glance has no data for it at this address: import it with --endpoint from the machine of Glance that has them, "
    "import it in the zone whose store has them, delete it, or give its data up with --waive"
)
_EMPTY_MD5 = hashlib.md5(usedforsecurity=False).hexdigest()


def wrong_hash(store: str) -> str:
    return (
        f"its data in store {store} don't have the image's hash, and are marked corrupt: restore them and run "
        "`zonegw data scrub`, accept them with `zonegw glance import --image UUID --accept-data`, or give them up "
        "with --waive"
    )


def under_way(status: str) -> str:
    return (
        f"it is {status} in the frozen Glance: import again when that has ended. If it never ends, delete the image "
        "here and have its owner upload it again, or give it up with --waive"
    )


def deleted_and_changed(*, is_sure: bool) -> str:
    """Return the message for an image that was deleted here and that Glance has, or may have, changed since.

    The change is uncertain if the registry has no fingerprint of the deleted image.
    """
    return (
        f"it was deleted here, and Glance {'has' if is_sure else 'may have'} changed it since: `zonegw glance import "
        "--image UUID --replace` takes Glance's version, `export --image UUID --delete` deletes that, and --waive "
        "leaves it as it is"
    )


def is_empty(image: Document) -> bool:
    """Return whether the image really has no data: it is a volume-backed snapshot, or has the checksum of zero bytes.

    A size of 0 is not enough, because older OpenStack releases left the size of other snapshots at 0 too.
    """
    is_of_volumes = "block_device_mapping" in image.get("properties", image)
    return image["size"] == 0 and (is_of_volumes or image["checksum"] == _EMPTY_MD5)


def accept(txn: Txn, record: Document) -> None:
    """Record an operator's decision that an image's data are right, and the hashes in Glance's `record` wrong."""
    txn.put_row(schema.GLANCE_ACCEPTED, record["uuid"].lower().encode(), [record["checksum"], record["os_hash_value"]])


def wrong_hashes(txn: Txn, uuid: str) -> list[str | None] | None:
    """Return the image's `checksum` and `os_hash_value` from Glance that an operator has declared wrong, if any."""
    return txn.row(schema.GLANCE_ACCEPTED, uuid.lower().encode())


def is_accepted(txn: Txn, record: Document) -> bool:
    return wrong_hashes(txn, record["uuid"]) == [record["checksum"], record["os_hash_value"]]


def note_namespace(txn: Txn, name: str, definition: Document) -> None:
    """Record the digest of a namespace that was imported from Glance, so that later changes here can be detected."""
    txn.put_row(schema.GLANCE_NAMESPACES, name.encode(), _digest(definition))


def is_imported_namespace(txn: Txn, name: str, definition: Document) -> bool:
    """Return whether a namespace of the catalogue is unchanged since this zone imported it from Glance."""
    return txn.row(schema.GLANCE_NAMESPACES, name.encode()) == _digest(definition)


def _digest(definition: Document) -> bytes:
    return hashlib.sha256(orjson.dumps(definition, option=orjson.OPT_SORT_KEYS)).digest()


def note_finish(txn: Txn, now_us: int) -> None:
    """Record the time of `zonegw glance finish`. What Glance had by then was verified, or given up by the operator."""
    txn.set_row(schema.GLANCE_FINISHED, now_us)


def finished_us(txn: Txn) -> int | None:
    return txn.row(schema.GLANCE_FINISHED)
