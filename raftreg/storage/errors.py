"""The errors that are raised when a peer's store can't be used."""

from __future__ import annotations

from pathlib import Path

import lmdb

from raftreg.storage.program import REGISTRY, Program
from raftreg.storage.view import DamagedRecord


class StoreError(Exception):
    """The data directory cannot be used as it is; the message says what to do."""


class NeverStarted(StoreError):
    """The store was initialised, and its peer has not run yet: there is no log and no state."""


DAMAGE = (DamagedRecord, lmdb.CorruptedError, lmdb.PageNotFoundError, lmdb.InvalidError)
"""The exception types that reading or writing a corrupt store raises."""


def damaged(peer: str | None, path: Path, what: str, program: Program = REGISTRY) -> StoreError:
    """Return the error for a corrupt store, with advice for the operator. `what` describes the corruption."""
    return StoreError(
        f"the store of peer {peer or 'unknown'} in {path} is corrupt: {what}. What is on this disk cannot be trusted: "
        f"check the disk, move this directory away and run `{program.name} rejoin`."
    )
