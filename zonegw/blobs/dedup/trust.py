"""Which packs a new image builds on without reading them: those that were verified lately, and are not suspect."""

from collections.abc import Callable
from dataclasses import dataclass

from zonegw.blobs.ledger import manifests
from zonegw.database.store import Txn


@dataclass(slots=True)
class Trust:
    """For one new image in `store`. All packs were verified at `scrubbed_us` or later, and a time after `lately_us`
    is recent enough. `verified_us` begins as the present, and becomes the oldest time that the image relies on."""

    rows: Callable[[], Txn]
    store: str
    scrubbed_us: int
    lately_us: int
    verified_us: int

    def covers(self, key: str) -> bool:
        """Whether all packs of this manifest were verified lately."""
        row = manifests.get(self.rows(), key)
        if row is None or (since_us := max(row.verified_us, self.scrubbed_us)) <= self.lately_us:
            return False
        self.verified_us = min(self.verified_us, since_us)
        return True

    def suspects(self, pack: bytes) -> bool:
        return manifests.DAMAGED.has(self.rows(), self.store, pack)
