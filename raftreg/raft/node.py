"""One Raft voter: pysyncobj's algorithm with our journal, transport rules and snapshots. No sockets, no asyncio.

The owner calls `tick` whenever frames, proposals or reads wait, and periodically (see `rest_s`). One tick is:

    deliver all frames -> pre-vote -> pysyncobj's tick -> send a leader's append_entries
    -> one durable commit, if log, term or vote changed -> send the other messages
    -> a follower that has stored entries applies now -> complete proposals and reads

Nothing that promises durability (an acknowledgement, a vote, a client's response) is sent before its changes are on
the disk (`commits`). Any exception on the way is fatal: the process stops, since its log may differ from its disk.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from typing import Any, ClassVar, Protocol, cast

import lmdb

from raftreg.config import Limits, Timing
from raftreg.model.status import Role
from raftreg.raft import engine
from raftreg.raft.append_window import AppendWindow
from raftreg.raft.clock import now
from raftreg.raft.clock_skew import Clocks
from raftreg.raft.commits import Commits
from raftreg.raft.damage import Damage
from raftreg.raft.digests import Digests, StateChecks
from raftreg.raft.elections import Elections
from raftreg.raft.hellos import Hellos
from raftreg.raft.journal import Journal
from raftreg.raft.mailbox import AnyMessage, Mailbox, Network
from raftreg.raft.membership import Members
from raftreg.raft.membership_changes import MembershipChanges
from raftreg.raft.messages import (
    CLOCK,
    MEMBERSHIP,
    RECOVERING,
    TERM,
    Acknowledgement,
    AppendEntries,
    Message,
    RaftMessage,
    has_fields,
    has_raft_content,
)
from raftreg.raft.observers import FROM_OBSERVERS, Observers
from raftreg.raft.pace import Pace
from raftreg.raft.pace_reports import PaceReports
from raftreg.raft.position_reports import PositionReports
from raftreg.raft.positions import Hello, Positions
from raftreg.raft.read_index import ReadIndex
from raftreg.raft.read_rounds import Complete, Completions
from raftreg.raft.recovery import VoterRecovery
from raftreg.raft.slowness import Slowness
from raftreg.raft.snapshots import Fatal, Snapshots, unchecked_rows
from raftreg.raft.status import Status
from raftreg.raft.storage_reports import StorageReports
from raftreg.raft.transport import RaftTransport
from raftreg.raft.voter_set import VoterSet
from raftreg.storage.store import Store
from raftreg.storage.view import View

logger = logging.getLogger(__name__)

_SHARE_PERIOD_S = 1.0
# Timers count milliseconds, and may run out a little before their time.
_TIMER_SLACK_S = 0.001
# A follower has a tick for each heartbeat. It needs one of its own only if that is overdue.
_REST_HEARTBEATS = 1.5
# The largest increase of the term by one message; a century of elections needs less. Terms never fall, so one wrong
# message near the largest number would end all elections. A voter approaches a much higher term in steps.
_TERM_STEP_MAX = 1 << 32
_TERM_RAISING_TYPES = frozenset(("append_entries", "request_vote", "term"))


class Apply(Protocol):
    """Applies one committed entry to the state; None is an entry without a command (it only advances the index)."""

    def __call__(self, view: View, index: int, payload: bytes | None) -> Any: ...


class RaftNode:
    """The Raft node of a voter or learner. All methods are called from one thread; listeners must only enqueue work.

    `apply` is called once per committed entry, in order, except for entries that a received snapshot covers.
    `fatal(reason)` ends the process. `wall_us` is this machine's clock, in microseconds since 1970. Without `checks`,
    `copy_module` names the module that copies the state for a snapshot. For `has_first_state`, see `RaftTransport`.
    """

    sends: ClassVar[frozenset[str] | None] = None
    """The message types, other than Raft's own, that this kind of node may send. None allows all."""

    def __init__(
        self,
        store: Store,
        *,
        apply: Apply,
        applied_index: Callable[[View], int],
        network: Network,
        limits: Limits,
        timing: Timing,
        fatal: Fatal,
        threaded_snapshots: bool = True,
        checks: StateChecks | None = None,
        copy_module: str | None = None,
        has_first_state: bool = False,
        wall_us: Callable[[], int] = lambda: time.time_ns() // 1000,
    ) -> None:
        engine.assert_engine()
        self.store = store
        self._apply = apply
        self._applied_index = applied_index
        self._limits = limits
        self._end_process = fatal
        self._heartbeat_s = timing.heartbeat_s
        self._failed: str | None = None
        self._inbox: list[tuple[str, Message]] = []
        self._was_leader = False
        self._completed: Completions = []
        self._shared_at = float("-inf")
        self._take_entries_listeners: list[Callable[[], None]] = []
        self._leadership_listeners: list[Callable[[bool], None]] = []

        self.journal = Journal(store)
        store.check_log(self.journal[:], applied_index)
        self.pace = Pace(timing)
        self.stalls = self.pace.stalls
        self.slowness = Slowness()
        self.observers = Observers(limits, timing, network.buffered)
        self.snapshots = Snapshots(
            store,
            self.journal,
            limits,
            peers=self,
            applied_index=applied_index,
            buffered=self.observers.waiting,
            fatal=self._fatal,
            threaded=threaded_snapshots,
            checked_rows=checks.checked_rows if checks is not None else unchecked_rows,
            copy_module=checks.copy_module if checks is not None else copy_module,
        )
        identity = store.identity
        self.members = Members(store, self.journal)
        self.core = engine.Core(
            None if identity.observer else identity.peer,
            sorted(self.members.effect.voters - {identity.peer}),
            self.journal,
            self.snapshots,
            timing,
            apply=self._apply_entry,
            members=self.members.applied,
            take_entries=self._take_entries,
            may_stand=lambda: self.status.may_stand() and not self.elections.lacks_pre_vote,
        )
        self.core.resume(max(applied_index(store.view()), 1))
        self.core.on_role_change(self.snapshots.stop_serving)
        self.status = Status(store, self.journal, self.members, self.core, self.observers, self.pace)
        self.name = self.status.name
        self._mailbox = Mailbox(network, self.status, self.sends)
        for kind, handler in self.snapshots.relay.handlers().items():
            self._mailbox.register(kind, handler)
        self.transport = RaftTransport(
            self.status,
            self._mailbox,
            self.snapshots,
            AppendWindow(limits.append_window_bytes),
            self.observers,
            timing.heartbeat_s,
            has_first_state,
        )
        self.positions = Positions(store)
        self.commits = Commits(store, self.journal, self.core, self.positions, self.snapshots)
        self.commits.on_commit(self.pace.committed)
        self.voters = VoterSet(store, self.journal)
        self.clocks = Clocks(self.status, self._mailbox, wall_us)
        self.elections = Elections(self.status, self._mailbox, self.voters, self.clocks, self.pace)
        self.recovery = VoterRecovery(self.status, self._mailbox)
        self.hellos = Hellos(self.status, self.positions, self.recovery, self.voters)
        self.damage = Damage(self.status, self._mailbox, end_process=self._fatal, transfer_max_s=timing.transfer_max_s)
        self.digests = Digests(
            self.status, self._mailbox, self.damage, checks=checks, limits=limits, period_s=timing.digest_period_s
        )
        self.reads = ReadIndex(self.status, self._mailbox, self.transport, self.damage, self._completed)
        self.storage_reports = StorageReports(self.status, self._mailbox)
        self._pace_reports = PaceReports(self.status, self._mailbox, self.pace, self.slowness)
        self._position_reports = PositionReports(self.status, self._mailbox, self.positions)
        self.membership_changes = MembershipChanges(
            self.status, self._mailbox, self.transport, self.positions, self._completed
        )
        if not self.others and not self.recovering:
            self.core.set_election_deadline(0)  # no other peer can be the leader
        self.recovery.report_loss()
        self.commits.begin()

    # -- for the owner --------------------------------------------------------------------------------------------

    def on_take_entries(self, listener: Callable[[], None]) -> None:
        """Call `listener` in every tick of a leader so that it can `append` entries, unless this peer is stopping
        because of corruption.
        """
        self._take_entries_listeners.append(listener)

    def on_leadership(self, listener: Callable[[bool], None]) -> None:
        """Call `listener(leads)` when this node has gained or lost leadership, at the end of the tick."""
        self._leadership_listeners.append(listener)

    def on_commit(self, listener: Callable[[float], None]) -> None:
        """Call `listener(seconds)` after every disk commit, with its duration."""
        self.commits.on_commit(listener)

    @property
    def is_leader(self) -> bool:
        return self.core.is_leader

    @property
    def leader(self) -> str | None:
        """The name of the known leader. None if there is none, or if it has been silent for an election timeout."""
        return self.status.leader

    @property
    def role(self) -> Role:
        if self.recovering:
            return "recovering"
        if self.is_leader:
            return "leader"
        return "follower" if self.leader is not None else "candidate"

    @property
    def others(self) -> tuple[str, ...]:
        """The other voters."""
        return self.status.others

    @property
    def recovering(self) -> bool:
        """Whether this voter may have lost votes or acknowledged entries. If so, it neither votes nor stands for
        election.
        """
        return self.status.recovering

    @property
    def term(self) -> int:
        return self.core.term

    @property
    def commit_index(self) -> int:
        return self.core.commit_index

    @property
    def applied(self) -> int:
        return self.core.applied

    def match_index(self, peer: str) -> int | None:
        """Return the index up to which a peer's log is known to match this leader's, or None if this node does not
        lead.
        """
        return self.core.match_index(peer) if self.is_leader else None

    def is_connected(self, peer: str) -> bool:
        """Return whether the links to and from a voter are open."""
        return peer in self.status.connected

    def is_recovering(self, peer: str) -> bool:
        """Return whether this leader knows that another voter is recovering from a possible loss of votes or
        entries.
        """
        return peer in self.status.recovering_peers

    def staleness_s(self) -> float | None:
        """Return the seconds since the applied state was last known to be current, or None if it never was.

        That is the last time at which a quorum confirmed a leader whose commits up to then are applied here.
        """
        return self.reads.staleness_s()

    def read_index(self, complete: Complete) -> None:
        """Request a read index: a read from a state that has applied it is linearizable with this call.

        `complete` is called with the index, or with None if no leader can confirm one. The caller may then retry.
        """
        self.reads.request(complete)

    def append(self, payload: bytes, done: Callable[[Any], None]) -> None:
        """Append one entry to the log. Call it only from an `on_take_entries` listener.

        `done(result)` is called once the entry is applied here with the term in which it was appended. Don't expect the
        call if leadership is lost first; see `on_leadership`.
        """
        if len(payload) >= engine.ENTRY_BYTES_MAX:
            raise ValueError(f"a log entry of {len(payload)} bytes is too large; the limit is {engine.ENTRY_BYTES_MAX}")
        self.core.queue(engine.regular_entry(payload), lambda result: self._completed.append((done, result)))

    def transfer_leadership(self, to: str | None = None) -> bool:
        """Request that a voter, by default the one with the longest log, takes over leadership.

        Return False if no request was sent, for example because that voter lacks part of the log. A request may be
        lost.
        """
        return self.core.transfer_leadership(to)

    # -- links ----------------------------------------------------------------------------------------------------

    def greet(self, peer: str, hello: Hello) -> bool:
        """Record a voter's handshake, and return whether it may connect. It may not if its term, log or store ID
        suggests that it has lost votes or acknowledged entries.
        """
        accepted = self.hellos.accept(peer, hello)
        if accepted:
            self._forget_process(peer)  # messages of its old process may have arrived after the link broke
        return accepted

    def _forget_process(self, peer: str) -> None:
        """Drop the queued messages, pending reads and reports of a peer whose process may have been replaced."""
        self._inbox = [item for item in self._inbox if item[0] != peer]
        self.reads.forget_peer(peer)
        self.storage_reports.forget(peer)
        self.pace.forget(peer)
        self.slowness.forget(peer)

    def link_up(self, peer: str, *, observer: bool = False) -> None:
        """Start exchanging messages with a peer whose links are now open. `observer` means that it can never vote."""
        self.damage.forget(peer)
        if observer or peer in self.members.effect.learners:
            self.transport.observer_up(peer)
        else:
            self.transport.link_up(peer)
            self.clocks.request_time(peer)
            self._pace_reports.send_to(peer)
            self.storage_reports.send_to(peer)

    def link_down(self, peer: str) -> None:
        """Stop exchanging messages with a peer whose link broke or timed out. Its queued frames are dropped."""
        self._forget_process(peer)
        self.snapshots.peer_lost(peer)
        if peer in self.status.connected:
            self.transport.link_down(peer)
        elif peer in self.observers:
            self.transport.observer_down(peer)

    def send_now(self, peer: str, message: AnyMessage) -> None:
        """Send a message that depends on nothing being durable. It is lost if there is no link."""
        self._mailbox.send_now(peer, message)

    def receive(self, peer: str, message: Message) -> None:
        """Queue a decoded message from a peer's current link for the next tick."""
        self._inbox.append((peer, message))

    # -- one tick -------------------------------------------------------------------------------------------------

    def tick(self, housekeeping: bool = True) -> bool:
        """Run one iteration (tick) of the Raft loop, and return whether another should follow at once.

        A cluster's only voter needs that next tick to commit its new entries. A leader uses it to send its new commit
        index, or to confirm reads that had to wait. Only one tick per `tick_s` needs `housekeeping`.
        """
        try:
            return self._tick(housekeeping)
        except BaseException as error:
            self._failed = self._failed or repr(error)
            raise

    def _tick(self, housekeeping: bool) -> bool:
        inbox = self._inbox
        self._inbox = []
        for peer, message in inbox:
            self._handle(peer, message)
        if housekeeping:
            self.core.update_timeouts(self.pace)
        if not self.core.is_leader:
            self._seek_votes()
        self.reads.open_round()
        self.snapshots.begin_tick()
        announces = self.core.tick()
        self.transport.end_tick()
        self._compact()
        self.reads.confirm()
        if housekeeping:
            self._keep_house()
        self.digests.tick()
        if self.snapshots.damage is not None:
            self.damage.report(self.snapshots.damage)
        self.damage.tick()
        if self._failed is not None:
            raise RuntimeError(self._failed)  # pysyncobj may have swallowed the exception that came with it
        if self.core.is_leader and self.commits.term_on_disk == self.core.term:
            self._mailbox.release_appends()
        appended = self.journal.dirty
        if appended or self.store.commit_wanted or (housekeeping and self.commits.is_checkpoint_due):
            self.commits.commit()
        self._mailbox.release()
        if appended and not self.core.is_leader:
            self._apply_after_acknowledgement()
        self._complete()
        return (announces if self.others else appended) or self.reads.need_round

    def _apply_after_acknowledgement(self) -> None:
        self.core.apply_committed()
        self.reads.confirm()
        if self.store.commit_wanted:
            self.commits.commit()
        self._mailbox.release()

    def _keep_house(self) -> None:
        if self.is_leader and self.membership_changes.none_pending():
            self.recovery.send_goals(self.reads.echoed)
        self._finish_recovery()
        self._share_positions_and_goals()
        self.clocks.tick()
        self._pace_reports.tick()
        self.commits.check_file()

    def due_in_s(self) -> float | None:
        """Return the seconds until a tick must announce a delayed commit index, or None if none is delayed. Call it
        after a tick.
        """
        due_at = self.core.notices.due_at
        return None if due_at is None else max(due_at - now(), _TIMER_SLACK_S)

    def rest_s(self) -> float:
        """Return how many seconds the next tick can wait if nothing arrives, or 0 while work is in progress. Call it
        after a tick.
        """
        if self.leader is None or self.snapshots.are_served or self.store.abandoned_generations:
            return 0.0
        rest_s = _REST_HEARTBEATS * self._heartbeat_s
        if self.is_leader:
            rest_s = min(rest_s, self.core.sends_at() - now())
        elif not self.store.identity.observer:
            rest_s = min(rest_s, self.core.election_deadline - now())
        return max(0.0, rest_s + _TIMER_SLACK_S)

    def _fatal(self, reason: str) -> None:
        """End the process. If the `fatal` callback returns, as in a simulation, nothing more is committed or sent."""
        self._failed = reason
        self._end_process(reason)

    def _complete(self) -> None:
        leader = self.core.is_leader
        if not leader:
            self.reads.abandon()
            self.membership_changes.abandon()
        completed = self._completed.copy()
        self._completed.clear()
        for callback, value in completed:
            callback(value)
        if leader != self._was_leader:
            # After the completions: the outcome of entries applied in this very tick is known.
            self._was_leader = leader
            for listener in self._leadership_listeners:
                listener(leader)

    def _compact(self) -> None:
        if self.snapshots.compaction_due() and self.journal.first_index < self.applied - 1:
            self.core.forceLogCompaction()
        else:
            self.store.reclaim(self._limits.reclaim_rows_max, self._limits.reclaim_whole_rows_max)

    def _take_entries(self) -> None:
        if not self.damage.stopping:
            for listener in self._take_entries_listeners:
                listener()
            self.membership_changes.append()

    def _apply_entry(self, index: int, payload: bytes | None) -> Any:
        try:
            began_at = now()
            result = self._apply(self.store.view(), index, payload)
            self.commits.record_apply(began_at)
            if index == self.digests.note_at:
                self.digests.note(index)
            return result
        except Exception as error:
            logger.exception("log entry %d cannot be applied", index)
            self._fatal(f"log entry {index} cannot be applied: {error!r}")
            raise

    def _seek_votes(self) -> None:
        self.elections.seek_votes()

    # -- messages -------------------------------------------------------------------------------------------------

    def _handle(self, peer: str, message: Message) -> None:
        if not has_fields(message):
            logger.warning("malformed %r message from %s ignored", message.get("type"), peer)
        elif not self._accepts(peer, message["type"]):
            logger.warning("%s message from %s ignored: that peer's role does not allow it", message["type"], peer)
        elif message["type"] in _TERM_RAISING_TYPES and message["term"] > self.term + _TERM_STEP_MAX:
            logger.warning(
                "%s message from %s ignored: its term %d is implausibly far above this peer's term %d",
                message["type"],
                peer,
                message["term"],
                self.term,
            )
            self.core.adopt_term(self.term + _TERM_STEP_MAX)
        elif self._mailbox.handle(peer, message):
            pass
        elif has_raft_content(message):
            self._deliver(peer, cast("RaftMessage", message))
        else:
            logger.warning("malformed %s message from %s ignored", message["type"], peer)

    def _accepts(self, peer: str, kind: str) -> bool:
        """Return whether to handle a message of this type from this peer. Observers may send only `FROM_OBSERVERS`.

        Learners and connected unknown peers are treated as voters: an entry that this node lacks may have promoted
        them, and they may even lead.
        """
        may_vote = peer in self.members.effect.members or peer in self.status.connected
        return may_vote or (peer in self.observers and kind in FROM_OBSERVERS)

    def _deliver(self, peer: str, message: RaftMessage) -> None:
        if message["type"] == "request_vote" and not self.voters.may_elect(message):
            return
        if message["type"] == "timeout_now" and not (self.voters.settled and self.name in self.status.voters):
            return
        if message["type"] == "response_vote" and not self._counts(peer):
            return
        if message["type"] == "next_node_idx":
            self._note_acknowledgement(peer, message)
        applied = self.core.applied
        is_replaceable = self.journal.is_initial(applied)  # a snapshot may replace a new cluster's first state
        self.journal.replaced = None
        try:
            self.transport.deliver(peer, message)
        finally:
            self.journal.end_message()
        if self.journal.replaced is not None and self.journal.replaced <= applied and not is_replaceable:
            self._fatal(
                f"{peer} replaces entry {self.journal.replaced}, which is committed and applied here: the disks of "
                "other voters were rolled back to an older state. Stop all voters, and run "
                f"{self.store.program.recover} for the one with the longest log"
            )
        if message["type"] == "append_entries":
            self._after_append(peer, message)

    def _after_append(self, peer: str, message: AppendEntries) -> None:
        if "serialized" in message and self.applied != max(self._applied_index(self.store.view()), 1):
            # pysyncobj swallows what goes wrong while it rebases the log on a snapshot.
            self._fatal(f"log and state disagree after a snapshot: the state is not at applied index {self.applied}")
        if message["term"] == self.term:
            self.status.heard_leader()
            self.reads.heard_leader(message)
            if MEMBERSHIP in message:
                self.membership_changes.adopt_committed(message[MEMBERSHIP])
        else:
            self.elections.send_term(peer)

    def _note_acknowledgement(self, peer: str, message: Acknowledgement) -> None:
        if not self.core.is_leader or message[TERM] != self.core.term:
            return
        self.transport.note_clock(peer, message.get(CLOCK))
        if not self._counts(peer):
            return
        self.reads.acknowledged(peer, message)
        if message.get(RECOVERING):
            self.status.recovering_peers.add(peer)
            self.core.forget_match(peer)
            return
        self.status.recovering_peers.discard(peer)
        self.recovery.forget_goal(peer)
        if message["success"] and message["next_node_idx"] - 1 <= self.journal.last_index:
            self.positions.acknowledged(peer, message[TERM], message["next_node_idx"] - 1)

    def _counts(self, peer: str) -> bool:
        """Return whether a peer is a current voter, whose votes and acknowledgements can count towards a quorum."""
        return self.status.is_voter(peer)

    # -- recovery and positions -----------------------------------------------------------------------------------

    def begin_recovery(self, why: str) -> None:
        """Durably stop voting and leading until this voter has caught up, because it may have lost acknowledged entries
        or votes. See `raftreg.raft.recovery`.
        """
        if self.recovering:
            return
        self.recovery.begin(why)
        if self.is_leader:
            self.core.step_down()
        # Commit before any hello is sent. The others then forget what this voter had acknowledged, so after a crash it
        # must not restart as a normal voter.
        try:
            self.commits.commit()
        except Exception as error:
            self._fatal(f"cannot record on disk that this voter must recover: {error!r}")
            raise

    def _finish_recovery(self) -> None:
        self.voters.followed(self.leader, self.term, self.applied)
        leader = self.recovery.caught_up_with()
        if leader is not None:
            self.recovery.end()
            # The vote of this term may have been forgotten; giving it to the known leader cannot contradict it.
            self.core.vote_for(leader)
            self.voters.settle_on_own_log()

    def _share_positions_and_goals(self) -> None:
        """As leader, once a second, send all voters' log positions to the voters. For each voter that may have lost
        entries or votes, also set the log index that it must reach before it votes again.
        """
        if not self.is_leader or now() - self._shared_at < _SHARE_PERIOD_S:
            return
        self._shared_at = now()
        self._position_reports.broadcast()
        if self.membership_changes.none_pending():
            self.recovery.set_goals(self.reads.round + 1, self.reads.committed())

    def save_applied(self) -> None:
        """Commit the log and the applied state to LMDB, so that the store needs no write-ahead file. Call it between
        ticks, before an orderly stop.
        """
        if self._failed is not None:
            return
        try:
            self.commits.end()
        except lmdb.Error as error:
            self._fatal(f"the last checkpoint failed, so the next start needs the write-ahead file: {error}")

    def close(self) -> None:
        """Close the node and its store, discarding changes that are not durable."""
        self.snapshots.close()
        self.store.close()
