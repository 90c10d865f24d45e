"""The messages between peers: their fields, encoding and validation.

Five of them are those of Raft, as pysyncobj names their fields; `raftreg.raft.transport` adds the fields that begin
with an underscore. Every other message belongs to one part of a Raft node, which registers a handler for it
(`raftreg.raft.mailbox`).
"""

from __future__ import annotations

import struct
from collections.abc import Mapping
from types import UnionType
from typing import Any, Final, Literal, NamedTuple, NotRequired, TypedDict, get_args, get_origin, get_type_hints

import msgspec

from raftreg.storage.records import LogEntry, Position
from raftreg.storage.snapshot_file import Chunk

Message = dict[str, Any]
"""A decoded frame, before its type is known."""
LENGTH = struct.Struct(">I")
# Upper bound of terms, indexes and rounds. It fits into a frame, and is far above any value that will be reached.
NUMBER_MAX = 1 << 62

TERM: Final = "_term"
ROUND: Final = "_round"
CONFIRMED_AGE: Final = "_age"
RECOVERING: Final = "_recovering"
SNAPSHOT: Final = "_snapshot"
CLOCK: Final = "_clock"
MEMBERSHIP: Final = "_members"


class Held(NamedTuple):
    """A peer's progress in receiving a snapshot, from which an interrupted transfer resumes."""

    snapshot_id: bytes
    next_sequence: int


class Transmission(NamedTuple):
    """One chunk of a snapshot in an append_entries."""

    chunk: Chunk
    is_first: bool
    is_last: bool


# -- Raft ---------------------------------------------------------------------------------------------------------


class AppendEntries(TypedDict):
    """Raft's AppendEntries request. It carries either log entries or, in `serialized`, a snapshot chunk (None if no
    chunk is ready).
    """

    type: Literal["append_entries"]
    term: int
    commit_index: int
    prevLogIdx: NotRequired[int]
    prevLogTerm: NotRequired[int]
    entries: NotRequired[list[LogEntry]]
    serialized: NotRequired[Transmission | None]
    _round: NotRequired[int]  # the leader's read round, echoed by the acknowledgement
    _age: NotRequired[float | None]  # seconds since a quorum last confirmed this leader
    _clock: NotRequired[float | None]  # the latest clock that the receiver had sent
    _members: NotRequired[bytes]  # with a chunk: the committed membership, whose entry may be compacted


class Acknowledgement(TypedDict):
    """The response to append_entries. `reset` without `success` means that the logs do not match, and that the leader
    should resend from `next_node_idx`.
    """

    type: Literal["next_node_idx"]
    next_node_idx: int
    reset: bool
    success: bool
    _term: int  # the sender's current term
    _round: NotRequired[int | None]
    _clock: NotRequired[float]  # the sender's clock
    _recovering: NotRequired[bool]  # the sender may have lost votes or entries, so it is not part of a quorum
    _snapshot: NotRequired[Held]


class RequestVote(TypedDict):
    type: Literal["request_vote"]
    term: int
    last_log_index: int
    last_log_term: int


class ResponseVote(TypedDict):
    type: Literal["response_vote"]
    term: int


class TimeoutNow(TypedDict):
    """A leader's request that a voter stands for election at once, to transfer leadership."""

    type: Literal["timeout_now"]
    term: int


RaftMessage = AppendEntries | Acknowledgement | RequestVote | ResponseVote | TimeoutNow


# -- elections ----------------------------------------------------------------------------------------------------


class PreVote(TypedDict):
    """A pre-vote request, which asks whether the receiver would vote for the sender in `term`."""

    type: Literal["pre_vote"]
    term: int
    last_log_index: int
    last_log_term: int


class PreVoteGranted(TypedDict):
    type: Literal["pre_vote_granted"]
    term: int


class CurrentTerm(TypedDict):
    """A notice of the sender's term to a peer that is in a lower term."""

    type: Literal["term"]
    term: int


# -- reads --------------------------------------------------------------------------------------------------------


class ReadIndexRequest(TypedDict):
    type: Literal["read_index"]
    id: int


class ReadIndexReply(TypedDict):
    """The response to a read index request. `index` is None if the sender could not confirm its leadership."""

    type: Literal["read_index_reply"]
    id: int
    index: int | None


# -- snapshots ----------------------------------------------------------------------------------------------------


class ChunksWanted(TypedDict):
    """A leader's request for a snapshot's chunks from number `sequence` on, which it will send to `receiver`."""

    type: Literal["chunks_wanted"]
    receiver: str
    snapshot_id: bytes
    sequence: int


class ChunksReply(TypedDict):
    """A voter's response with some chunks of a snapshot. `index` is the snapshot's log index, or None if that voter
    can't send them.
    """

    type: Literal["chunks"]
    receiver: str
    snapshot_id: bytes
    sequence: int
    index: int | None
    chunks: list[Chunk]
    has_last: bool


class KeepLog(TypedDict):
    """A leader's notice that an observer will need the log from `index` on, after its snapshot. None withdraws it."""

    type: Literal["keep_log"]
    index: int | None


# -- what voters know of each other -------------------------------------------------------------------------------


class KnownPositions(TypedDict):
    """The leader's report of the term and log index that each voter is known to have on disk."""

    type: Literal["positions"]
    positions: dict[str, Position]


class CommittedMembers(TypedDict):
    """A notice of the latest membership that the sender knows to be committed; see `raftreg.raft.membership`."""

    type: Literal["members"]
    members: bytes


class CaughtUp(TypedDict):
    """The leader's notice to a voter that may have lost entries or votes: it may vote again once it has applied `index`
    in this term. That voter then has everything that it can have acknowledged before.
    """

    type: Literal["caught_up"]
    term: int
    index: int


class StorageReport(TypedDict):
    """A voter's report of its free disk space. `refusal` explains why it is out of space, or is None."""

    type: Literal["storage"]
    refusal: str | None
    free_bytes: int


# -- disks --------------------------------------------------------------------------------------------------------


class PaceReport(TypedDict):
    """A voter's report of how long its slowest recent disk commits took, and of whether it is recovering."""

    type: Literal["pace"]
    slowest_s: float
    recovering: bool
    blocked_share: float  # see `raftreg.raft.slowness`
    has_resigned: bool


class Busy(TypedDict):
    """A keepalive from a peer that is running but whose next tick is overdue; see `raftreg.links.pulse`."""

    type: Literal["busy"]
    term: int
    leader: str | None


# -- clocks -------------------------------------------------------------------------------------------------------


class ClockQuestion(TypedDict):
    """A request for the receiver's wall-clock time. `asked_at` is the sender's monotonic time."""

    type: Literal["clock"]
    asked_at: float


class ClockReply(TypedDict):
    type: Literal["clock_reply"]
    asked_at: float
    time_us: int  # since 1970


# -- corruption ---------------------------------------------------------------------------------------------------


class DigestWanted(TypedDict):
    type: Literal["digest_wanted"]
    term: int
    index: int
    version: int


class DigestReply(TypedDict):
    type: Literal["digest"]
    term: int
    index: int
    version: int
    digest: str


class DigestVerdict(TypedDict):
    """The leader's message with the voters' state digests at one log index, by which each peer checks its own state for
    corruption.
    """

    type: Literal["digest_verdict"]
    term: int
    index: int
    version: int
    digests: dict[str, str]


class DamageReport(TypedDict):
    """A corrupt peer's request for the leader's permission to stop. `index` is the peer's applied index."""

    type: Literal["damage"]
    term: int
    index: int
    reason: str


class DamageStop(TypedDict):
    """The leader's permission for a corrupt peer to stop."""

    type: Literal["damage_stop"]
    term: int


# -- encoding and checks ------------------------------------------------------------------------------------------


def encode_frame(message: Mapping[str, object] | bytes) -> bytes:
    """Encode a message as a frame: its length (4 bytes, big-endian), followed by msgpack."""
    body = msgspec.msgpack.encode(message)
    return LENGTH.pack(len(body)) + body


_RAFT = (AppendEntries, Acknowledgement, RequestVote, ResponseVote, TimeoutNow)
_OWN = (
    PreVote,
    PreVoteGranted,
    CurrentTerm,
    ReadIndexRequest,
    ReadIndexReply,
    ChunksWanted,
    ChunksReply,
    KeepLog,
    KnownPositions,
    CommittedMembers,
    CaughtUp,
    StorageReport,
    PaceReport,
    ClockQuestion,
    ClockReply,
    DigestWanted,
    DigestReply,
    DigestVerdict,
    DamageReport,
    DamageStop,
    Busy,
)


def _required_fields(message: type) -> tuple[str, dict[str, type | UnionType]]:
    """Return the `type` string of a message class, and the Python types of its required fields."""
    hints = get_type_hints(message, include_extras=True)
    (kind,) = get_args(hints.pop("type"))
    required = {name: hint for name, hint in hints.items() if get_origin(hint) is not NotRequired}
    return kind, {
        name: get_origin(hint) if get_origin(hint) in (dict, list) else hint for name, hint in required.items()
    }


_RAFT_FIELDS = dict(map(_required_fields, _RAFT))
_FIELDS = _RAFT_FIELDS | dict(map(_required_fields, _OWN))


def has_fields(message: Message) -> bool:
    """Return whether a message has a known type and that type's required fields, with valid types and integer
    ranges.
    """
    kind = message.get("type")
    fields = _FIELDS.get(kind) if isinstance(kind, str) else None
    if fields is None:
        return False
    for name, hint in fields.items():
        value = message.get(name, ...)
        if not isinstance(value, hint) or (type(value) is int and not 0 <= value < NUMBER_MAX):
            return False
    return True


def _is_number(value: object) -> bool:
    return isinstance(value, int) and 0 <= value < NUMBER_MAX


def is_position(value: object) -> bool:
    """Return whether a decoded value has the shape of a `Position`."""
    return isinstance(value, list | tuple) and [type(part) for part in value] == [int, int, str]


def is_raft_message(message: Message) -> bool:
    """Return whether a message is one of the five Raft messages that may pass to or from pysyncobj. That library's
    messages for fragments of large entries and for forwarded commands never pass.
    """
    return message["type"] in _RAFT_FIELDS and "transmission" not in message


def is_well_formed(message: Message) -> bool:
    """Return whether a decoded frame is one of the five Raft messages, with the fields that pysyncobj relies on."""
    return has_fields(message) and has_raft_content(message)


def has_raft_content(message: Message) -> bool:
    """Return whether a message that has passed `has_fields` is a Raft message whose entries or snapshot chunk, if any,
    are well-formed.
    """
    if not is_raft_message(message):
        return False
    if message["type"] != "append_entries":
        return True
    if "prevLogIdx" in message:
        return _entries_are_well_formed(message)
    return "serialized" in message and _chunk_is_well_formed(message["serialized"])


def _entries_are_well_formed(message: Message) -> bool:
    entries = message.get("entries")
    index = message["prevLogIdx"]
    if not isinstance(entries, list) or not _is_number(index) or not _is_number(message.get("prevLogTerm")):
        return False
    for entry in entries:
        index += 1
        if not isinstance(entry, list) or len(entry) != 3 or entry[1] != index:
            return False
        if not isinstance(entry[0], bytes) or not entry[0] or not _is_number(entry[2]):
            return False
    return True


def _chunk_is_well_formed(serialized: object) -> bool:
    if serialized is None:
        return True
    if not isinstance(serialized, list) or [type(part) for part in serialized] != [list, bool, bool]:
        return False
    return is_chunk(serialized[0])


def is_chunk(value: object) -> bool:
    """Return whether a decoded value has the shape of a snapshot's `Chunk`."""
    return isinstance(value, list | tuple) and [type(part) for part in value] == [bytes, int, int, bytes]


def snapshot_held(message: Acknowledgement) -> Held | None:
    """Return the progress of an incomplete snapshot transfer that an acknowledgement reports, or None."""
    held: object = message.get(SNAPSHOT)
    if isinstance(held, list) and [type(part) for part in held] == [bytes, int]:
        return Held(*held)
    return None
