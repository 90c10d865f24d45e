"""Passes the certificate revocations in the replicated state to this peer's TLS contexts."""

from __future__ import annotations

import msgspec

from raftreg.credentials.revocations import Revocation, RevocationList
from raftreg.peer.peer import Peer
from raftreg.state.encoding.tables import REVOCATION_TALLY, REVOCATIONS
from raftreg.state.zones.revocations import read_tally, shard_key


class RevocationWatch:
    """Keeps this peer's certificate revocations in step with the replicated state.

    Call `check` whenever entries were applied. The constructor loads the stored revocations, so they are in force
    before anything listens.

    `stored` has the revocations of the state, without forged ones, for gateways to compare their own with. The peer's
    TLS contexts may know more: they keep a revocation that a compromised leader has overwritten.
    """

    def __init__(self, peer: Peer) -> None:
        self._peer = peer
        self.stored = RevocationList()
        self._rows: tuple[bytes | None, bytes | None] = (None, None)
        self._shard_revisions: dict[int, int] = {}
        self.check()

    def check(self) -> None:
        view = self._peer.store.view()
        unsharded = view.get(REVOCATIONS)
        rows = (unsharded, view.get(REVOCATION_TALLY))
        if rows == self._rows:
            return
        self._rows = rows
        changed = [unsharded]
        for shard, revision in enumerate(read_tally(view).revisions):
            if revision != self._shard_revisions.get(shard, 0):
                self._shard_revisions[shard] = revision
                changed.append(view.get(shard_key(shard)))
        revocations = []
        for row in filter(None, changed):
            revocations += msgspec.msgpack.decode(row, type=list[Revocation])
        self._load(revocations)

    def _load(self, revocations: list[Revocation]) -> None:
        holder = self._peer.holder
        holder.add_revocations(revocations)
        for revocation in revocations:
            if holder.revocation_list.get(revocation.role, revocation.name) == revocation:
                self.stored.put(revocation)
            else:
                self.stored.discard(revocation.role, revocation.name)
