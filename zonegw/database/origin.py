"""Records whether the zone counts as new for `images.hold_public = "if-new"`: its database got a mark at its creation.

A rendered Helm chart can't distinguish a new zone from an upgraded zone. The database can, and a group shares it.
"""

from zonegw.config.gateway import Config
from zonegw.database import schema
from zonegw.database.store import Txn


def note_new(txn: Txn) -> None:
    """Mark the database as new. Call it in the transaction that creates the first session."""
    txn.set_row(schema.HOLDS_PUBLIC, True)


def holds_public(config: Config, txn: Txn) -> bool:
    """Return the effective `images.hold_public`. Don't cache it: "if-new" becomes true shortly after the first
    start.
    """
    if config.hold_public == "if-new":
        return txn.get(schema.HOLDS_PUBLIC) is not None
    return config.hold_public
