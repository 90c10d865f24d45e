"""Decides which packs a new image may reuse without reading them: those recently verified and not marked corrupt."""

from collections.abc import Callable
from dataclasses import dataclass

from zonegw.blobs.ledger import manifests
from zonegw.database.store import Txn


@dataclass(slots=True)
class Trust:
    """Decides, for one new image in `store`, which stored packs it may reuse without verifying them.

    The scrub has verified all packs at `scrubbed_us` or later. A verification after `lately_us` is recent enough.
    `verified_us` starts as the current time, and becomes the oldest verification that the image relies on.
    """

    rows: Callable[[], Txn]
    store: str
    scrubbed_us: int
    lately_us: int
    verified_us: int

    def covers(self, key: str) -> bool:
        """Return whether all packs of this manifest were verified recently. If so, lower `verified_us` to that time."""
        row = manifests.get(self.rows(), key)
        if row is None:
            return False
        since_us = max(row.verified_us, self.scrubbed_us)
        if since_us <= self.lately_us:
            return False
        self.verified_us = min(self.verified_us, since_us)
        return True

    def suspects(self, pack: bytes) -> bool:
        return manifests.DAMAGED.has(self.rows(), self.store, pack)
