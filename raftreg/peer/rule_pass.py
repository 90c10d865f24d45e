"""Applies changed replication rules to existing images: the leader proposes the steps
(`raftreg.state.copies.rules`).
"""

from __future__ import annotations

import asyncio
from typing import cast

from raftreg import errors
from raftreg.peer.peer import Peer
from raftreg.service.workers import Worker
from raftreg.state.copies.replication import PASS
from raftreg.state.schema import RulesApplied
from raftreg.state.servers.changes import has_work

_CHECK_PERIOD_S = 0.5
# Clients' writes go first, and every gateway must keep up with the changes.
_STEP_PAUSE_S = 0.02
_CHANGES_PER_S_MAX = 500


class RulePass:
    """Applies changed replication rules to existing images, in steps, while this peer leads.

    The same steps recompute the backup status of servers, and delete the records of a retired zone's retained copies.
    """

    def __init__(self, peer: Peer) -> None:
        self._peer = peer

    def worker(self) -> Worker:
        """Return the worker that polls for pending work on replication rules, and as leader proposes its steps."""
        return Worker(self._finish, _CHECK_PERIOD_S, waits_first=True, retry_on=(errors.RegistryError,))

    async def _finish(self) -> None:
        peer = self._peer
        while peer.raft.is_leader and (peer.reads.view().get(PASS) is not None or has_work(peer.reads.view())):
            (result,) = await peer.proposer.propose([{"op": "apply_rules", "actor": {}}])
            if "error" in result:
                raise errors.refusal(result["error"])
            await asyncio.sleep(_STEP_PAUSE_S + cast(RulesApplied, result["ok"])["images"] / _CHANGES_PER_S_MAX)
