"""What the parts of a Raft node know of it: identity, log, term, role and links."""

from __future__ import annotations

from raftreg.raft.clock import now
from raftreg.raft.engine import Core
from raftreg.raft.journal import Journal
from raftreg.raft.membership import Members, Membership
from raftreg.raft.observers import Observers
from raftreg.raft.pace import Pace
from raftreg.storage.store import Store


class Status:
    """One node as its own parts see it. `connected` are the other voters with an open link in both directions, also
    those that this node does not know as voters yet.

    `recovering` is true while this voter may have forgotten promises. `recovering_peers` are the voters for which a
    leader knows the same.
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
        """Which machine of a name has said hello last."""
        self.recovering = store.recovering()
        self.recovering_peers: set[str] = set()
        self._said_to_recover: set[str] = set()
        self._others: tuple[Membership | None, tuple[str, ...]] = None, ()
        self._pace = pace
        self._leader_heard_at = float("-inf")

    @property
    def voters(self) -> frozenset[str]:
        """The voters that this node counts, with itself if it is one."""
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
        """Name of the leader as far as this node knows; None after an election timeout without a message of it."""
        silent = not self.core.is_leader and self._is_leader_silent()
        return None if silent else self.core.leader

    def _is_leader_silent(self) -> bool:
        is_recent = now() - self._leader_heard_at < self._pace.configured_max_s  # nearly always, and quick to find out
        return not is_recent and self.leader_silence_s >= self._pace.election_max_s

    @property
    def leader_silence_s(self) -> float:
        """Seconds since the last message of a leader, without the stalls of this node."""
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
        """Whether this is a leader whose state includes every committed entry. A new leader has them in its log, but
        not in its state before its first own entry is applied."""
        return self.core.is_leader and self.core.applied >= self.core.noop_index

    def is_voter(self, peer: str) -> bool:
        member = self.members.effect.members.get(peer)
        return member is not None and member.votes and peer != self.name and not self.is_namesake(peer)

    def is_namesake(self, peer: str) -> bool:
        """Whether the machine that was last linked under the name of this voter or learner is another one: one of the
        two was removed."""
        incarnation = self.members.effect.members[peer].incarnation
        return self.incarnations.get(peer, incarnation) != incarnation

    def may_stand(self) -> bool:
        """Whether this node may ask for votes: it counts itself, as a voter whose promises are complete."""
        return self.name in self.voters and not self.recovering

    def is_linked(self, peer: str) -> bool:
        """Whether a message can be sent to this voter or observer."""
        return peer in self.connected or peer in self.observers

    def holds(self, peer: str, index: int) -> bool:
        """Whether a leader knows that a voter is connected, does not recover and has the log up to `index`."""
        return (
            peer in self.connected
            and peer not in self.recovering_peers
            and self.is_leader
            and self.core.match_index(peer) >= index
        )

    def is_known_to_recover(self, voter: str) -> bool:
        """Whether this voter recovers, or has said so within about a second; for operators and their changes."""
        return self.recovering if voter == self.name else voter in self._said_to_recover

    # -- changes --------------------------------------------------------------------------------------------------

    def heard_leader(self) -> None:
        """A message of the leader of the current term has arrived."""
        self._leader_heard_at = now()

    def leader_ended(self) -> None:
        """The leader's process has ended: that says as much as the longest election timeout without a message."""
        self._leader_heard_at = min(
            self._leader_heard_at, now() - self._pace.stalls.present_s - self._pace.election_max_s
        )

    def excuse_silence(self, seconds: float) -> None:
        """This node has not listened for so long: its timeouts for the others end that much later."""
        core = self.core
        self._leader_heard_at = min(now(), self._leader_heard_at + seconds)
        core.set_election_deadline(min(core.election_deadline + seconds, now() + self._pace.election_max_s))
        for voter in self.others if self.is_leader else ():
            core.set_heard_from(voter, min(now(), core.heard_from(voter) + seconds))

    def note_recovery(self, voter: str, recovering: bool) -> None:
        """A linked voter has said whether it recovers."""
        (self._said_to_recover.add if recovering else self._said_to_recover.discard)(voter)

    def begin_recovery(self) -> None:
        """This voter casts no vote and does not stand for election. Durable with the next commit."""
        self.recovering = True
        self.store.put_recovering(True)

    def end_recovery(self) -> None:
        """This voter votes again. Durable with the next commit."""
        self.recovering = False
        self.store.put_recovered(self.term, self.applied)
        self.store.put_recovering(False)
