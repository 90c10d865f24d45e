"""Adds the pre-vote and further election rules to pysyncobj.

Before it stands for election, a voter asks whether it could win. A partitioned voter therefore deposes no leader when
it reconnects.

When the leader's machine refuses connections, its process has ended, and no voter waits for the timeout. The voters
stand one after the other, in the order of their names. A pre-vote still needs a majority that has lost the leader too.

A voter whose clock is wrong does not stand for several election timeouts. It stands after that, since the others may
lack entries or votes. As a leader, it takes its timestamps from the majority's clocks (`raftreg.peer.registry_time`).

A peer in a lower term is sent the current term, because pysyncobj ignores messages of lower terms without a response.
Otherwise a peer with a longer log and a lower term, or a leader whose follower has a higher term, would be ignored
forever.
"""

from __future__ import annotations

import random

from raftreg.raft.clock import now
from raftreg.raft.clock_skew import Clocks
from raftreg.raft.mailbox import Mailbox
from raftreg.raft.messages import Busy, CurrentTerm, PreVote, PreVoteGranted
from raftreg.raft.pace import Pace
from raftreg.raft.status import Status
from raftreg.raft.voter_set import VoterSet

_LEADER_HEARD_FRACTION = 0.9
_WRONG_CLOCK_WAITS = 5  # election timeouts: the others need one or two


class Elections:
    """Runs the pre-vote, which decides whether pysyncobj may start an election.

    Unless the node leads, call `seek_votes` in every tick, before pysyncobj's own tick.
    """

    def __init__(self, status: Status, mailbox: Mailbox, voters: VoterSet, clocks: Clocks, pace: Pace) -> None:
        self._status = status
        self._mailbox = mailbox
        self._voters = voters
        self._pace = pace
        self._clocks = clocks
        self._began_at = now()
        self._granted: set[str] = set()
        self._term = 0
        self._may_stand = False
        self.lacks_pre_vote = False
        """Whether pysyncobj must not start an election in this tick, because this voter has won no pre-vote. The
        election timeout may expire between `seek_votes` and pysyncobj's own check.
        """
        mailbox.register("pre_vote", self._on_pre_vote)
        mailbox.register("pre_vote_granted", self._on_pre_vote_granted)
        mailbox.register("term", self._on_term)
        mailbox.register("busy", self._on_busy)

    def seek_votes(self) -> None:
        """Request pre-votes if the election timeout has expired and this voter may stand for election."""
        status = self._status
        core = self._status.core
        may_stand = self._may_stand
        self._may_stand = False
        is_alone = status.voters == {status.name} and not status.recovering
        self.lacks_pre_vote = not (may_stand or core.transfer_in_progress or is_alone)
        if status.is_leader or not self.lacks_pre_vote or core.election_deadline >= now():
            return
        self._restart_election_timeout()
        if self._voters.term_floor > status.term:
            core.adopt_term(self._voters.term_floor)
        if not status.may_stand() or not self._voters.may_stand() or self._leaves_it_to_others():
            return
        self._granted = {status.name}
        self._term = status.term + 1
        journal = status.journal
        for peer in status.connected:
            question = PreVote(
                type="pre_vote",
                term=self._term,
                last_log_index=journal.last_index,
                last_log_term=journal.last_term,
            )
            self._clocks.request_time(peer)
            self._mailbox.send_after_commit(peer, question)

    def _restart_election_timeout(self) -> None:
        timeout_s = random.uniform(self._pace.election_min_s, self._pace.election_max_s)
        self._status.core.set_election_deadline(now() + timeout_s)

    def _on_busy(self, peer: str, message: Busy) -> None:
        """Handle the keepalive of a busy peer (`raftreg.links.pulse`). If both peers agree on term and leader, it
        postpones timeouts as a heartbeat or its acknowledgement does.
        """
        status = self._status
        self._pace.record_pulse()
        if (message["term"], message["leader"]) != (status.term, status.core.leader):
            return
        if peer == status.core.leader and not status.core.transfer_in_progress:
            status.heard_leader()
            self._restart_election_timeout()
        elif status.is_leader and status.is_voter(peer) and peer not in status.recovering_peers:
            status.core.set_heard_from(peer, now())

    def process_ended(self, peer: str) -> None:
        """Bring the next pre-vote forward if `peer`, whose address now refuses connections, was the leader."""
        status = self._status
        core = self._status.core
        if status.leader != peer:
            return
        status.leader_ended()
        before = sum(voter < status.name for voter in status.connected)
        # The first voter waits for half of `candidacy_s`, so that the others notice the leader's end too.
        core.set_election_deadline(min(core.election_deadline, now() + (before + 0.5) * self._pace.candidacy_s))

    def _leaves_it_to_others(self) -> bool:
        """Return whether this voter should let others stand first, because its clock is wrong or the known clocks
        disagree. It waits for at most `_WRONG_CLOCK_WAITS` election timeouts.
        """
        leaderless_s = min(self._status.leader_silence_s, now() - self._began_at)
        if leaderless_s >= _WRONG_CLOCK_WAITS * self._pace.election_max_s:
            return False
        return bool(self._clocks.correction_s()) or self._clocks.disagree()

    def _on_pre_vote(self, peer: str, message: PreVote) -> None:
        """Grant a pre-vote if this voter could vote for the requester and has not heard from a leader recently."""
        status = self._status
        if message["term"] <= status.term:
            self.send_term(peer)
            return
        heard = status.leader_silence_s < _LEADER_HEARD_FRACTION * self._pace.election_min_s
        if status.recovering or status.is_leader or heard or not self._voters.may_elect(message):
            return
        own = (status.journal.last_term, status.journal.last_index)
        if (message["last_log_term"], message["last_log_index"]) >= own:
            self._mailbox.send_after_commit(peer, PreVoteGranted(type="pre_vote_granted", term=message["term"]))

    def _on_pre_vote_granted(self, peer: str, message: PreVoteGranted) -> None:
        """Count a granted pre-vote. With a majority, let pysyncobj's next tick start the election."""
        status = self._status
        if status.is_leader or status.recovering or not message["term"] == self._term == status.term + 1:
            return
        if status.is_voter(peer):
            self._granted.add(peer)
        if len(self._granted) >= status.majority:
            self._granted.clear()
            self._may_stand = True
            status.core.set_election_deadline(0)

    def send_term(self, peer: str) -> None:
        """Send the current term to a peer that is in a lower term."""
        self._mailbox.send_after_commit(peer, CurrentTerm(type="term", term=self._status.term))

    def _on_term(self, _peer: str, message: CurrentTerm) -> None:
        if message["term"] > self._status.term:
            self._status.core.adopt_term(message["term"])
