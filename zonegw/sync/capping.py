"""Stores the access caps (`zonegw.database.access_caps`) for a new epoch of the registry.

This is the first step into the epoch, because the later steps replace what the zone knew. An interrupted pass is
repeated from its start.
"""

from zonegw.database import access_caps, schema
from zonegw.database.quarantine import skip_bad_record
from zonegw.database.store import Txn, pages, uuid_text
from zonegw.database.subsystem import Database
from zonegw.database.table import UuidKey
from zonegw.records import HandshakeAnswer, NewEpoch, Position


def schedule(txn: Txn, left: Position, response: HandshakeAnswer) -> None:
    """Schedule the pass that keeps withdrawn access withdrawn after a restore of the registry.

    Call it in the transaction in which the session changes its epoch. `left` is the old epoch with its first revision.
    If the registry was restored several times meanwhile, the caps count from the first restore.
    """
    left_epoch, left_revision = left
    # The previous release names only its current epoch. A recovery begins two epochs, and each takes a revision.
    following = response.get("next_epoch") or {
        "revision": response["epoch_revision"] - (response["epoch"] - left_epoch) + 1,
        "began_us": response["epoch_began"],
        "previous": left_epoch,
    }
    kept_revision = following["revision"] - 1
    if following["previous"] != left_epoch:
        kept_revision = min(kept_revision, left_revision)
    if (unfinished := txn.row(schema.CAPPING)) is not None:
        kept_revision = min(kept_revision, unfinished["kept_revision"])
    epoch: NewEpoch = {
        "epoch": response["epoch"],
        "revision": following["revision"],
        "began_us": following["began_us"],
        "kept_revision": kept_revision,
    }
    txn.set_row(schema.CAPPING, epoch)


def is_due(txn: Txn) -> bool:
    return txn.get(schema.CAPPING) is not None


async def run(db: Database) -> None:
    """Store the caps if they are due."""
    store = db.store
    if (epoch := store.read().row(schema.CAPPING)) is None:
        return
    for table, cap in ((schema.CATALOGUE, _cap_image), (schema.ACCESS_CAPS, _activate)):
        for rows in pages(store.read, table, store.limits.list_chunk_rows):
            with store.transaction(reserved=True) as txn:
                for key, _ in rows:
                    with skip_bad_record(f"the access to image {uuid_text(key)}"):
                        cap(db, txn, key, epoch)
            await store.pause()
    with store.transaction(reserved=True) as txn:
        txn.delete(schema.CAPPING)


def _cap_image(db: Database, txn: Txn, key: UuidKey, epoch: NewEpoch) -> None:
    uuid = uuid_text(key)
    image = db.catalogue.get(txn, uuid) or db.catalogue.registered(txn, uuid)
    if image is not None and (image["revision"] > epoch["kept_revision"] or txn.get(schema.ACCESS_CAPS, key)):
        cap = access_caps.cap_of(access_caps.applied(txn, key, image), image["revision"])
        txn.put_row(schema.ACCESS_CAPS, key, cap | {"epoch": epoch})


def _activate(_db: Database, txn: Txn, key: UuidKey, epoch: NewEpoch) -> None:
    """Put the cap of an image that has left the catalogue into effect, if the new epoch may bring the image back."""
    cap = txn.required_row(schema.ACCESS_CAPS, key)
    if cap.get("epoch") != epoch and ("epoch" in cap or cap["revision"] > epoch["kept_revision"]):
        cap.pop("since_ms", None)
        txn.put_row(schema.ACCESS_CAPS, key, cap | {"epoch": epoch})
