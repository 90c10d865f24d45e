"""Why a store can't be used."""

from __future__ import annotations

import shutil
from pathlib import Path

import lmdb

from raftreg.storage.program import REGISTRY, Program
from raftreg.storage.view import DamagedRecord

# The commit of the largest entries needs about so much.
_COMMIT_BYTES = 16 << 20


class StoreError(Exception):
    """The data directory cannot be used as it is; the message says what to do."""


class NeverStarted(StoreError):
    """The store was initialised, and its peer has not run yet: there is no log and no state."""


DAMAGE = (DamagedRecord, lmdb.CorruptedError, lmdb.PageNotFoundError, lmdb.InvalidError)
"""What reading or writing a damaged store raises."""


def damaged(peer: str | None, path: Path, what: str, program: Program = REGISTRY) -> StoreError:
    """The error for a disk whose content contradicts itself."""
    return StoreError(
        f"the store of peer {peer or 'unknown'} in {path} is damaged: {what}. What is on this disk cannot be trusted: "
        f"check the disk, move this directory away and run `{program.name} rejoin`."
    )


def full_disk(path: Path) -> str | None:
    """Return a sentence for the operator if the disk of `path` may be too full for a commit.

    LMDB's own error doesn't always tell: it reports a short write as an I/O error.
    """
    try:
        free_bytes = shutil.disk_usage(path).free
    except OSError:
        return None
    if free_bytes >= _COMMIT_BYTES:
        return None
    return (
        f"the disk of {path} is full ({free_bytes} bytes are left). No acknowledged write is lost: free some space, "
        "and start this process again"
    )
