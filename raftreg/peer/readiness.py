"""The checks of /readyz that concern consensus."""

from __future__ import annotations

from raftreg import errors
from raftreg.listeners.monitoring import Check, failing_if
from raftreg.peer.peer import Peer
from raftreg.raft.node import RaftNode


def votes(raft: RaftNode) -> Check:
    """Return a readiness check that fails while this peer is a learner or is recovering, since no other voter may be
    stopped then.
    """
    return failing_if(lambda: not raft.status.may_stand(), "this peer does not vote before it has caught up")


def readiness(peer: Peer) -> dict[str, Check]:
    """Return the /readyz checks of a voter or observer, by name."""

    async def linearizable_read() -> str | None:
        try:
            await peer.reads.barrier("linearizable")
        except errors.RegistryError as error:
            return error.message
        return None

    return {
        "data": failing_if(
            lambda: peer.raft.damage.found is not None, "this peer's data are corrupt; see `raftreg status`"
        ),
        **({} if peer.config.observer else {"voting": votes(peer.raft)}),
        "linearizable_read": linearizable_read,
    }
