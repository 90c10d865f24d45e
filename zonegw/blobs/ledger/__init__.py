"""The ledger: the state of each piece of image data in this zone. Other packages change its tables through this
package, except for `zonegw.migrations` and the quarantine of corrupt rows.

    arriving ─► staged, or held for another zone ─► owned ─► trash ─► garbage

Every change is part of the caller's transaction, so it commits together with the metadata that cause it.
"""

from zonegw.blobs.ledger.arrivals import Arrivals
from zonegw.blobs.ledger.garbage import Garbage
from zonegw.blobs.ledger.staged import StagedData
from zonegw.blobs.ledger.trash import Trash
from zonegw.blobs.ledger.unregistered import Unregistered
from zonegw.database import schema
from zonegw.database.subsystem import Database

TABLES = (
    schema.UPLOADS,
    schema.STAGED,
    schema.DEPOSITS,
    schema.OWNERS,
    schema.UNSEEN,
    schema.GRAVES,
    schema.GRAVES_DUE,
    schema.GARBAGE,
    schema.FAR_GARBAGE,
    schema.GARBAGE_COPIES,
    schema.CONFIRMATIONS,
)


class Ledger:
    """The zone's record of the state of each data key: arriving, staged, unregistered, in the trash, or garbage.

    The ledger's stateless parts, such as `owners`, are not attributes here, but modules whose functions take a
    transaction.
    """

    def __init__(self, db: Database) -> None:
        self.garbage = Garbage(db.config.zone, db.now_us, lambda: db.feed_state.has_caught_up)
        self.trash = Trash(db.running_clock, db.config.deletion, db.config.zone)
        self.unregistered = Unregistered(db.config.zone, db.catalogue)
        self.arrivals = Arrivals(db.config.zone, self.garbage, db.quarantine)
        self.staged = StagedData(db.quarantine, self.garbage, db.config.limits, db.running_clock)
