"""Passes the certificate revocations in the replicated state to this peer's TLS contexts."""

from __future__ import annotations

import msgspec

from raftreg.credentials.revocations import Revocation
from raftreg.peer.peer import Peer
from raftreg.state.encoding.tables import REVOCATIONS


class RevocationWatch:
    """Keeps this peer's certificate revocations in step with the replicated state.

    Call `check` whenever entries were applied. The constructor loads the stored revocations, so they are in force
    before anything listens.
    """

    def __init__(self, peer: Peer) -> None:
        self._peer = peer
        self._row: bytes | None = None
        self.check()

    def check(self) -> None:
        row = self._peer.store.view().get(REVOCATIONS)
        if row is not None and row != self._row:
            self._row = row
            self._peer.holder.add_revocations(msgspec.msgpack.decode(row, type=list[Revocation]))
