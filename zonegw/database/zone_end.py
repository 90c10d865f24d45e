"""Records that this zone or other zones are retired, or that this gateway has lost its earlier database.

The records are rows of `meta`. They are read on each use, so they take effect whichever process has written them.
"""

import logging

from raftreg.service.logs import STATE_CHANGE
from zonegw.database import schema
from zonegw.database.store import Txn
from zonegw.records import BeganEmpty, EarlierSession, Retired

logger = logging.getLogger(__name__)

# The state of a gateway whose zone is retired.
RETIRED = "retired"


# This zone.


def is_retired(txn: Txn) -> bool:
    return txn.get(schema.RETIRED) is not None


def retire(txn: Txn, now_us: int) -> None:
    """Record permanently that this zone is retired."""
    if not is_retired(txn):
        row: Retired = {"at_us": now_us}
        txn.set_row(schema.RETIRED, row)


def retired_problem(txn: Txn) -> str | None:
    """Return the message for operators if this zone is retired, else None."""
    if not is_retired(txn):
        return None
    return (
        "this zone is retired: the gateway serves nothing and removes no data; save its queued and parked writes, and "
        "the data that only it has, with `zonegw queue export DIR`"
    )


# Other zones.


def retired_zones(txn: Txn) -> list[str]:
    """Return the names of the zones that were retired when the registry last listed the zones."""
    return txn.row(schema.RETIRED_ZONES) or []


def set_retired_zones(txn: Txn, zones: list[str]) -> None:
    txn.set_row(schema.RETIRED_ZONES, zones)


# A lost database.


def began_empty(txn: Txn) -> BeganEmpty | None:
    """Return the record of the gateway's earlier session if this database replaces a lost database, else None."""
    return txn.row(schema.BEGAN_EMPTY)


def note_empty_start(txn: Txn, earlier: EarlierSession, now_us: int) -> None:
    """Record and log, once, that this database started empty although the registry knows an `earlier` session."""
    if began_empty(txn) is None:
        row: BeganEmpty = {"session": earlier["session"], "last_sequence": earlier["last_sequence"], "at_us": now_us}
        txn.set_row(schema.BEGAN_EMPTY, row)
        logger.error("%s", empty_start_message(row), extra=STATE_CHANGE)


def empty_start_message(row: BeganEmpty) -> str:
    """Return the message that warns operators that the gateway started with an empty database and may have lost
    writes.
    """
    return (
        f"this gateway began with an empty database, but the registry knows its earlier session {row['session']}, up "
        f"to write {row['last_sequence']}. Writes that were only queued or parked in the earlier database are lost, "
        "and the registry can't list them; `raftreg image lost` lists images without data. If data_dir is wrong or "
        "not mounted, correct that and restart"
    )
