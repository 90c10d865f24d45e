"""The messages between peers: their fields, their encoding, and the check of what arrives.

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
NUMBER_MAX = 1 << 62  # of terms, indexes and rounds: fits a frame, and is far above what will ever be reached

TERM: Final = "_term"
ROUND: Final = "_round"
CONFIRMED_AGE: Final = "_age"
RECOVERING: Final = "_recovering"
SNAPSHOT: Final = "_snapshot"
CLOCK: Final = "_clock"
MEMBERSHIP: Final = "_members"


class Held(NamedTuple):
    """How much a peer has of a snapshot that is not complete."""

    snapshot_id: bytes
    next_sequence: int


class Transmission(NamedTuple):
    """One chunk of a snapshot in an append_entries."""

    chunk: Chunk
    is_first: bool
    is_last: bool


# -- Raft ---------------------------------------------------------------------------------------------------------


class AppendEntries(TypedDict):
    """Log entries with the entry before them, or `serialized`: a chunk of a snapshot, None when there is none yet."""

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
    _members: NotRequired[bytes]  # beside a chunk: the last committed set, which the log may not have any more


class Acknowledgement(TypedDict):
    """The answer to append_entries. `reset` without `success`: the entries do not fit; send from `next_node_idx` on."""

    type: Literal["next_node_idx"]
    next_node_idx: int
    reset: bool
    success: bool
    _term: int  # the sender's current term
    _round: NotRequired[int | None]
    _clock: NotRequired[float]  # the sender's clock
    _recovering: NotRequired[bool]  # the sender may have forgotten promises: it is not part of a quorum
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
    """A leader asks a voter to stand for election at once."""

    type: Literal["timeout_now"]
    term: int


RaftMessage = AppendEntries | Acknowledgement | RequestVote | ResponseVote | TimeoutNow


# -- elections ----------------------------------------------------------------------------------------------------


class PreVote(TypedDict):
    """Would you vote for me in this term?"""

    type: Literal["pre_vote"]
    term: int
    last_log_index: int
    last_log_term: int


class PreVoteGranted(TypedDict):
    type: Literal["pre_vote_granted"]
    term: int


class CurrentTerm(TypedDict):
    """The sender is in a higher term than the receiver."""

    type: Literal["term"]
    term: int


# -- reads --------------------------------------------------------------------------------------------------------


class ReadIndexRequest(TypedDict):
    type: Literal["read_index"]
    id: int


class ReadIndexReply(TypedDict):
    """`index` None: the receiver of the request is not a confirmed leader."""

    type: Literal["read_index_reply"]
    id: int
    index: int | None


# -- what voters know of each other -------------------------------------------------------------------------------


class KnownPositions(TypedDict):
    """What the leader knows each voter to hold."""

    type: Literal["positions"]
    positions: dict[str, Position]


class CommittedMembers(TypedDict):
    """The sender knows that this set is committed; see `raftreg.raft.membership`."""

    type: Literal["members"]
    members: bytes


class CaughtUp(TypedDict):
    """Having applied `index` in this term, a recovering voter has everything that it can ever have promised."""

    type: Literal["caught_up"]
    term: int
    index: int


class StorageReport(TypedDict):
    """Why the sender is out of space, or None, and how much of its disk is free."""

    type: Literal["storage"]
    refusal: str | None
    free_bytes: NotRequired[int]


# -- disks --------------------------------------------------------------------------------------------------------


class PaceReport(TypedDict):
    """How long recent commits of the sender took at most, and whether it recovers."""

    type: Literal["pace"]
    slowest_s: float
    recovering: bool
    blocked_share: NotRequired[float]  # see `raftreg.raft.slowness`
    has_resigned: NotRequired[bool]


class Busy(TypedDict):
    """The sender runs, and its next tick is overdue; see `raftreg.links.pulse`."""

    type: Literal["busy"]
    term: int
    leader: str | None


# -- clocks -------------------------------------------------------------------------------------------------------


class ClockQuestion(TypedDict):
    """What time is it? `asked_at` is the sender's monotonic clock."""

    type: Literal["clock"]
    asked_at: float


class ClockReply(TypedDict):
    type: Literal["clock_reply"]
    asked_at: float
    time_us: int  # since 1970


# -- damage -------------------------------------------------------------------------------------------------------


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
    """The digests that the leader received for one index, by voter."""

    type: Literal["digest_verdict"]
    term: int
    index: int
    version: int
    digests: dict[str, str]


class DamageReport(TypedDict):
    """The sender's data are damaged, and it asks whether it may stop. It has applied `index`."""

    type: Literal["damage"]
    term: int
    index: int
    reason: str


class DamageStop(TypedDict):
    """The receiver may stop."""

    type: Literal["damage_stop"]
    term: int


# -- encoding and checks ------------------------------------------------------------------------------------------


def encode_frame(message: Mapping[str, object] | bytes) -> bytes:
    """One frame on a link: length (4 bytes, big-endian) and msgpack."""
    body = msgspec.msgpack.encode(message)
    return LENGTH.pack(len(body)) + body


_RAFT = (AppendEntries, Acknowledgement, RequestVote, ResponseVote, TimeoutNow)
_OWN = (
    PreVote,
    PreVoteGranted,
    CurrentTerm,
    ReadIndexRequest,
    ReadIndexReply,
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
    """A message's type, and the classes of the fields that it always has."""
    hints = get_type_hints(message, include_extras=True)
    (kind,) = get_args(hints.pop("type"))
    required = {name: hint for name, hint in hints.items() if get_origin(hint) is not NotRequired}
    return kind, {name: get_origin(hint) if get_origin(hint) is dict else hint for name, hint in required.items()}


_RAFT_FIELDS = dict(map(_required_fields, _RAFT))
_FIELDS = _RAFT_FIELDS | dict(map(_required_fields, _OWN))


def has_fields(message: Message) -> bool:
    """Whether a message has the fields of its type, with their types. False for an unknown type."""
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
    """Whether this is a `Position` as it comes out of a frame."""
    return isinstance(value, list | tuple) and [type(part) for part in value] == [int, int, str]


def is_raft_message(message: Message) -> bool:
    """Whether a message may pass to or from pysyncobj. Split entries and forwarded commands never do."""
    return message["type"] in _RAFT_FIELDS and "transmission" not in message


def is_well_formed(message: Message) -> bool:
    """Whether a decoded frame is one of the five Raft messages, with the fields and types that the core relies on."""
    return has_fields(message) and has_raft_content(message)


def has_raft_content(message: Message) -> bool:
    """The same for a message that `has_fields`."""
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
    return [type(part) for part in serialized[0]] == [bytes, int, int, bytes]


def snapshot_held(message: Acknowledgement) -> Held | None:
    """What the sender of an acknowledgement holds of a snapshot that is not complete."""
    held: object = message.get(SNAPSHOT)
    if isinstance(held, list) and [type(part) for part in held] == [bytes, int]:
        return Held(*held)
    return None
