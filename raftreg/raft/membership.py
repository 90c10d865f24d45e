"""Which peers vote, by the log: a leader changes the set while all peers run, one voter at a time.

A change is an entry of the log with the whole new set. A peer uses the last such entry that it has, committed or not,
and goes back to the one before when that entry is truncated. A new peer is a **learner** at first: it gets the log and
counts for nothing. A second change makes it a voter.

Two sets that differ by one voter have no disjoint majorities, which keeps Raft's guarantees under these rules:
- There is never more than one uncommitted change. A leader begins one only after it has committed an entry of its own
  term (`MembershipChanges.objection`): otherwise an older leader's change could return and commit beside it.
- Peers answer learners as they do voters, since a learner may have become one by an entry that they don't have yet, and
  a majority may need their vote. A candidate and a leader count only the voters of their own set, and no peer stands
  for election that isn't one of them. One that hears of a later set than its log has is neither any more: its votes
  were counted in the earlier one.
- A leader doesn't remove itself: it transfers leadership, and its successor removes it.
- No recovery (`raftreg.raft.recovery`) ends while a change is not committed: a removed voter may still hold a vote that
  the recovering one has forgotten.

A name may be used again for a new machine. Its **incarnation** is the index of the log entry that adds it, so that a
machine which was removed while it was away isn't mistaken for its successor, nor the successor for the voter that
others still know. It grows over new generations and epochs too, in which the set itself begins anew.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import NamedTuple

import msgpack

from raftreg.raft.journal import MEMBERS, Journal
from raftreg.storage.identity import Identity
from raftreg.storage.store import Store

REMOVED_MAX = 256
"""Names of removed peers that are remembered, the latest ones."""
MEMBERS_MAX = 32


class Member(NamedTuple):
    """`raft` is the address for other peers, `api` the URL for clients; empty: as in the configuration."""

    raft: str = ""
    api: str = ""
    votes: bool = True
    incarnation: int = 1


@dataclass(frozen=True)
class Membership:
    """Voters and learners by name. `index` is that of the log entry; 0: the set with which the generation began.

    `removed` has the last incarnation of each peer that was removed.
    """

    index: int
    members: Mapping[str, Member]
    removed: Mapping[str, int] = field(default_factory=dict)

    @cached_property
    def voters(self) -> frozenset[str]:
        return frozenset(name for name, member in self.members.items() if member.votes)

    @cached_property
    def learners(self) -> frozenset[str]:
        return frozenset(name for name, member in self.members.items() if not member.votes)

    def has_removed(self, name: str, incarnation: int) -> bool:
        """Whether this incarnation was removed. A later one has the name only after that."""
        member = self.members.get(name)
        return incarnation <= self.removed.get(name, 0) or (member is not None and incarnation < member.incarnation)

    def incarnation(self, name: str) -> int:
        """The last incarnation of this name; 0: there was none."""
        member = self.members.get(name)
        return member.incarnation if member is not None else self.removed.get(name, 0)

    # -- changes --------------------------------------------------------------------------------------------------

    def with_member(self, name: str, member: Member) -> Membership:
        """With a new or changed peer."""
        return Membership(self.index, {**self.members, name: member}, self.removed)

    def without(self, name: str, incarnation: int = 0) -> Membership:
        """Without a peer, which is remembered as removed, as are all of that name up to an incarnation."""
        members = {other: member for other, member in self.members.items() if other != name}
        last = max(incarnation, self.members[name].incarnation)
        return Membership(self.index, members, self.removed_with({name: last}))

    def removed_with(self, gone: Mapping[str, int]) -> dict[str, int]:
        """The removed peers and `gone`, the last incarnation of each; the latest ones if there are too many."""
        before = {name: last for name, last in self.removed.items() if name not in gone}
        return dict([*before.items(), *gone.items()][-REMOVED_MAX:])


def encode(membership: Membership, identity: Identity) -> bytes:
    """The content of an entry. It is valid in the epoch and generation of this identity only."""
    key = (identity.epoch, identity.membership_generation)
    members = {name: list(member) for name, member in membership.members.items()}
    packed: bytes = msgpack.packb([*key, membership.index, members, dict(membership.removed)])
    return packed


def decode(content: object, identity: Identity, index: int | None = None) -> Membership | None:
    """The set in an entry at `index`, in the store or in a message; None: it is of another generation, or malformed."""
    try:
        epoch, generation, at, members, removed = msgpack.unpackb(content)
        decoded = {name: Member(*fields) for name, fields in members.items()}
        kinds = {tuple(map(type, (name, *member))) for name, member in decoded.items()}
        numbers = {type(number) for number in (at, *removed.values())}
    except (TypeError, ValueError, AttributeError):
        return None
    if (epoch, generation) != (identity.epoch, identity.membership_generation):
        return None
    if kinds != {(str, str, str, bool, int)} or numbers != {int} or not any(one.votes for one in decoded.values()):
        return None
    return Membership(at if index is None else index, decoded, removed)


class Members:
    """The sets of one peer: the one in `effect`, and the last that is known to be `committed`."""

    def __init__(self, store: Store, journal: Journal) -> None:
        self._store = store
        self._journal = journal
        identity = store.identity
        founders = [name for name in identity.peers if name != identity.peer or not identity.joined]
        stored = decode(store.members(), identity)
        self.committed = stored or Membership(0, dict.fromkeys(founders, Member()), store.removed())
        self._listeners: list[Callable[[], None]] = []
        self._commit_listeners: list[Callable[[Membership], None]] = []
        self.effect = self._last()
        journal.on_members(self._follow)

    def _last(self) -> Membership:
        """The last set in the log, or the committed one where that is newer."""
        for entry in reversed(self._journal.members_entries):
            found = decode(entry.command[1:], self._store.identity, entry.log_index)
            if found is not None and found.index > self.committed.index:
                return found
        return self.committed

    def _follow(self) -> None:
        effect = self._last()
        if effect != self.effect:
            self.effect = effect
            for listener in self._listeners:
                listener()

    def on_change(self, listener: Callable[[], None]) -> None:
        """Call `listener` at once when another set takes effect."""
        self._listeners.append(listener)

    def on_commit(self, listener: Callable[[Membership], None]) -> None:
        """Call `listener(before)` when another set than `before` is known to be committed."""
        self._commit_listeners.append(listener)

    @property
    def began_anew(self) -> bool:
        """Whether the generation began after a change on stopped peers, or with an epoch."""
        return self._store.identity.membership_generation > 1

    @property
    def pending(self) -> bool:
        """Whether the set in effect is not known to be committed."""
        return self.effect.index > self.committed.index

    def applied(self, index: int, command: bytes) -> None:
        """An entry with a set is committed."""
        self.learn(decode(command[1:], self._store.identity, index))

    def learn(self, committed: Membership | None) -> None:
        """Take over a set that is committed, from the log or with a snapshot."""
        if committed is not None and committed.index > self.committed.index:
            before = self.committed
            self.committed = committed
            for listener in self._commit_listeners:
                listener(before)
            self._store.put_members(encode(committed, self._store.identity))
            self._follow()

    def encoded(self) -> bytes:
        """The committed set, for other peers."""
        return encode(self.committed, self._store.identity)


def present_identity(store: Store) -> Identity:
    """The identity of a stopped peer, as if its generation had begun with the voters that it knows now."""
    members = Members(store, Journal(store))
    # A later change by the log also completes the one with which the generation began.
    previous = () if members.committed.index else store.identity.previous_peers
    voters = tuple(sorted(members.effect.voters))
    return replace(store.identity, peers=voters, previous_peers=previous, joined=False, incarnation=1)


def logged_addresses(store: Store) -> dict[str, tuple[str, str]]:
    """HOST:PORT of the Raft and API listeners of a stopped peer's voters by name, of those that the log has."""
    members = Members(store, Journal(store)).effect.members
    return {name: (one.raft, one.api.split("://")[-1].rstrip("/")) for name, one in members.items() if one.raft}


def entry_of(membership: Membership, identity: Identity) -> bytes:
    """A log entry that changes the set."""
    return MEMBERS + encode(membership, identity)


def differs_too_much(before: Membership, after: Membership) -> str | None:
    """Why one change can't lead from one set to the other; None: it can."""
    if len(before.voters ^ after.voters) > 1:
        return "a change adds or removes one voter at a time"
    if not after.voters:
        return "there must be a voter"
    if len(after.members) > MEMBERS_MAX:
        return f"there can be at most {MEMBERS_MAX} voters and learners"
    return None
