"""Decides whether a voter with static membership and an empty disk bootstraps a cluster, joins one, or recovers.

An empty disk can't distinguish a new cluster from one in which it has forgotten its votes. So it gets a random **disk
ID**, neither votes nor opens Raft links, and queries the other configured voters. Each responds that it is `Empty` too,
or with the `Standing` of its store.

- One voter, the **founder**, bootstraps the cluster: the voter that has initial data, or else the first by name. When
  all others have responded that they are empty, it creates the first store, which records their disk IDs. Without
  initial data it also needs an operator's **permit**, since all disks may have been lost.
- Every other voter copies the identity of a store that is reported to it. It votes at once only if its disk ID is
  recorded and no voter remembers its name. The ID is deleted before the store is used, so that disk has never voted or
  acknowledged an entry. Any other disk recovers (`raftreg.raft.recovery`).

No second cluster forms while a store of the first exists, since the founder needs every voter's response. A voter that
has reported to a founder that it is empty discards the responses in flight (`raftreg.links.founding`): they may come
from an earlier founder, whose disk is lost.
"""

from __future__ import annotations

import secrets
from collections.abc import Mapping
from dataclasses import dataclass, replace

import msgspec

from raftreg.raft.membership import Member, Membership, decode, encode
from raftreg.raft.node import RaftNode
from raftreg.storage.identity import FORMAT, Identity
from raftreg.storage.program import REGISTRY, Program


class Empty(msgspec.Struct, frozen=True, tag="empty"):
    """The response to a bootstrap query from a voter that has yet to bootstrap or join the cluster.

    `names` are its configured voters, and `address` is its own address. `has_data` means that it has initial data with
    which the cluster must begin. `scope` describes the further configuration on which all voters must agree.
    """

    disk: str
    names: tuple[str, ...]
    address: str
    has_data: bool = False
    scope: str = ""


class Standing(msgspec.Struct, frozen=True, tag="standing"):
    """The response to a bootstrap query from a peer of a running cluster. `members` is its encoded current
    membership.
    """

    identity: Identity
    members: bytes
    commit: int
    remembers_asker: bool
    scope: str = ""

    @property
    def membership(self) -> Membership:
        return decode(self.members, self.identity) or Membership(0, {})


Answer = Empty | Standing | str
"""The result of a bootstrap query to one voter: its response, or a string that explains why there is none."""


@dataclass(frozen=True)
class Bootstrap:
    """The decision that this voter bootstraps a new cluster, empty or from its own initial data."""

    identity: Identity


@dataclass(frozen=True)
class Join:
    """The decision to join a running cluster with an empty store. `identity` is this voter's, except for `store_id`."""

    identity: Identity
    membership: Membership
    recovering: bool


def standing_of(raft: RaftNode, asker: str) -> Standing:
    """Return a running peer's response to the bootstrap query of the voter `asker`."""
    members = encode(raft.members.effect, raft.store.identity)
    return Standing(raft.store.identity, members, raft.commit_index, raft.positions.remembered(asker) is not None)


def may_bootstrap(name: str, own: Empty) -> bool:
    """Return whether this voter may be the one that bootstraps the cluster: it has initial data, or is first by
    name.
    """
    return own.has_data or name == own.names[0]


def decide(
    name: str, own: Empty, answers: Mapping[str, Answer], program: Program, has_permit: bool
) -> Bootstrap | Join | str:
    """Decide from the responses of all other voters whether this voter bootstraps or joins a cluster. If it must wait,
    return the reason as a string.

    `has_permit` means that an operator has requested this voter to bootstrap an empty cluster.
    """
    known = {other: answer for other, answer in answers.items() if not isinstance(answer, str)}
    empty = {other: answer for other, answer in {**known, name: own}.items() if isinstance(answer, Empty)}
    stores = {other: answer for other, answer in known.items() if isinstance(answer, Standing)}
    silent = {other: answer for other, answer in answers.items() if isinstance(answer, str)}
    with_data = sorted(other for other, answer in empty.items() if answer.has_data)
    for other, answer in known.items():
        if answer.scope != own.scope:
            return f"{other} is configured as {answer.scope}, and {name} as {own.scope}: correct one of them"
    if len(with_data) + bool(stores) > 1:
        return _describe_conflicting_data(with_data, sorted(stores), program)
    if stores:
        return _decide_join(name, own, stores, silent, program)
    for other, answer in empty.items():
        if answer.names != own.names:
            return (
                f"{other} lists [{', '.join(answer.names)}] as peers, but {name} lists "
                f"[{', '.join(own.names)}]: correct one list"
            )
    if silent:
        return f"a new {program.whole} needs all of its peers, and {_describe_unreachable(silent)}"
    founder = (with_data or own.names)[0]
    if not with_data and not (founder == name and has_permit):
        return _describe_missing_permit(founder, program)
    if founder != name:
        return f"all other peers are empty, and {founder} will bootstrap the {program.whole} from its data"
    disks = tuple(sorted(answer.disk for answer in empty.values()))
    return Bootstrap(Identity(FORMAT, secrets.token_hex(8), 1, name, own.names, store_id="", first_disks=disks))


def _describe_missing_permit(founder: str, program: Program) -> str:
    whole = program.whole
    if program == REGISTRY:
        command, harm = "raftreg bootstrap", "would issue the same IDs again; mount its volumes, or restore a backup"
    else:
        command, harm = f"{program.name} group bootstrap", "would lack the queued writes; mount its volumes first"
    return (
        f"all peers are empty. For a new {whole}, run `{command}` at {founder}. Don't if this {whole} has had data: an "
        f"empty one {harm}"
    )


def _describe_conflicting_data(with_data: list[str], running: list[str], program: Program) -> str:
    """Return the error message for several peers that each have their own data for the cluster."""
    first = with_data[0]
    others = ", ".join([*with_data[1:], *running])
    advice = "Stop all of them except the peer whose data you want to keep, and move their data away"
    if running:
        advice = (
            f"They run as a {program.whole}. For {first} to join them, stop it and move its data away. Only if "
            f"{first} was restored or recovered to replace them, stop them and move their data away instead"
        )
    return (
        f"{first} has data with which it would bootstrap the {program.whole}, but these have data too: {others}. "
        f"{advice}. A registry peer's data are the folder `store` in data_dir; a gateway's are all of data_dir"
    )


def _decide_join(
    name: str, own: Empty, stores: Mapping[str, Standing], silent: Mapping[str, str], program: Program
) -> Join | str:
    """Return how this voter joins the cluster of the running peers in `stores`, or the reason why it cannot yet."""
    if len({standing.identity.cluster_id for standing in stores.values()}) > 1:
        clusters = ", ".join(f"{other} of {standing.identity.cluster_id}" for other, standing in sorted(stores.items()))
        return f"peers of several {program.whole}s respond ({clusters}): correct the list of peers"
    newest = max(
        stores.values(),
        key=lambda standing: (standing.identity.epoch, standing.identity.membership_generation, standing.commit),
    )
    membership = newest.membership
    member = membership.members.get(name)
    if member is None:
        return (
            f"{name} is not a peer of the running {program.whole}, which has {', '.join(sorted(membership.members))}: "
            f"`{program.name} peer add` adds it. The leader of a gateway group also adds the peers in its own list"
        )
    if member.raft not in ("", own.address):
        return f"the {program.whole} has {name} at {member.raft}, not at {own.address}: see `{program.name} peer move`"
    joined = member.incarnation > 1 or name not in newest.identity.peers
    identity = replace(newest.identity, peer=name, observer=False, joined=joined, incarnation=member.incarnation)
    if not member.votes:
        return _as_learner(Join(identity, membership, recovering=False), member, stores, silent)
    is_first = all(
        own.disk in standing.identity.first_disks and not standing.remembers_asker for standing in stores.values()
    )
    return Join(identity, membership, recovering=joined or not is_first)


def _as_learner(join: Join, member: Member, stores: Mapping[str, Standing], silent: Mapping[str, str]) -> Join | str:
    """Return `join` if all voters list this peer as the same learner, and otherwise the reason to wait.

    A learner needs no recovery, but any one voter may know that it has already been promoted.
    """
    name = join.identity.peer
    for voter in sorted(join.membership.voters):
        if voter not in stores or stores[voter].membership.members.get(name) != member:
            why = silent.get(voter, "it runs without that change, or is missing from the list of peers")
            return f"{name} is being added, and all voters must know of that; {voter} does not yet: {why}"
    return join


def _describe_unreachable(silent: Mapping[str, str]) -> str:
    return "; ".join(f"{other} does not respond ({why})" for other, why in sorted(silent.items()))
