"""The adapter that runs pysyncobj's Raft algorithm with our journal, snapshots and transport.

pysyncobj has no interface for such parts, so this module patches attributes of its module and of its class; those
places are marked SEAM. Its source is pinned by hash, and the private names that are used are asserted.
"""

from __future__ import annotations

import functools
import hashlib
import inspect
import logging
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import pysyncobj.syncobj as engine
from pysyncobj import FAIL_REASON, SyncObj, SyncObjConf
from pysyncobj.node import Node
from pysyncobj.transport import Transport

from raftreg.config import APPEND_BATCH_BYTES, ENTRY_BYTES_MAX, Timing
from raftreg.raft.clock import now
from raftreg.raft.commit_notices import CommitNotices
from raftreg.raft.journal import MEMBERS, Journal
from raftreg.raft.pace import Pace
from raftreg.raft.snapshots import Snapshots
from raftreg.storage.records import LogEntry

_ENGINE_SHA256 = "e8bdf06797085d734df86e24ab4802fe87893dff77268565ec036f7ad4a1cfe4"
_PRIVATE = "_SyncObj__"
_PRIVATE_METHODS = ("doApplyCommand", "setCurrentTerm", "setState", "connectedToAnyone", "applyLogEntries")
_PRIVATE_FIELDS = (
    "raftLastApplied",
    "raftCommitIndex",
    "raftElectionDeadline",
    "newAppendEntriesTime",
    "raftNextIndex",
    "raftMatchIndex",
    "commandsQueue",
    "noopIDx",
    "transferInProgress",
    "votedForNodeId",
    "raftLeader",
    "lastResponseTime",
    "connectedNodes",
    "otherNodes",
    "raftState",
    "raftCurrentTerm",
)
_REGULAR = b"\0"
_NEVER = 1 << 62
_NODES_CACHED = 1024
__all__ = ["APPEND_BATCH_BYTES", "ENTRY_BYTES_MAX", "Core", "assert_engine", "payload_of", "regular_entry"]

Send = Callable[[str, Any], bool]

NO_OP = bytes((engine._COMMAND_TYPE.NO_OP,))
"""A log entry without a command."""

engine.monotonicTime = now  # SEAM: pysyncobj reads the clock of all consensus code


def regular_entry(payload: bytes) -> bytes:
    """Return the bytes of a log entry for `payload`, prefixed with pysyncobj's type byte for regular commands."""
    return _REGULAR + payload


def payload_of(command: bytes) -> bytes | None:
    """Return the payload of an entry that `regular_entry` made. Return None for other entry types, which pysyncobj
    itself would unpickle.
    """
    return command[1:] if command[:1] == _REGULAR else None


class _Peer(str, Node):  # type: ignore[misc]
    """A peer's name that also serves as a pysyncobj `Node`. It is a `str` for speed: `Node` is hashed and compared in
    Python, a hundred times per write.
    """

    id = property(str.__str__)


_node = functools.lru_cache(_NODES_CACHED)(_Peer)


class _Port(Transport):  # type: ignore[misc]
    """The transport of one Core: pysyncobj sends through `send`, and learns of links and messages by its callbacks."""

    ready = True

    def __init__(self) -> None:
        super().__init__(None, None, [])
        self._send: Send | None = None

    def connect(self, send: Send) -> None:
        self._send = send

    def send(self, node: Node, message: Any) -> bool:
        assert self._send is not None
        return self._send(node.id, message)


def assert_engine() -> None:
    """Refuse to run on a pysyncobj whose source or private names are not those that were audited."""
    digest = hashlib.sha256(inspect.getsource(engine).encode()).hexdigest()
    if digest != _ENGINE_SHA256:
        raise RuntimeError(f"pysyncobj/syncobj.py has sha256 {digest}, not {_ENGINE_SHA256}: install pysyncobj==0.3.17")
    missing = [name for name in _PRIVATE_METHODS if not hasattr(SyncObj, _PRIVATE + name)]
    if missing:
        raise RuntimeError(f"pysyncobj lacks the private methods {', '.join(missing)}")


class Core(SyncObj):  # type: ignore[misc]
    """The Raft algorithm of one voter, or of one observer if `name` is None. An observer takes no part in elections.

    `others` are the other voters, or all voters for an observer. `apply(index, payload)` is called in order for every
    committed entry that no received snapshot covers; the payload is None for an entry without a command.
    `members(index, command)` is called for an entry that changes the membership, before `apply`. `take_entries()` is
    called in every tick of a leader, and may `queue` new entries. All peers are addressed by name.
    """

    # SEAM: the private fields that are read in every tick.
    _SyncObj__raftCurrentTerm: int
    _SyncObj__raftLastApplied: int
    _SyncObj__raftCommitIndex: int
    _SyncObj__raftLeader: _Peer | None
    _SyncObj__otherNodes: set[_Peer]
    _SyncObj__noopIDx: int | None
    _SyncObj__newAppendEntriesTime: float
    _SyncObj__raftNextIndex: dict[str, int]

    def __init__(
        self,
        name: str | None,
        others: Sequence[str],
        journal: Journal,
        snapshots: Snapshots,
        timing: Timing,
        *,
        apply: Callable[[int, bytes | None], Any],
        members: Callable[[int, bytes], None],
        take_entries: Callable[[], None],
        may_stand: Callable[[], bool],
    ) -> None:
        self._journal = journal
        self._apply = apply
        self._take_entries = take_entries
        self._members = members
        self._may_stand = may_stand
        self._port = _Port()
        self.is_leader = False
        self.notices = CommitNotices(timing)
        self._role_listeners: list[Callable[[], None]] = []
        me = None if name is None else _node(name)
        with _replaced_parts(journal, snapshots):
            super().__init__(
                me, list(map(_node, others)), self._configuration(timing), nodeClass=Node, transport=self._port
            )
        # SEAM: pysyncobj polls its sockets at the end of a tick, and has none here.
        self._poller = _NoPoller()
        missing = [name for name in _PRIVATE_FIELDS if not hasattr(self, _PRIVATE + name)]
        if missing:
            raise RuntimeError(f"pysyncobj lacks the private fields {', '.join(missing)}")
        self._queued = self.private("commandsQueue")._FastQueue__queue  # SEAM

    def _configuration(self, timing: Timing) -> SyncObjConf:
        return SyncObjConf(
            autoTick=False,
            appendEntriesUseBatch=False,
            commandsWaitLeader=False,
            dynamicMembershipChange=False,
            fullDumpFile=None,
            journalFile=None,
            password=None,
            appendEntriesBatchSizeBytes=APPEND_BATCH_BYTES,
            logCompactionMinEntries=_NEVER,
            logCompactionMinTime=_NEVER,
            logCompactionSplit=False,
            pollerType="poll",
            raftMinTimeout=timing.raft_min_timeout_s,
            raftMaxTimeout=timing.raft_max_timeout_s,
            appendEntriesPeriod=timing.heartbeat_s,
            leaderFallbackTimeout=timing.leader_fallback_s,
            connectionTimeout=max(1.0, timing.raft_max_timeout_s),
            onStateChanged=self._role_changed,
        )

    # -- called by pysyncobj --------------------------------------------------------------------------------------

    def _SyncObj__doApplyCommand(self, command: bytes) -> Any:
        if command[:1] == MEMBERS:
            self._members(self.raftLastApplied + 1, command)
        return self._apply(self.raftLastApplied + 1, payload_of(command))

    def _SyncObj__applyLogEntries(self) -> bool:
        # Always return False: on True, a leader would send its commit index at once. `tick` defers that to a later
        # tick.
        if self.is_leader or not self._journal.dirty:  # else see `apply_committed`
            super()._SyncObj__applyLogEntries()
        return False

    def _SyncObj__connectedToAnyone(self) -> bool:
        # pysyncobj calls this right before it stands for election.
        return self._may_stand() and bool(super()._SyncObj__connectedToAnyone())

    def _checkCommandsToApply(self) -> None:
        if self.is_leader:
            self._take_entries()
        if self._queued:  # pysyncobj detects an empty queue only by catching an exception
            super()._checkCommandsToApply()

    def _role_changed(self, _old: int, new: int) -> None:
        self.is_leader = new == engine._RAFT_STATE.LEADER
        for listener in self._role_listeners:
            listener()

    # -- subscriptions and links ----------------------------------------------------------------------------------

    def on_role_change(self, listener: Callable[[], None]) -> None:
        """Call `listener` whenever this node becomes follower, candidate or leader."""
        self._role_listeners.append(listener)

    def connect(self, send: Send) -> None:
        """Route pysyncobj's outgoing messages to `send(peer, message)`, which returns False if it drops the message."""
        self._port.connect(send)

    def deliver(self, peer: str, message: Any) -> None:
        """Handle a message of a peer. It must be well-formed and delivered once, in order."""
        self._port._onMessageReceived(_node(peer), message)

    def voter_connected(self, peer: str) -> None:
        self._port._onNodeConnected(_node(peer))

    def voter_disconnected(self, peer: str) -> None:
        self._port._onNodeDisconnected(_node(peer))

    def observer_connected(self, peer: str) -> None:
        self._port._onReadonlyNodeConnected(_node(peer))

    def observer_disconnected(self, peer: str) -> None:
        """Remove an observer from pysyncobj. Delivering its acknowledgements afterwards would raise KeyError."""
        self._port._onReadonlyNodeDisconnected(_node(peer))
        self.private("lastResponseTime").pop(_node(peer), None)  # pysyncobj leaves this entry behind

    def set_others(self, voters: Iterable[str]) -> None:
        """Replace the set of other voters that pysyncobj replicates to and counts in a quorum."""
        before = self.private("otherNodes")
        after = set(map(_node, voters))
        for node in after - before:
            self.private("raftNextIndex")[node] = self._journal.last_index
            self.private("raftMatchIndex")[node] = 0
            self.private("lastResponseTime")[node] = now()
        self.set_private("otherNodes", after)

    # -- private state of pysyncobj -------------------------------------------------------------------------------

    def private(self, name: str) -> Any:
        return getattr(self, _PRIVATE + name)

    def set_private(self, name: str, value: Any) -> None:
        setattr(self, _PRIVATE + name, value)

    def _call_private(self, name: str, *args: Any) -> None:
        getattr(self, _PRIVATE + name)(*args)

    def update_timeouts(self, pace: Pace) -> None:
        """Copy the current election and leader timeouts from `pace` into pysyncobj's configuration."""
        self.conf.raftMinTimeout = pace.election_min_s
        self.conf.raftMaxTimeout = pace.election_max_s
        self.conf.leaderFallbackTimeout = pace.leader_fallback_s

    # -- term, role and log ---------------------------------------------------------------------------------------

    @property
    def is_leader_or_candidate(self) -> bool:
        return bool(self.private("raftState") != engine._RAFT_STATE.FOLLOWER)

    @property
    def leads_alone(self) -> bool:
        """Whether this node is the leader and the only voter, so that its own disk is a majority."""
        return self.is_leader and not self._SyncObj__otherNodes

    @property
    def leader(self) -> str | None:
        """The leader of the current term as far as this node knows, also when it has been silent for long."""
        node = self._SyncObj__raftLeader
        return None if node is None else str(node.id)

    @property
    def term(self) -> int:
        return self._SyncObj__raftCurrentTerm

    @property
    def applied(self) -> int:
        return self._SyncObj__raftLastApplied

    @property
    def commit_index(self) -> int:
        """The commit index, but at least the applied index: pysyncobj's own value may decrease while it handles a
        message.
        """
        return max(self._SyncObj__raftCommitIndex, self._SyncObj__raftLastApplied)

    def resume(self, applied: int) -> None:
        """Set the applied index to that of the stored state, so that no entry is applied twice. Call it right after
        construction.
        """
        self.set_private("raftLastApplied", applied)
        self.set_private("raftCommitIndex", max(self.raftCommitIndex, applied))

    @property
    def election_deadline(self) -> float:
        return float(self.private("raftElectionDeadline"))

    def set_election_deadline(self, deadline: float) -> None:
        """Set the time at which the election timeout expires. With 0 it expires in the next tick."""
        self.set_private("raftElectionDeadline", deadline)

    @property
    def transfer_in_progress(self) -> bool:
        return bool(self.private("transferInProgress"))

    @property
    def noop_index(self) -> int:
        """Index of the entry with which this leader's term began; 0 before there was one."""
        return self._SyncObj__noopIDx or 0

    def last_index(self) -> int:
        return self._journal.last_index

    def entry(self, index: int) -> LogEntry | None:
        """Return the entry at a log index, or None if the log does not hold it."""
        return self._journal.entry(index)

    def adopt_term(self, term: int) -> None:
        """Become a follower in a higher term, without a vote cast in that term."""
        self._call_private("setCurrentTerm", term, None)
        self.step_down()

    def vote_for(self, name: str) -> None:
        """Record a vote for `name` in the current term. `name` must be the known leader of that term."""
        self._call_private("setCurrentTerm", self.raftCurrentTerm, name)

    def step_down(self) -> None:
        self.set_private("raftLeader", None)
        self._call_private("setState", engine._RAFT_STATE.FOLLOWER)

    # -- replication ----------------------------------------------------------------------------------------------

    def next_index(self, peer: str) -> int:
        return self._SyncObj__raftNextIndex.get(peer, 0)

    def set_next_index(self, peer: str, index: int) -> None:
        if peer in self._SyncObj__raftNextIndex:
            self._SyncObj__raftNextIndex[peer] = index

    def match_index(self, peer: str) -> int:
        return int(self.private("raftMatchIndex").get(_node(peer), 0))

    def forget_match(self, peer: str) -> None:
        """Reset a voter's match index to 0, because it may have lost entries that it acknowledged to this leader."""
        node = _node(peer)
        if node in self.private("raftMatchIndex"):
            self.private("raftMatchIndex")[node] = 0

    def heard_from(self, peer: str) -> float:
        """Return the time of a voter's last response, by which the leader checks that it still has a quorum."""
        return float(self.private("lastResponseTime").get(_node(peer), 0.0))

    def set_heard_from(self, peer: str, at: float) -> None:
        self.private("lastResponseTime")[_node(peer)] = at

    def pause(self, peer: str) -> None:
        """Send nothing to a connected peer until `resume_sending`; its link stays open."""
        self.private("connectedNodes").discard(_node(peer))

    def resume_sending(self, peer: str) -> None:
        self.private("connectedNodes").add(_node(peer))

    def tick(self) -> bool:
        """Run one tick of pysyncobj. Return whether a leader's next tick has to send a new commit index.

        Clients get their responses before that. Under load the index is sent with new entries and needs no extra
        message.
        """
        applied = self._SyncObj__raftLastApplied
        sends_at = self._SyncObj__newAppendEntriesTime
        self.doTick(0)
        if self._SyncObj__newAppendEntriesTime != sends_at or not self.is_leader:
            self.notices.record_sent()
        elif self._SyncObj__raftLastApplied != applied:
            self._SyncObj__newAppendEntriesTime = min(sends_at, self.notices.record_commit())
            return self.notices.due_at is None
        return False

    def apply_committed(self) -> None:
        """Apply the committed entries. A follower calls this after it has sent its acknowledgement.

        A follower's `tick` applies nothing while an entry is not yet on disk, so that the leader gets the
        acknowledgement sooner.
        """
        super()._SyncObj__applyLogEntries()

    def sends_at(self) -> float:
        """Return the time after which a leader's tick sends append_entries, even without new entries."""
        return self._SyncObj__newAppendEntriesTime

    def send_soon(self) -> None:
        """Send append_entries with the next tick instead of the next heartbeat."""
        self._SyncObj__newAppendEntriesTime = 0

    def queue(self, entry: bytes, applied: Callable[[Any], None]) -> None:
        """Queue an entry, including its type byte, for appending to the log. `applied(result)` is called if the entry
        is applied with the term in which it was appended.
        """

        def done(result: Any, error: int) -> None:
            if error == FAIL_REASON.SUCCESS:
                applied(result)

        self.notices.record_append(len(entry))
        self.private("commandsQueue").put_nowait((entry, done))

    def transfer_leadership(self, to: str | None = None) -> bool:
        """Request that a voter, by default the one with the longest log, stands for election at once. Return False if
        pysyncobj refuses, for example because that voter lacks part of the log.
        """
        outcome: list[int] = []
        self.transferLeadership(
            None if to is None else _node(to), callback=lambda _result, error: outcome.append(error)
        )
        return outcome == [FAIL_REASON.SUCCESS]


class _NoPoller:
    def poll(self, _timeout: float) -> None:
        return


@contextmanager
def _replaced_parts(journal: Journal, snapshots: Snapshots) -> Iterator[None]:
    """Temporarily patch pysyncobj's module, so that a `SyncObj` constructed in this context uses our journal and
    snapshots.
    """
    replaced = {  # SEAM
        "createJournal": lambda _file: journal,
        "Serializer": lambda *_: snapshots,
        "PIPE_NOTIFIER_ENABLED": False,
    }
    saved = {name: getattr(engine, name) for name in replaced}
    try:
        for name, value in replaced.items():
            setattr(engine, name, value)
        yield
    finally:
        for name, value in saved.items():
            setattr(engine, name, value)


class _FalseAlarms(logging.Filter):
    """Suppresses pysyncobj's warning about truncating applied entries. Our journal truncates only tentatively, so those
    entries are not lost.
    """

    def filter(self, record: logging.LogRecord) -> bool:
        return "truncating already-applied" not in record.getMessage()


logging.getLogger("pysyncobj.syncobj").addFilter(_FalseAlarms())
