"""Explains why there is no leader or why a recovery doesn't end, with the remedy, for errors and the log."""

from __future__ import annotations

from raftreg.raft.node import RaftNode
from raftreg.storage.identity import WRITE_AHEAD


def _unable(raft: RaftNode) -> tuple[list[str], list[str]]:
    """Return the disconnected voters, and the remaining voters that are recovering."""
    disconnected = [peer for peer in raft.others if not raft.is_connected(peer)]
    present = (peer for peer in raft.status.voters if peer not in disconnected)
    return disconnected, sorted(filter(raft.status.is_known_to_recover, present))


def reaches_majority(raft: RaftNode) -> bool:
    """Return whether a majority of the voters is reachable from this peer and is not recovering."""
    return 2 * sum(map(len, _unable(raft))) < len(raft.status.voters)


def why_no_leader(raft: RaftNode) -> str:
    """Return a message on what keeps the voters from electing a leader, as far as this peer knows."""
    voters = raft.status.voters
    disconnected, recovering = _unable(raft)
    needed = len(voters) // 2 + 1
    able = len(voters) - len(disconnected) - len(recovering)
    if not recovering or able >= needed:
        if able < needed:
            return f"not connected with {', '.join(disconnected)}. Start {needed - able} of them, or repair the links"
        return (
            f"not connected with {', '.join(disconnected)}"
            if disconnected
            else "all voters are connected, none is elected yet"
        )
    why = (
        f"{', '.join(recovering)} can't vote before catching up with a leader (a disk is new or older than what "
        f"it has acknowledged, or its {WRITE_AHEAD} was lost or corrupt), and {needed} of {len(voters)} votes "
        "are needed"
    )
    recover = f"{raft.store.program.recover} with the peer whose log is the longest"
    if able + len(disconnected) >= needed:
        return (
            f"{why}. Start {', '.join(disconnected)}; if that is impossible for good, stop all peers and run {recover}"
        )
    advice = f"No leader can be elected any more: stop all peers and run {recover}"
    return ". ".join(filter(None, [why, advice, raft.store.program.if_moved]))


def why_recovery_waits(raft: RaftNode) -> str | None:
    """Return a message if this voter may have lost entries or votes, and can't resume voting because other voters are
    unreachable. Otherwise return None.
    """
    disconnected = [peer for peer in raft.others if not raft.is_connected(peer)]
    if not raft.recovering or not disconnected:
        return None
    return (
        f"{raft.name} doesn't vote before every other voter has confirmed the leader, and it can't reach "
        f"{', '.join(disconnected)}: see whether {'it runs' if len(disconnected) == 1 else 'they run'}, and the "
        f"network. `{raft.store.program.name} peer remove NAME` removes a voter that is lost for good"
    )
