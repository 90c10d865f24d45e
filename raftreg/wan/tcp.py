"""Reads and limits a TCP connection on Linux. Other systems report nothing, and callers must work without it."""

import asyncio
import socket
import struct
from contextlib import suppress
from typing import NamedTuple

# The fields of `TcpInfo` in Linux's struct tcp_info, which has them all since 4.18.
_LAYOUT = struct.Struct("=16xI4xI28xI8xI20xI4xI16xQQ8xIII36xI")
_ESTABLISHED = 1  # in the first field of that struct, the state
_NO_LINGER = struct.pack("ii", 1, 0)
# Linux has these options and this flag, and Python's socket module lacks their names.
_SO_MAX_PACING_RATE = 47
_SO_BUF_LOCK = 72
_SOCK_RCVBUF_LOCK = 2
_RATE_UNLIMITED = 2**32 - 1
# The largest window that TCP can announce.
_WINDOW_BYTES_MAX = 65_535 << 14


class TcpInfo(NamedTuple):
    """The state of one connection. Segments count as received or delivered even while an earlier one is missing."""

    segment_bytes: int
    unacked_segments: int
    last_ack_ms_ago: int
    round_trip_us: int
    receiver_round_trip_us: int
    retransmissions: int
    acked_bytes: int
    received_bytes: int
    unsent_bytes: int
    min_round_trip_us: int
    received_segments: int
    delivered_segments: int

    @property
    def round_trip_s(self) -> float:
        """The smoothed round trip, which includes the time in the link's queues; 0 before the first response."""
        return self.round_trip_us / 1e6

    @property
    def receiver_round_trip_s(self) -> float:
        """The smoothed time from an acknowledgement to the data that echo its timestamp.

        Unlike `round_trip_s`, it stays current while this end only receives. A pause of the sender inflates it briefly.
        """
        return max(self.receiver_round_trip_us, self.min_round_trip_us) / 1e6

    @property
    def progress(self) -> int:
        """A count that rises while data cross the link in either direction."""
        return self.received_segments + self.delivered_segments


def socket_of(transport: asyncio.BaseTransport | None) -> socket.socket | None:
    """Return the socket of a transport, or None if it has none any more."""
    try:
        return None if transport is None else transport.get_extra_info("socket")
    except (AttributeError, OSError):  # a closed TLS transport
        return None


def read_info(connection: socket.socket | None) -> TcpInfo | None:
    """Return the state of a socket, or None if it is closed, is not TCP, or the system doesn't report it."""
    if connection is None or not hasattr(socket, "TCP_INFO"):
        return None
    try:
        return TcpInfo._make(_LAYOUT.unpack(connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _LAYOUT.size)))
    except (OSError, ValueError, struct.error):
        return None


def is_closed_by_peer(connection: socket.socket) -> bool:
    """Return whether the other end has closed or reset a connection, even if data from it are still unread."""
    if not hasattr(socket, "TCP_INFO"):
        return False
    try:
        return connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 1)[0] != _ESTABLISHED
    except OSError:
        return False


def discard_on_close(connection: socket.socket | None) -> None:
    """Have the system drop unsent data when the socket closes. They would compete with the retry for the link."""
    if connection is not None:
        with suppress(OSError, ValueError):
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _NO_LINGER)


def limit_sending_rate(connection: socket.socket, bytes_per_s: float) -> None:
    """Have Linux send no faster than `bytes_per_s`. Infinity removes the limit."""
    rate = struct.pack("I", int(min(bytes_per_s, _RATE_UNLIMITED)))
    with suppress(OSError):
        connection.setsockopt(socket.SOL_SOCKET, _SO_MAX_PACING_RATE, rate)


def limit_receive_window(connection: socket.socket, size_bytes: float) -> None:
    """Let the other end have at most `size_bytes` in flight. Infinity removes the limit.

    A window that is already announced stays valid. Linux before 5.15 can only stop the window's growth.
    """
    is_limited = size_bytes < _WINDOW_BYTES_MAX
    with suppress(OSError):
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_WINDOW_CLAMP, int(min(size_bytes, _WINDOW_BYTES_MAX)))
        # Linux would overwrite the limit whenever it enlarges the socket's buffer.
        connection.setsockopt(socket.SOL_SOCKET, _SO_BUF_LOCK, _SOCK_RCVBUF_LOCK if is_limited else 0)
