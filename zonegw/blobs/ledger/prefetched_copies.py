"""Changes prefetched copies (`database.prefetched`) in ledger and catalogue together, without the registry."""

from zonegw.blobs.ledger import owners
from zonegw.blobs.ledger.garbage import Garbage
from zonegw.database import prefetched
from zonegw.database.catalogue import Catalogue
from zonegw.database.store import Txn
from zonegw.records import Image, Location


def replace(txn: Txn, catalogue: Catalogue, garbage: Garbage, image: Image, new: Location | None, ground: str) -> None:
    """Set the image's prefetched copy to `new`, or remove it with None.

    A previous copy under another key becomes garbage; `ground` is the reason to log for its removal.
    """
    uuid = image["uuid"]
    row = prefetched.get(txn, uuid)
    old = prefetched.location(txn, uuid)
    if old is not None and (new is None or new["key"] != old["key"]):
        garbage.discard(txn, [old], ground)
        garbage.note_spare(txn, old["key"])
    if new is not None:
        new = {**new, "prefetched": True}
        owners.record(txn, uuid, [new])
        garbage.note_named([new["key"]])
    registered = row["registered"] if row else None
    prefetched.put(txn, uuid, {"location": new, "registered": registered, "created_at": image["created_at"]})
    catalogue.merge_prefetched(txn, uuid)
