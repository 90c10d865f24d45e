"""Receipts: a voter's statements that the registry has reached a position, by which it can be proved rolled back.

A receipt is authenticated with a secret of the voter that issued it, so only that voter can make or verify one. Its
holder, the *witness*, presents it to that voter again later (`raftreg.peer.rollback_guard`).
"""

from __future__ import annotations

import hmac
from typing import Annotated, NamedTuple

import msgspec

RECEIPT_CHARACTERS_MAX = 256
RECEIPTS_MAX = 16
"""The most receipts that a witness holds or presents. It has one for each voter."""
_MAC_BYTES = 16


class Receipt(NamedTuple):
    """A committed position of the registry, as the voter `peer` has applied it.

    `run` is a random ID of that voter's process. `epoch_began_us` distinguishes two restores with the same epoch.
    """

    peer: str
    run: str
    epoch: int
    epoch_began_us: int
    next_id: int
    revision: int
    mac: str = ""

    @staticmethod
    def parse(text: object) -> Receipt | None:
        """Return the receipt in `text`, without verifying it, or None if it is malformed."""
        if not isinstance(text, str) or not text.isascii() or len(text) > RECEIPT_CHARACTERS_MAX:
            return None
        try:
            peer, run, epoch, began_us, next_id, revision, mac = text.split(" ")
            return Receipt(peer, run, int(epoch), int(began_us), int(next_id), int(revision), mac)
        except ValueError:
            return None

    def __str__(self) -> str:
        return " ".join(map(str, self))

    @property
    def position(self) -> tuple[int, int, int]:
        """The counters that never decrease, unless the registry is rolled back."""
        return self.epoch, self.next_id, self.revision

    def signed(self, secret: bytes) -> Receipt:
        statement = str(self._replace(mac="")).encode()
        return self._replace(mac=hmac.digest(secret, statement, "sha256")[:_MAC_BYTES].hex())

    def is_signed_with(self, secret: bytes) -> bool:
        return hmac.compare_digest(self.mac, self.signed(secret).mac)


class Rollback(msgspec.Struct, frozen=True):
    """The finding that the registry has lost committed entries, which stops the allocation of IDs in one epoch."""

    cluster_id: str
    """The cluster that was rolled back."""
    epoch: int
    """The epoch in which it allocates nothing."""
    evidence: Annotated[str, msgspec.Meta(max_length=1024)]
    """Which witness has proved the rollback, and what was lost."""
    next_epoch: int | None = None
    """The lowest safe epoch for `raftreg recover`, or null if its default is safe."""
