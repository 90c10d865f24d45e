"""Limits the sending rate of image data to keep the link's queue short, so that metadata are not delayed.

TCP sends until the buffer before the slowest link overflows. That buffer can hold seconds of data, and heartbeats wait
in it too. The sender sees this delay in its own round trip, whether the queue is at its uplink or at the receiver's
downlink. So it limits its rate while the delay is above a target. A short queue remains, and keeps the link full.
"""

import asyncio
import math
import socket
import struct
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass

from raftreg.wan import tcp

QUEUE_TARGET_S = 0.25
"""The delay that image data may add to other traffic: a small part of a heartbeat's deadline."""
_GAIN_MIN = 0.5
_GAIN_MAX = 1.25
# A transfer keeps this part of its best throughput, and stays above the minimum that its receiver demands.
_FLOOR_PART = 0.2
_FLOOR_BYTES_PER_S = 4096
# A delay that outlasts so many rounds at the floor comes from other traffic or a new route.
_FUTILE_ROUNDS = 8
# A limit so far above the throughput no longer has an effect.
_RELEASE_FACTOR = 4
_ROUND_MIN_S = 0.25
# Linux has this option, and Python's socket module lacks its name.
_SO_MAX_PACING_RATE = 47
_UNLIMITED = 2**32 - 1


class RateControl:
    """Chooses the sending rate of one connection, so that the link's queue stays short. `base_s` is the round-trip time
    of the idle link.
    """

    def __init__(self, base_s: float) -> None:
        self.base_s = base_s
        self._limit = math.inf
        self._best = 0.0
        self._rounds_at_floor = 0

    def choose_limit(self, round_trip_s: float, throughput: float) -> float:
        """Return the connection's next rate limit in bytes per second, or infinity, from its latest round-trip time and
        throughput. Call it about once per round trip.
        """
        self._best = max(self._best, throughput)
        if round_trip_s < self.base_s or self._rounds_at_floor >= _FUTILE_ROUNDS:
            self.base_s = round_trip_s
        excess_s = round_trip_s - self.base_s - QUEUE_TARGET_S
        # A new rate shows in the measurements only a round later, so each round corrects half of the error.
        gain = 1 - excess_s / (2 * max(round_trip_s, _ROUND_MIN_S))
        floor = max(_FLOOR_PART * self._best, _FLOOR_BYTES_PER_S)
        if excess_s > 0:
            self._limit = max(throughput * max(gain, _GAIN_MIN), floor)
        elif self._limit > _RELEASE_FACTOR * max(self._best, floor):
            self._limit = math.inf
        else:
            self._limit = max(self._limit, throughput) * min(gain, _GAIN_MAX)
        self._rounds_at_floor = self._rounds_at_floor + 1 if self._limit <= floor else 0
        return self._limit


class Pacing:
    """Limits the rate of the connections on which this process sends image data, so that metadata are not delayed. It
    works only on Linux.
    """

    def __init__(self) -> None:
        self._senders: dict[asyncio.BaseTransport, _Sender] = {}
        self.delivered_bytes = 0

    @contextmanager
    def sending(self, transport: asyncio.BaseTransport | None, destination: str) -> Iterator[None]:
        """Limit a connection's sending rate as needed during the block, and afterwards until its buffers are empty."""
        info = tcp.read_info(tcp.socket_of(transport))
        if transport is None or info is None:
            yield
            return
        if transport not in self._senders:
            # A connection that opens beside others has never seen the idle link.
            bases_s = [sender.control.base_s for sender in self._senders.values() if sender.destination == destination]
            control = RateControl(min([info.min_round_trip_us / 1e6, *bases_s]))
            self._senders[transport] = _Sender(destination, control)
            self._schedule(transport, info)
        sender = self._senders[transport]
        sender.is_writing = True
        try:
            yield
        finally:
            sender.is_writing = False

    def _schedule(self, transport: asyncio.BaseTransport, info: tcp.TcpInfo) -> None:
        loop = asyncio.get_running_loop()
        loop.call_later(max(info.round_trip_s, _ROUND_MIN_S), self._adjust, transport, info, loop.time())

    def _adjust(self, transport: asyncio.BaseTransport, before: tcp.TcpInfo, began_at: float) -> None:
        sender = self._senders[transport]
        connection = tcp.socket_of(transport)
        info = tcp.read_info(connection)
        if connection is None or info is None:
            del self._senders[transport]
            return
        self.delivered_bytes += info.acked_bytes - before.acked_bytes
        delivered_bytes = (info.delivered_segments - before.delivered_segments) * info.segment_bytes
        if delivered_bytes > 0:
            throughput = delivered_bytes / (asyncio.get_running_loop().time() - began_at)
            _set_limit(connection, sender.control.choose_limit(info.round_trip_s, throughput))
        elif not (sender.is_writing or info.unsent_bytes):
            _set_limit(connection, math.inf)
            del self._senders[transport]
            return
        self._schedule(transport, info)


@dataclass(slots=True)
class _Sender:
    destination: str
    control: RateControl
    is_writing: bool = False


def _set_limit(connection: socket.socket, bytes_per_s: float) -> None:
    with suppress(OSError):
        connection.setsockopt(
            socket.SOL_SOCKET, _SO_MAX_PACING_RATE, struct.pack("I", int(min(bytes_per_s, _UNLIMITED)))
        )
