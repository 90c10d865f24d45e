"""The ledger: the state of each piece of image data in this zone. No other package writes its tables.

    arriving ─► staged, or held for another zone ─► owned ─► trash ─► garbage

Every change is part of the caller's transaction, so it commits together with the metadata that cause it.
"""

from dataclasses import dataclass

from zonegw.blobs.ledger.arrivals import Arrivals
from zonegw.blobs.ledger.garbage import Garbage
from zonegw.blobs.ledger.staged import StagedData
from zonegw.blobs.ledger.trash import Trash

TABLES = (
    "uploads", "staged", "deposits", "owners", "unseen", "graves", "graves_due", "garbage", "far_garbage",
    "garbage_copies", "confirmations",
)  # fmt: skip


@dataclass(frozen=True, slots=True)
class Ledger:
    """The parts that keep something in memory. `owners`, `deposits` and `fates` are functions on a transaction."""

    arrivals: Arrivals
    staged: StagedData
    trash: Trash
    garbage: Garbage
