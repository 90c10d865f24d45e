"""Builds and checks hellos: the handshake messages in which voters report their term, log position and store ID."""

from __future__ import annotations

from raftreg.raft.positions import Hello, Positions
from raftreg.raft.recovery import VoterRecovery
from raftreg.raft.status import Status
from raftreg.raft.voter_set import VoterSet


class Hellos:
    def __init__(self, status: Status, positions: Positions, recovery: VoterRecovery, voters: VoterSet) -> None:
        self._status = status
        self._positions = positions
        self._recovery = recovery
        self._voters = voters

    def own(self) -> Hello:
        """Return this node's handshake (hello), with its term, log position and store ID. Between two ticks, all of
        that is durable.
        """
        status = self._status
        journal = self._status.journal
        identity = status.store.identity
        recovered = status.store.recovered()
        return Hello(
            identity.store_id,
            status.term,
            journal.last_index,
            status.recovering,
            recovered,
            journal.last_term,
            identity.incarnation,
        )

    def accept(self, peer: str, hello: Hello) -> bool:
        """Record another voter's handshake (hello), and return whether it may connect. It may not if its term, log or
        store ID suggests that it has lost votes or acknowledged entries.
        """
        status = self._status
        status.note_recovery(peer, hello.recovering)
        self._recovery.forget_goal(peer)
        if hello.recovering:
            status.core.forget_match(peer)
        if hello.incarnation > status.members.effect.incarnation(peer):
            # It reuses the name of a removed peer, and this node has not received those membership changes yet.
            self._positions.forget(peer)
        elif self._lacks_its_log(peer, hello):
            self._positions.expect_a_log(peer, hello)
        accepted = self._positions.greet(peer, hello)
        if accepted:
            status.incarnations[peer] = hello.incarnation  # a refused machine may have the name of a linked one
            self._voters.meet(peer, hello)
        return accepted

    def _lacks_its_log(self, peer: str, hello: Hello) -> bool:
        """Return whether a voter that was added to the running cluster seems to have lost its log: it had entries when
        it was promoted, but reports none and is not recovering.
        """
        member = self._status.members.effect.members.get(peer)
        was_promoted = member is not None and member.votes and member.incarnation > 1
        return was_promoted and not hello.recovering and hello.last_log_term == 0
