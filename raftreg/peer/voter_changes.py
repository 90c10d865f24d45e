"""Online membership changes: the leader validates a change, appends it and waits for its commit.

Why single changes are safe: `raftreg.raft.membership`.
"""

from __future__ import annotations

import asyncio

from raftreg import errors
from raftreg.client.status import MemberStatus
from raftreg.config import split_address
from raftreg.credentials import certificates
from raftreg.links.voters import PeerLinks
from raftreg.peer.host import Host
from raftreg.raft.clock import now
from raftreg.raft.membership import Member, Membership

CAUGHT_UP_ENTRIES = 64
"""The most log entries that a peer may lack and still count as caught up, since it gets them a moment later."""


class VoterChanges:
    """Adds, promotes, moves and removes peers of a running cluster. Every change is idempotent.

    In a group of gateways (`is_group`), a peer may lack an API address, as a witness does. The only voter of a group
    may also change its addresses, since no client uses them.
    """

    def __init__(self, peer: Host, *, is_group: bool = False) -> None:
        self._is_group = is_group
        self._peer = peer
        self._raft = peer.raft
        self._program = peer.store.program
        self._waiting: dict[asyncio.Future[str | None], None] = {}
        self._raft.on_leadership(self._leadership_changed)

    # -- queries --------------------------------------------------------------------------------------------------

    def members(self) -> dict[str, MemberStatus]:
        """Return the status of all voters and learners, by name."""
        raft = self._peer.addresses.raft()
        api = self._peer.addresses.api()
        return {
            name: {
                "votes": member.votes,
                "raft": self._peer.addresses.own() if name == self._raft.name else next(iter(raft.get(name, ())), ""),
                "api": api.get(name, ""),
                "connected": self._connected(name) if self._raft.is_leader else None,
                "behind": self._behind(name) if self._raft.is_leader else None,
            }
            for name, member in sorted(self._raft.members.effect.members.items())
        }

    def removed(self) -> list[str]:
        """Return the names of the most recently removed peers, including names that a new peer has reused since."""
        return sorted(self._raft.members.effect.removed)

    def incarnation(self, name: str) -> int:
        """Return a member's incarnation, which distinguishes machines that have used the same name. Raises NotFound."""
        return self._member(name).incarnation

    def _member(self, name: str) -> Member:
        members = self._raft.members.effect.members
        if name not in members:
            raise errors.NotFound(
                f"{name[:80]!r} is not a voter or learner; the peers are {', '.join(sorted(members))}"
            )
        return members[name]

    def _connected(self, name: str) -> bool:
        return name == self._raft.name or self._raft.status.is_linked(name)

    def _behind(self, name: str) -> int | None:
        if name == self._raft.name:
            return 0
        match = self._raft.match_index(name)
        return None if match is None else self._raft.journal.last_index - match

    def _has_caught_up(self, name: str, least: int = 1) -> bool:
        """Return whether a peer has nearly the whole log, has acknowledged at least index `least`, and is not
        recovering.
        """
        behind = self._behind(name)
        acknowledged = name == self._raft.name or (self._raft.match_index(name) or 0) >= least
        recovers = self._raft.status.is_known_to_recover(name)
        return behind is not None and behind <= CAUGHT_UP_ENTRIES and acknowledged and not recovers

    def _awaits_first_response(self, name: str) -> bool:
        """Return whether this leader still awaits the first acknowledgement of a connected voter that is not
        recovering.
        """
        raft = self._raft
        return raft.is_connected(name) and not raft.match_index(name) and not raft.status.is_known_to_recover(name)

    # -- changes --------------------------------------------------------------------------------------------------

    async def add(self, name: str, raft: str, api: str) -> None:
        """Let a new peer receive the log as a learner. `raft` is HOST:PORT, `api` a URL.

        Raises BadRequest, Conflict, and what `_change` raises.
        """
        members = self._require_changeable_membership()
        _check_addresses(raft, None if self._is_group and not api else api)
        known = self.members().get(name)
        if known is not None and (known["raft"], known["api"]) == (raft, api):
            return
        if known is not None:
            advice = f"`{self._program.name} peer move` changes its addresses"
            if not self._is_group:
                advice += f", `raftreg peer replace {name} {name}` puts another machine in its place"
            raise errors.Conflict(f"{name} exists already, at {known['raft']}: {advice}")
        try:
            certificates.check_name(name, "peer")
        except ValueError as error:
            raise errors.BadRequest(str(error)) from None
        if name in self._raft.observers:
            raise errors.Conflict(f"{name} is an observer; a voter needs a name of its own")
        self._check_free(name, raft, api)
        member = Member(raft, api, votes=False, incarnation=self._next_index(members, name))
        await self._change(members.with_member(name, member))

    async def promote(self, name: str) -> None:
        """Make a learner a voter. Raises NotFound, and Unavailable until it has caught up. Raises Conflict if its disk
        was replaced, or if the new voter set would have no quorum.
        """
        members = self._require_changeable_membership()
        member = self._member(name)
        if member.votes:
            return
        if not self._connected(name) or self._raft.status.is_namesake(name):
            links = self._peer.links
            unreachable = links.unreachable(name) if isinstance(links, PeerLinks) else None
            where = f" ({self._raft.name} can't reach it at {unreachable})" if unreachable else ""
            raise errors.Unavailable(
                f"{name} is not connected yet{where}: start it, or run `{self._program.name} peer add` for it again. "
                f"`{self._program.name} peer move` changes its addresses"
            )
        if self._raft.status.is_known_to_recover(name):
            raise errors.Conflict(
                f"the disk of {name} was replaced before it became a voter: run `{self._program.name} peer remove "
                f"{name}`, then add it again"
            )
        if not self._has_caught_up(name, least=members.index):
            behind = self._behind(name) or 0
            raise errors.Unavailable(f"{name} still lacks {behind} log entries", behind=behind)
        wanted = members.with_member(name, member._replace(votes=True))
        await self._confirm_quorum(wanted, name)
        await self._change(wanted)

    async def remove(self, name: str) -> None:
        """Remove a voter or learner, which may be dead.

        A leader can't remove itself: it transfers leadership and raises NotLeader, so that the caller repeats the
        request at its successor. Raises NotFound for an unknown peer, and Conflict if the remaining voters would have
        no quorum.
        """
        members = self._require_changeable_membership()
        if name not in members.members and name in members.removed:
            return
        member = self._member(name)
        if member.votes and len(members.voters) == 1:
            raise errors.Conflict(f"{name} is the only voter; add another one first")
        wanted = members.without(name, self._raft.journal.last_index)
        if member.votes:
            await self._confirm_quorum(wanted)
        if name == self._raft.name:
            await self._peer.leadership.transfer()
            raise errors.NotLeader(self._raft.leader)
        await self._change(wanted)

    async def move(self, name: str, raft: str, api: str) -> None:
        """Change the addresses of a voter or learner.

        Raises NotFound for an unknown peer, and BadRequest for an invalid address. Raises Conflict if another peer has
        the address, or if there would be no quorum while the moved voter restarts.
        """
        members = self._require_changeable_membership()
        member = self._member(name)
        _check_addresses(raft, None if self._is_group and not api else api)
        self._check_free(name, raft, api)
        if (member.raft, member.api) != (raft, api):
            if member.votes and (self._raft.others or not self._is_group):
                await self._confirm_quorum(members, away=name)  # until it listens there
            await self._change(members.with_member(name, member._replace(raft=raft, api=api)))

    def _next_index(self, members: Membership, name: str) -> int:
        """Return the incarnation for a new peer, which distinguishes it from earlier machines with that name.

        It is the next log index, but above the name's previous incarnation: after a restore from a backup, an index may
        have been used before.
        """
        return max(self._raft.journal.last_index, members.incarnation(name)) + 1

    def _require_changeable_membership(self) -> Membership:
        """Return the current membership as the base of a change. Raises NotLeader, or Unavailable while another change
        is pending.
        """
        if not self._raft.is_leader:
            raise errors.NotLeader(self._raft.leader)
        if not self._raft.membership_changes.none_pending():
            raise errors.Unavailable("another change of the voters is not committed yet")
        return self._raft.members.effect

    def _check_free(self, name: str, raft: str, api: str) -> None:
        for other, status in self.members().items():
            if other != name and _listeners(raft, api) & _listeners(status["raft"], status["api"]):
                raise errors.Conflict(f"{other} has that address already; give {name} addresses of its own")

    async def _confirm_quorum(self, wanted: Membership, promoted: str | None = None, away: str | None = None) -> None:
        """Wait until a quorum of the membership `wanted` has responded to a new heartbeat, since the link to a voter
        that has just failed still looks open. Raises NoQuorum, Conflict and the errors of
        `_require_changeable_membership`.
        """
        reads = self._raft.reads
        name = self._raft.name
        next_round = reads.round + 1
        deadline = now() + self._peer.limits.propose_deadline_s
        while True:
            able = self._available_voters(wanted, promoted, away)
            silent = sorted(
                voter for voter in able if voter not in (name, promoted) and reads.echoed(voter) < next_round
            )
            if 2 * (len(able) - len(silent)) > len(wanted.voters):
                return
            if now() >= deadline:
                raise errors.NoQuorum(f"{name} leads, and gets no response from {', '.join(silent)}")
            await asyncio.sleep(self._peer.timing.tick_s)
            self._require_changeable_membership()

    def _available_voters(self, wanted: Membership, promoted: str | None, away: str | None) -> set[str]:
        """Return the voters of the membership `wanted` that are connected and up to date, except `away`, which is about
        to restart.

        If they are too few for a quorum, raise Conflict, or NoQuorum if voters that have not responded yet could make
        up for it.
        """
        able = {
            voter
            for voter in wanted.voters - {away}
            if voter in (self._raft.name, promoted) or (self._raft.is_connected(voter) and self._has_caught_up(voter))
        }
        needed = len(wanted.voters) // 2 + 1
        missing = sorted(wanted.voters - able)
        unheard = [voter for voter in missing if self._awaits_first_response(voter)]
        if len(able) < needed <= len(able) + len(unheard):
            raise errors.NoQuorum(
                f"{self._raft.name} leads, and waits for the first response from {', '.join(unheard)}"
            )
        if len(able) < needed:
            remedy = f"Start {', '.join(missing)}, or first remove the voters that are lost for good"
            if away is not None:
                others = ", ".join(name for name in missing if name != away)
                alone = "Add a third peer first" if self._is_group else "Stop all peers, and run `raftreg peer rewrite`"
                remedy = f"{away} has to restart at its new address. " + (f"Start {others} first" if others else alone)
            raise errors.Conflict(
                f"the {self._program.whole} would stop: {needed} of {', '.join(sorted(wanted.voters))} must be "
                f"connected and up to date after this change. {remedy}",
                code="quorum_needed",
            )
        return able

    async def _change(self, wanted: Membership) -> None:
        """Append the new membership to the log, and wait until it is committed.

        Raises Unavailable if this leader can't append it now, and OutcomeUnknown after a timeout or the loss of
        leadership.
        """
        done: asyncio.Future[str | None] = asyncio.get_running_loop().create_future()
        self._waiting[done] = None

        def settle(refusal: str | None) -> None:
            if not done.done():
                done.set_result(refusal)

        self._raft.membership_changes.request(wanted, settle)
        self._peer.wake()
        try:
            async with asyncio.timeout(self._peer.limits.propose_deadline_s):
                refusal = await done
        except TimeoutError:
            raise errors.OutcomeUnknown(
                "the membership change was not committed in time, but may still be; "
                f"`{self._program.name} peer list` shows the voters"
            ) from None
        finally:
            del self._waiting[done]
        if refusal is not None:
            raise errors.Unavailable(refusal)

    def _leadership_changed(self, leading: bool) -> None:
        if leading:
            return
        for done in self._waiting:
            if not done.done():
                done.set_exception(errors.OutcomeUnknown("leadership was lost during the change; repeat the command"))


def _listeners(raft: str, api: str) -> set[str]:
    """Return a peer's Raft and API addresses as HOST:PORT, leaving out empty ones."""
    return {raft, api.partition("://")[2]} - {""}


def _check_addresses(raft: str, api: str | None) -> None:
    scheme, _, address = (api or "").partition("://")
    try:
        split_address(raft)
        if api is None:
            return
        split_address(address)
    except ValueError as error:
        raise errors.BadRequest(f"raft must be HOST:PORT and api https://HOST:PORT: {error}") from None
    if scheme not in ("https", "http"):
        raise errors.BadRequest(f"api must be https://HOST:PORT, not {api[:80]!r}")
    if address == raft:
        raise errors.BadRequest(f"raft and api are both {raft[:80]!r}; give each a port of its own")
