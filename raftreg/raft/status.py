"""The state that the components of a Raft node share: identity, log, term, role and links."""

from __future__ import annotations

from raftreg.raft.clock import now
from raftreg.raft.engine import Core
from raftreg.raft.journal import Journal
from raftreg.raft.membership import Members, Membership
from raftreg.raft.observers import Observers
from raftreg.raft.pace import Pace
from raftreg.storage.store import Store


class Status:
    """The identity, log, term, role and links of one Raft node, shared by its components.

    `connected` are the other voters with an open link in both directions, including peers that this node does not know
    as voters yet. `recovering` is true while this voter may have lost votes or acknowledged entries. `recovering_peers`
    are the voters of which a leader knows the same.
    """

    def __init__(
        self, store: Store, journal: Journal, members: Members, core: Core, observers: Observers, pace: Pace
    ) -> None:
        self.store = store
        self.journal = journal
        self.core = core
        self.observers = observers
        self.members = members
        self.name = store.identity.peer
        self.connected: set[str] = set()
        self.incarnations: dict[str, int] = {}
        """The incarnation in each peer's last accepted hello. It distinguishes machines that have used the same
        name.
        """
        self.recovering = store.recovering()
        self.recovering_peers: set[str] = set()
        self._reported_recovering: set[str] = set()
        self._others: tuple[Membership | None, tuple[str, ...]] = None, ()
        self._pace = pace
        self._leader_heard_at = float("-inf")

    @property
    def voters(self) -> frozenset[str]:
        """The voters of the membership in effect, including this node if it votes."""
        return self.members.effect.voters

    @property
    def others(self) -> tuple[str, ...]:
        """The other voters."""
        if self._others[0] is not self.members.effect:
            self._others = self.members.effect, tuple(sorted(self.voters - {self.name}))
        return self._others[1]

    @property
    def majority(self) -> int:
        """How many voters a quorum has."""
        return len(self.voters) // 2 + 1

    @property
    def is_leader(self) -> bool:
        return self.core.is_leader

    @property
    def leader(self) -> str | None:
        """The name of the known leader. None if there is none, or if it has been silent for an election timeout."""
        silent = not self.core.is_leader and self._is_leader_silent()
        return None if silent else self.core.leader

    def _is_leader_silent(self) -> bool:
        is_recent = now() - self._leader_heard_at < self._pace.configured_max_s  # nearly always true, and cheap
        return not is_recent and self.leader_silence_s >= self._pace.election_max_s

    @property
    def leader_silence_s(self) -> float:
        """The seconds since the last message from a leader, excluding time in which this node itself was stalled."""
        return now() - self._pace.stalls.present_s - self._leader_heard_at

    @property
    def term(self) -> int:
        return self.core.term

    @property
    def applied(self) -> int:
        return self.core.applied

    @property
    def commit_index(self) -> int:
        return self.core.commit_index

    def has_applied_own_term(self) -> bool:
        """Return whether this is a leader whose state includes every committed entry. A new leader has them in its log,
        but not in its state before its first own entry is applied."""
        return self.core.is_leader and self.core.applied >= self.core.noop_index

    def is_voter(self, peer: str) -> bool:
        member = self.members.effect.members.get(peer)
        return member is not None and member.votes and peer != self.name and not self.is_namesake(peer)

    def is_namesake(self, peer: str) -> bool:
        """Return whether the machine that last connected as `peer` differs from the member with that name. If so, one
        of the two was removed and its name reused.
        """
        incarnation = self.members.effect.members[peer].incarnation
        return self.incarnations.get(peer, incarnation) != incarnation

    def may_stand(self) -> bool:
        """Return whether this node may stand for election: it is a voter and is not recovering."""
        return self.name in self.voters and not self.recovering

    def is_linked(self, peer: str) -> bool:
        """Return whether a message can be sent to this voter or observer."""
        return peer in self.connected or peer in self.observers

    def holds(self, peer: str, index: int) -> bool:
        """Return whether this node leads and knows that a voter is connected, is not recovering and has the log up to
        `index`.
        """
        return (
            peer in self.connected
            and peer not in self.recovering_peers
            and self.is_leader
            and self.core.match_index(peer) >= index
        )

    def is_known_to_recover(self, voter: str) -> bool:
        """Return whether a voter is recovering from a possible loss of votes or entries. For another voter this relies
        on its latest report, sent once a second, so Raft's safety must not depend on it.
        """
        return self.recovering if voter == self.name else voter in self._reported_recovering

    # -- changes --------------------------------------------------------------------------------------------------

    def heard_leader(self) -> None:
        """Record that a message from the leader of the current term has arrived."""
        self._leader_heard_at = now()

    def leader_ended(self) -> None:
        """Treat the leader as silent for the longest election timeout, because its process has ended."""
        self._leader_heard_at = min(
            self._leader_heard_at, now() - self._pace.stalls.present_s - self._pace.election_max_s
        )

    def postpone_timeouts(self, seconds: float) -> None:
        """Postpone the timeouts for other peers by `seconds`, during which this node was stalled and could not
        receive.
        """
        core = self.core
        self._leader_heard_at = min(now(), self._leader_heard_at + seconds)
        core.set_election_deadline(min(core.election_deadline + seconds, now() + self._pace.election_max_s))
        if self.is_leader:
            for voter in self.others:
                core.set_heard_from(voter, min(now(), core.heard_from(voter) + seconds))

    def note_recovery(self, voter: str, recovering: bool) -> None:
        """Record a connected voter's report of whether it is recovering from a possible loss of votes or entries."""
        if recovering:
            self._reported_recovering.add(voter)
        else:
            self._reported_recovering.discard(voter)

    def begin_recovery(self) -> None:
        """Mark this voter as recovering, so that it neither votes nor stands for election. The mark is durable with the
        next commit.
        """
        self.recovering = True
        self.store.put_recovering(True)

    def end_recovery(self) -> None:
        """Mark this voter as recovered, so that it votes again. The mark is durable with the next commit."""
        self.recovering = False
        self.store.put_recovered(self.term, self.applied)
        self.store.put_recovering(False)
