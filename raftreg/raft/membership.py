"""The set of voters and learners as the Raft log records it. A leader changes it online, one voter at a time.

A change is an entry of the log with the whole new set. A peer uses the last such entry that it has, committed or not,
and goes back to the one before when that entry is truncated. A new peer is a **learner** at first: it gets the log and
is never part of a quorum. A second change makes it a voter.

Two sets that differ by one voter have no disjoint majorities, which keeps Raft's guarantees under these rules:
- There is never more than one uncommitted change. A leader begins one only after it has committed an entry of its own
  term (`MembershipChanges.objection`): otherwise an older leader's change could return and commit beside it.
- Peers respond to learners as they do to voters, since a learner may have been promoted by an entry that they don't
  have yet, and a majority may need their vote. A candidate and a leader count only the voters of their own set, and no
  peer stands for election that isn't one of them. A candidate or leader that learns of a later set than its log has
  steps down: its votes were counted in the earlier set.
- A leader doesn't remove itself: it transfers leadership, and its successor removes it.
- No recovery (`raftreg.raft.recovery`) ends while a change is not committed: a removed voter may still hold a vote that
  the recovering one has forgotten.

A name may be used again for a new machine. Its **incarnation** is the index of the log entry that adds it, so that a
machine which was removed while unreachable isn't mistaken for its successor, nor the successor for the voter that
others still know. It grows over new generations and epochs too, in which the set itself begins anew. A new
**generation** begins when the set is rewritten on stopped peers (`raftreg.raft.voter_set`).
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
"""The number of most recently removed peers whose names are remembered."""
MEMBERS_MAX = 32


class Member(NamedTuple):
    """One voter or learner. `raft` is its address for other peers and `api` its URL for clients; if they are empty, the
    configured values apply.
    """

    raft: str = ""
    api: str = ""
    votes: bool = True
    incarnation: int = 1


@dataclass(frozen=True)
class Membership:
    """One version of the cluster's set of voters and learners.

    `index` is the log index of the entry that set it, or 0 for the initial set. `removed` maps the names of removed
    peers to the highest incarnation that counts as removed. Incarnations distinguish machines that have used the same
    name.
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
        """Return whether the peer with this name and incarnation was removed. A member with the same name and a later
        incarnation implies that it was.
        """
        member = self.members.get(name)
        return incarnation <= self.removed.get(name, 0) or (member is not None and incarnation < member.incarnation)

    def incarnation(self, name: str) -> int:
        """Return a member's incarnation, which distinguishes machines that have used the same name. For a removed peer,
        return the highest incarnation that counts as removed, and for an unknown name 0.
        """
        member = self.members.get(name)
        return member.incarnation if member is not None else self.removed.get(name, 0)

    # -- changes --------------------------------------------------------------------------------------------------

    def with_member(self, name: str, member: Member) -> Membership:
        """Return a copy in which the peer `name` is added or replaced."""
        return Membership(self.index, {**self.members, name: member}, self.removed)

    def without(self, name: str, incarnation: int = 0) -> Membership:
        """Return a copy of the membership without the peer `name`. All machines with that name count as removed up to
        the peer's own incarnation or `incarnation`, whichever is higher.
        """
        members = {other: member for other, member in self.members.items() if other != name}
        last = max(incarnation, self.members[name].incarnation)
        return Membership(self.index, members, self.removed_with({name: last}))

    def removed_with(self, gone: Mapping[str, int]) -> dict[str, int]:
        """Return the record of removed peers (name to incarnation) with those in `gone` added, limited to the latest
        `REMOVED_MAX` names.
        """
        before = {name: last for name, last in self.removed.items() if name not in gone}
        return dict([*before.items(), *gone.items()][-REMOVED_MAX:])


def encode(membership: Membership, identity: Identity) -> bytes:
    """Serialize a membership. The result is valid only in the epoch and membership generation of `identity`."""
    key = (identity.epoch, identity.membership_generation)
    members = {name: list(member) for name, member in membership.members.items()}
    packed: bytes = msgpack.packb([*key, membership.index, members, dict(membership.removed)])
    return packed


def decode(content: object, identity: Identity, index: int | None = None) -> Membership | None:
    """Deserialize a membership. Return None if it is malformed, or belongs to another epoch or generation than
    `identity`. For a log entry, pass its `index`, which replaces the encoded one.
    """
    try:
        epoch, generation, encoded_index, members, removed = msgpack.unpackb(content)
        decoded = {name: Member(*fields) for name, fields in members.items()}
        kinds = {tuple(map(type, (name, *member))) for name, member in decoded.items()}
        numbers = {type(number) for number in (encoded_index, *removed.values())}
    except (TypeError, ValueError, AttributeError):
        return None
    if (epoch, generation) != (identity.epoch, identity.membership_generation):
        return None
    if (
        kinds != {(str, str, str, bool, int)}
        or numbers != {int}
        or not any(member.votes for member in decoded.values())
    ):
        return None
    return Membership(encoded_index if index is None else index, decoded, removed)


class Members:
    """Tracks a peer's view of the membership: `effect` is the set in use, possibly uncommitted, and `committed` is the
    latest set known to be committed.
    """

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
        journal.on_members(self._update_effect)

    def _last(self) -> Membership:
        """Return the last membership in the log, or the committed membership if that is newer."""
        for entry in reversed(self._journal.members_entries):
            membership = decode(entry.command[1:], self._store.identity, entry.log_index)
            if membership is not None and membership.index > self.committed.index:
                return membership
        return self.committed

    def _update_effect(self) -> None:
        effect = self._last()
        if effect != self.effect:
            self.effect = effect
            for listener in self._listeners:
                listener()

    def on_change(self, listener: Callable[[], None]) -> None:
        """Call `listener` as soon as a different membership takes effect."""
        self._listeners.append(listener)

    def on_commit(self, listener: Callable[[Membership], None]) -> None:
        """Call `listener` with the previous committed membership whenever a newer one is known to be committed."""
        self._commit_listeners.append(listener)

    @property
    def began_anew(self) -> bool:
        """Whether the membership was ever rewritten outside the log: by an offline change of voters, or for a new
        epoch.
        """
        return self._store.identity.membership_generation > 1

    @property
    def pending(self) -> bool:
        """Whether the membership in effect is not yet known to be committed."""
        return self.effect.index > self.committed.index

    def applied(self, index: int, command: bytes) -> None:
        """Adopt the membership in an applied log entry as committed."""
        self.learn(decode(command[1:], self._store.identity, index))

    def learn(self, committed: Membership | None) -> None:
        """Adopt and store a committed membership, if it is newer than the known one."""
        if committed is not None and committed.index > self.committed.index:
            before = self.committed
            self.committed = committed
            for listener in self._commit_listeners:
                listener(before)
            self._store.put_members(encode(committed, self._store.identity))
            self._update_effect()

    def encoded(self) -> bytes:
        """Return the committed membership, serialized for other peers."""
        return encode(self.committed, self._store.identity)


def present_identity(store: Store) -> Identity:
    """Return a stopped peer's identity, with the initial voters replaced by the current voters from its log."""
    members = Members(store, Journal(store))
    # A later change by the log also completes the one with which the generation began.
    previous = () if members.committed.index else store.identity.previous_peers
    voters = tuple(sorted(members.effect.voters))
    return replace(store.identity, peers=voters, previous_peers=previous, joined=False, incarnation=1)


def logged_addresses(store: Store) -> dict[str, tuple[str, str]]:
    """Return the Raft and API addresses (HOST:PORT) by peer name, as far as a stopped peer's membership records
    them.
    """
    members = Members(store, Journal(store)).effect.members
    return {
        name: (member.raft, member.api.split("://")[-1].rstrip("/")) for name, member in members.items() if member.raft
    }


def entry_of(membership: Membership, identity: Identity) -> bytes:
    """Return the bytes of a log entry that sets this membership."""
    return MEMBERS + encode(membership, identity)


def why_invalid_change(before: Membership, after: Membership) -> str | None:
    """Return why a single membership change cannot lead from `before` to `after`, or None if it can."""
    if len(before.voters ^ after.voters) > 1:
        return "a change adds or removes one voter at a time"
    if not after.voters:
        return "there must be a voter"
    if len(after.members) > MEMBERS_MAX:
        return f"there can be at most {MEMBERS_MAX} voters and learners"
    return None
