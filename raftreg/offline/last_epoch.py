"""A file that records the highest epoch in which a peer has run. Each recovery or restore begins a new epoch, with its
own range of image numbers.

It lies beside the store, so it is still there when the store was moved away for a restore. The restore then begins a
higher epoch, and so continues with higher IDs, however old its backup is.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from pathlib import Path

from raftreg.service.causes import cause_of
from raftreg.storage.durable import replace_file
from raftreg.storage.identity import Identity

logger = logging.getLogger(__name__)

_NOTE = "last-epoch"


def read(data_dir: Path, cluster_id: str) -> int:
    """Return the highest epoch of this cluster that is recorded in `data_dir`, or 1 if there is no readable record."""
    with suppress(OSError, ValueError):
        noted_cluster, epoch = (data_dir / _NOTE).read_text(encoding="utf-8").split()
        if noted_cluster == cluster_id:
            return int(epoch)
    return 1


def record_epoch(data_dir: Path, identity: Identity) -> None:
    """Record a peer's epoch if it is the highest so far. Call it before the peer serves. A failure is only logged,
    because a full disk must not prevent the start.
    """
    if identity.epoch > read(data_dir, identity.cluster_id):
        try:
            replace_file(data_dir / _NOTE, f"{identity.cluster_id} {identity.epoch}\n")
        except OSError as error:
            logger.warning(
                "cannot record epoch %d in the data directory, so a restore needs --epoch: %s",
                identity.epoch,
                cause_of(error),
            )
