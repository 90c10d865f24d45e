"""The voting rule after an offline change of voters: a voter first needs handshakes (hellos) from a majority of the
previous set.

`raftreg.offline.voter_change` changes the voter set while all peers are stopped. It rewrites one directory after the
other from the old set O, generation g - 1, to the new set N, generation g. An interrupted change leaves some peers in O
and some in N. Peers of different generations never link. Two properties must hold even then: O and N never commit side
by side, and every leader of N has all entries that O has committed.

The rule: a voter of generation g casts no vote, does not stand for election and grants no pre-vote until it has
received hellos of generation g from a majority M of O. Its own disk counts, recovering voters do not. It then stores
the highest term T and the most advanced log end (last term, last index) P of M. From then on it votes, also for itself,
only in terms above T and for logs at least as advanced as P. A change in which N does not contain a majority of O is
refused: M could not exist. `raftreg recover` is for that case.

Why this is sufficient:
- No two groups commit side by side. A leader of N exists only after the disks of some M have changed, and a disk never
  returns to an older generation. The rest of O is a minority of O, so it elects no leader and commits nothing. Without
  the rule this would fail when the set shrinks: of a change from 5 to 3 voters that was made on two machines, two of
  three could elect a leader in N, and three of five in O.
- No committed entry is lost. An entry that O has committed is on a majority of O, so on a disk of M. The most advanced
  log of a majority contains all committed entries, and so does every log that is at least as advanced. Raft's own rule
  is not enough: after a change from 5 to 3 voters, two lagging voters are a majority of N, although only the third has
  entries that O has committed with the removed voters.
- No term has two leaders. A leader that O has elected had the votes of a majority of O. One of these voters is in M and
  was in that term or a later one, so that term is at most T. Otherwise an entry of a leader of O that reached only one
  peer, and an entry of the first leader of N, could have the same index and term and different content.

This holds whether or not the new peers of N may vote at once. They start as recovering, like a replaced disk, when the
others are a majority of N. When they are not (1 -> 3), no leader could be elected that way. Then the new peers vote at
once, under the rule, since a new store has made no promises.

A voter that follows a leader of generation g and has applied an entry of that leader's term has all entries that O has
committed. From then on Raft's own rule is enough for it, as for a voter that has left recovery.
"""

from __future__ import annotations

from typing import NamedTuple

from raftreg.raft.journal import Journal
from raftreg.raft.messages import Message, PreVote, RequestVote
from raftreg.raft.positions import Hello
from raftreg.storage.identity import Identity
from raftreg.storage.store import Store


class Standing(NamedTuple):
    """A voter's current term, and the term and index of its last log entry."""

    term: int
    log_term: int
    log_index: int


class VoterSet:
    """Restricts a voter's votes after an offline change of voters, so that no committed entry is lost.

    Its state is written with the next disk commit, which comes before any vote is sent.
    """

    def __init__(self, store: Store, journal: Journal) -> None:
        self._store = store
        self._journal = journal
        self._previous = frozenset(store.identity.previous_peers)
        self._met: dict[str, Standing] = {}
        remembered = store.voters_met()
        self.floor: Standing | None = None
        if remembered:
            self.floor = Standing(*remembered)
        elif not self._previous:
            self.floor = Standing(0, 0, 0)  # without a previous set, Raft's own rule is enough
        self._settle_if_met()

    @property
    def settled(self) -> bool:
        """Whether a majority of the previous voters is known to have adopted the new voter set, or no previous set
        exists.
        """
        return self.floor is not None

    def waits_for(self) -> str | None:
        """Return a message that explains which previous voters this voter needs before it votes, or None if it needs
        none.
        """
        if self.settled:
            return None
        identity = self._store.identity
        met = ", ".join(sorted(self._standings())) or "none"
        return (
            f"{identity.peer} does not vote before it has met a majority of the previous voters "
            f"({', '.join(identity.previous_peers)}) in generation {identity.membership_generation}; met: {met}. "
            "Run `raftreg peer rewrite` on the others too, and start them. If they are lost for good, use "
            "`raftreg recover`"
        )

    def meet(self, peer: str, hello: Hello) -> None:
        """Record a previous voter's handshake (hello), unless that voter is recovering. After an offline change of
        voters, this voter votes only once it has heard from a majority of the previous ones.
        """
        if self.settled or peer not in self._previous:
            return
        if hello.recovering:
            self._met.pop(peer, None)
        else:
            self._met[peer] = Standing(hello.term, hello.last_log_term, hello.last_index)
        self._settle_if_met()

    def _standings(self) -> dict[str, Standing]:
        name = self._store.identity.peer
        if name not in self._previous or self._store.recovering():
            return self._met
        journal = self._journal
        return {**self._met, name: Standing(journal.getCurrentTerm(), journal.last_term, journal.last_index)}

    def _settle_if_met(self) -> None:
        standings = self._standings().values()
        if self.settled or 2 * len(standings) <= len(self._previous):
            return
        term = max(standing.term for standing in standings)
        self._settle(Standing(term, *max(standing[1:] for standing in standings)))

    def _settle(self, floor: Standing) -> None:
        self.floor = floor
        self._met.clear()
        self._store.put_voters_met(*floor)

    def settle_on_own_log(self) -> None:
        """Lift the voting restriction that follows an offline change of voters, because this voter has received all
        committed entries from a leader of the new set.
        """
        if not self.settled:
            self._settle(Standing(0, 0, 0))

    def followed(self, leader: str | None, term: int, applied: int) -> None:
        """Lift the voting restriction that follows an offline change of voters, once this voter has applied an entry of
        its leader's `term`. Call it regularly.
        """
        if self.settled or leader is None:
            return
        entry = self._journal.entry(applied)
        if entry is not None and entry.term == term:
            self.settle_on_own_log()

    @property
    def term_floor(self) -> int:
        """The term that this voter must reach before it stands for election after an offline change of voters, so that
        no term of the previous voters is used again.
        """
        return self.floor.term if self.floor is not None else 0

    def may_stand(self) -> bool:
        return self.admits(self._journal.getCurrentTerm() + 1, self._journal.last_term, self._journal.last_index)

    def may_elect(self, message: PreVote | RequestVote) -> bool:
        """Return whether this voter may grant a vote or pre-vote, as far as changes of voters are concerned (see
        `admits`).

        A peer that was added to the running cluster never votes with an empty log. It was promoted with a log, so its
        store may have been replaced.
        """
        if self._store.identity.joined and self._journal.last_term == 0:
            return False
        return self.admits(message["term"], message["last_log_term"], message["last_log_index"])

    def admits(self, term: int, log_term: int, log_index: int) -> bool:
        """Return whether a candidate may be elected after an offline change of voters. Its term must be above those of
        the previous voter set, and its log must be known to have all entries that this set has committed.
        """
        floor = self.floor
        return floor is not None and term > floor.term and (log_term, log_index) >= floor[1:]


def objection(identity: Identity, hello: Message) -> str | None:
    """Return a message, for the logs of both peers, on how the voter set in a hello differs from this peer's. Return
    None if they are equal.
    """
    generation = hello.get("membership_generation")
    ours = identity.membership_generation
    if generation != ours:
        sets = f"the caller's voter set is generation {generation}, that of {identity.peer} is {ours}"
        return f"{sets}; see `raftreg peer list` on both machines"
    for name, mine in (("voters", identity.peers), ("previous_voters", identity.previous_peers)):
        if hello.get(name) != list(mine):
            theirs = hello.get(name)
            own = ", ".join(mine) or "none"
            return f"the caller's {name} of generation {generation} are {theirs}, those of {identity.peer} are {own}"
    return None
