"""The message framing on a link between peers, and the handshake (hello) with which every link begins.

A frame is a length and a msgpack map. A voter may instead send msgpack bytes with the compressed map, if the other end
has announced `takes_zstd`.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Literal, NotRequired, TypedDict

import msgpack

from raftreg.credentials.certificates import subject_of
from raftreg.links.timeouts import non_voter_silence_s
from raftreg.listeners import transports
from raftreg.raft.clock import now
from raftreg.raft.messages import LENGTH, Message, encode_frame
from raftreg.raft.node import RaftNode
from raftreg.service.causes import cause_of
from raftreg.storage.records import Position
from raftreg.wan import compression, tcp
from raftreg.wan.paths import stall_timeout_s

logger = logging.getLogger(__name__)

PROTOCOL = 1
# Until its hello is accepted, the other end may be any holder of a certificate.
HELLO_BYTES_MAX = 64 << 10
# Several times within the shortest election timeout.
_POLL_PERIOD_S = 0.1

PEER = "peer"
OBSERVER = "observer"


@dataclass(frozen=True)
class FeatureLevels:
    """The feature levels for the handshake between peers. `supported` is the highest level that this release supports,
    and `needed()` returns the level that a peer must support to read the current state.
    """

    supported: int
    needed: Callable[[], int]


class FrameProtocol(asyncio.Protocol):
    """Splits a byte stream into decoded frames, and calls `on_frame(link, message)` for each.

    A frame that is too long or not msgpack ends the connection. `peer` is the name of the other end, once it is known.
    `heard_at` is when data last arrived, even if they can't be read yet.
    """

    def __init__(
        self, frame_bytes_max: int, on_frame: Callable[[FrameProtocol, Message], None], peer: str | None = None
    ) -> None:
        self._frame_bytes_max = frame_bytes_max
        self._on_frame = on_frame
        self._buffer = bytearray()
        self.transport: asyncio.Transport | None = None
        self.closed = asyncio.get_running_loop().create_future()
        self.peer = peer
        self._lost_by: Exception | None = None
        self.heard_at = self.sent_at = now()
        self._frame_at = self.heard_at
        self._polled_at = self.heard_at
        self._polled: tcp.TcpInfo | None = None
        self._compresses_from_s: float | None = None

    def accept(self, peer: str, on_frame: Callable[[FrameProtocol, Message], None], frame_bytes_max: int) -> None:
        """Assign the connection to `peer` after its handshake, and set the handler and size limit for the following
        frames.
        """
        self.peer = peer
        self._on_frame = on_frame
        self._frame_bytes_max = frame_bytes_max

    def compress(self, from_round_trip_s: float = 0.0) -> None:
        """Compress large frames from now on, whenever the round trip is at least this long."""
        self._compresses_from_s = from_round_trip_s

    def _round_trip_s(self) -> float:
        info = tcp.read_info(tcp.socket_of(self.transport))
        return 0.0 if info is None else info.round_trip_s

    def stall_s(self) -> float:
        """Return how many seconds this connection may be silent although it works, based on TCP's round-trip time.
        Return 0 if that is unknown.
        """
        return stall_timeout_s(self._round_trip_s())

    def poll_progress(self, at: float) -> None:
        """Count the link as alive at time `at` if the kernel has received packets that cannot be read yet, because they
        wait for a lost packet or for the end of their TLS record.
        """
        if at - self.heard_at < _POLL_PERIOD_S or at - self._polled_at < _POLL_PERIOD_S:
            return
        # Packets that were read since the last poll have counted already.
        before = self._polled if self.heard_at <= self._polled_at else None
        self._polled = tcp.read_info(tcp.socket_of(self.transport))
        self._polled_at = at
        if before and self._polled and self._polled.received_segments != before.received_segments:
            self.heard_at = at

    def is_silent(self, at: float, configured_s: float) -> bool:
        """Return whether the connection between a voter and an observer has been silent for too long."""
        self.poll_progress(at)
        silent_s = at - self.heard_at
        return silent_s > configured_s and silent_s > non_voter_silence_s(self.stall_s())

    def is_receiving_frame(self, at: float) -> bool:
        """Return whether part of a frame has just arrived, and the rest is still missing."""
        return self.heard_at > max(self._frame_at, at - _POLL_PERIOD_S)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = transport  # type: ignore[assignment]

    def connection_lost(self, error: Exception | None) -> None:
        self._lost_by = error
        if not self.closed.done():
            self.closed.set_result(None)

    def close_reason(self) -> str:
        """Return a message that explains why the connection ended before the handshake's response."""
        return "the connection ended during the Raft handshake" if self._lost_by is None else cause_of(self._lost_by)

    def certified_name(self, role: str = PEER) -> str | None:
        """Return the name in the other end's certificate, or None if the certificate does not have this role."""
        assert self.transport is not None
        subject = subject_of(self.transport.get_extra_info("peercert"))
        return subject.name if subject is not None and subject.role == role else None

    def certified_incarnation(self) -> int:
        """Return the incarnation in the other end's certificate, which distinguishes machines that have used the same
        peer name. Return 0 if the certificate has no valid subject.
        """
        assert self.transport is not None
        subject = subject_of(self.transport.get_extra_info("peercert"))
        return 0 if subject is None else subject.incarnation

    @property
    def buffered(self) -> int:
        """The number of bytes that wait in the connection's send buffer."""
        return 0 if self.transport is None else self.transport.get_write_buffer_size()

    def send(self, message: Mapping[str, object], buffer_bytes_max: int) -> None:
        """Write one frame. If more than `buffer_bytes_max` are buffered, abort the connection instead, because no frame
        may be skipped.
        """
        if self.transport is None or self.transport.is_closing():
            return
        if self.buffered > buffer_bytes_max:
            logger.warning("closing the link to %s: its send buffer exceeds %d bytes", self.peer, buffer_bytes_max)
            self.abort()
            return
        frame = encode_frame(message)
        if len(frame) >= compression.WORTHWHILE_BYTES:
            frame = self._compressed(frame)
        self.transport.write(frame)
        self.sent_at = now()

    def _compressed(self, frame: bytes) -> bytes:
        if self._compresses_from_s is None or self._round_trip_s() < self._compresses_from_s:
            return frame
        return min(frame, encode_frame(compression.compress(frame[LENGTH.size :])), key=len)

    def finish(self, message: Mapping[str, object]) -> None:
        """Write a last frame and end the connection."""
        assert self.transport is not None
        self.transport.write(encode_frame(message))
        self.transport.close()

    def data_received(self, data: bytes) -> None:
        self.heard_at = now()
        buffer = self._buffer
        buffer += data
        start = 0
        while len(buffer) - start >= LENGTH.size and not (self.transport and self.transport.is_closing()):
            (length,) = LENGTH.unpack_from(buffer, start)
            if length > self._frame_bytes_max:
                return self._break(f"a frame of {length} bytes exceeds the limit of {self._frame_bytes_max}")
            end = start + LENGTH.size + length
            if len(buffer) < end:
                break
            try:
                message = msgpack.unpackb(memoryview(buffer)[start + LENGTH.size : end])
                # Only accepted voters and learners may send large frames, and so make this peer decompress.
                if type(message) is bytes and self._frame_bytes_max > HELLO_BYTES_MAX:
                    message = msgpack.unpackb(compression.decompress(message, self._frame_bytes_max))
            except ValueError as error:
                return self._break(f"a frame can't be decoded: {error}")
            if not isinstance(message, dict):
                return self._break("a frame is not a msgpack map")
            self._on_frame(self, message)
            start = end
        if start:
            self._frame_at = self.heard_at
            del buffer[:start]
        return None

    def _break(self, why: str) -> None:
        logger.warning("closing the link from %s: %s", self.peer or "an unknown peer", why)
        self.abort()

    def discard_unsent(self) -> None:
        """Make `abort` also drop the kernel's unsent data, which would compete with the next connection."""
        tcp.discard_on_close(tcp.socket_of(self.transport))

    def abort(self) -> None:
        """End the connection at once; what it has buffered is lost."""
        self._buffer = bytearray()
        if self.transport is not None:
            transports.abort(self.transport)
        if not self.closed.done():
            self.closed.set_result(None)


class HelloFrame(TypedDict):
    """The first frame of a link: the sender's identity and durable Raft state; see `raftreg.raft.positions`."""

    type: Literal["hello"]
    protocol: int
    cluster_id: str
    epoch: int
    level: int  # the highest feature level that the sender supports
    membership_generation: int
    voters: list[str]
    previous_voters: list[str]
    store_id: str
    term: int
    last_index: int
    recovering: bool
    recovered: tuple[int, int] | None
    last_log_term: int
    incarnation: int
    members_index: int  # log index of the latest membership change that the sender knows
    members: bytes  # the last committed set of voters
    address: str  # the sender's Raft address, if the log records it
    takes_zstd: bool


class HelloAck(TypedDict):
    """The response to the handshake frame (hello) of a link.

    - `error`: why the link is refused.
    - `remembered`: the receiver's known log position, if its hello reported less.
    - `removed`: the receiver was removed from the cluster.
    - `members`: the last committed membership.
    - `epoch`: the epoch of a refusing sender in the same cluster.
    - `takes_pulse`: the sender accepts the keepalives of `raftreg.links.pulse`.
    """

    type: Literal["hello_ack"]
    epoch: NotRequired[int]
    error: NotRequired[str | None]
    remembered: NotRequired[Position | None]
    removed: NotRequired[bool]
    members: NotRequired[bytes]
    takes_pulse: NotRequired[bool]
    takes_zstd: NotRequired[bool]


class Ping(TypedDict):
    """A frame that shows that the sender is alive when it has nothing else to send."""

    type: Literal["ping"]


PING = Ping(type="ping")


def hello_of(raft: RaftNode, levels: FeatureLevels, address: str) -> HelloFrame:
    """Build this peer's handshake frame. `address` is its Raft address if the log records one, and otherwise empty."""
    identity = raft.store.identity
    disk = raft.hellos.own()
    return HelloFrame(
        type="hello",
        protocol=PROTOCOL,
        cluster_id=identity.cluster_id,
        epoch=identity.epoch,
        level=levels.supported,
        membership_generation=identity.membership_generation,
        voters=list(identity.peers),
        previous_voters=list(identity.previous_peers),
        store_id=disk.store_id,
        term=disk.term,
        last_index=disk.last_index,
        recovering=disk.recovering,
        recovered=disk.recovered,
        last_log_term=disk.last_log_term,
        incarnation=disk.incarnation,
        members_index=raft.members.effect.index,
        members=raft.members.encoded(),
        address=address,
        takes_zstd=True,
    )
