"""Limits the rate of image data to keep the link's queue short, so that metadata are not delayed.

TCP sends until the buffer before the slowest link overflows. That buffer can hold seconds of data, and heartbeats wait
in it too. Both ends of a TCP connection see this delay in its round trip, wherever the queue is. So a gateway limits
the connection's rate while the delay is above a target. A short queue remains, and keeps the link full.

A gateway behind a load balancer sees only the way to that balancer. The gateway that has opened the connection sees the
WAN, so it must be able to limit the rate as a receiver too.
"""

import asyncio
import math
import socket
from abc import ABC, abstractmethod
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager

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
# With a smaller window, the sender would wait for delayed acknowledgements.
_WINDOW_SEGMENTS_MIN = 2


class RateControl:
    """Chooses the rate of one connection, so that the link's queue stays short. `base_s` is the round-trip time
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


class _Flow(ABC):
    """The image data that cross one connection in one direction, to or from the other `zone`."""

    def __init__(self, zone: str, control: RateControl) -> None:
        self.zone = zone
        self.control = control
        self.is_in_use = False

    @abstractmethod
    def round_trip_s(self, info: tcp.TcpInfo) -> float:
        """Return the round-trip time that the flow's data currently experience."""

    @abstractmethod
    def adjust(self, connection: socket.socket, before: tcp.TcpInfo, info: tcp.TcpInfo, elapsed_s: float) -> bool:
        """Set the rate limit from the connection's state before and after a round. Return whether data are moving."""

    @abstractmethod
    def release(self, connection: socket.socket) -> None:
        """Remove the rate limit."""


class _Outgoing(_Flow):
    """A flow that this gateway sends. The kernel spaces its packets."""

    def round_trip_s(self, info: tcp.TcpInfo) -> float:
        return info.round_trip_s

    def adjust(self, connection: socket.socket, before: tcp.TcpInfo, info: tcp.TcpInfo, elapsed_s: float) -> bool:
        delivered_bytes = (info.delivered_segments - before.delivered_segments) * info.segment_bytes
        if delivered_bytes > 0:
            limit = self.control.choose_limit(info.round_trip_s, delivered_bytes / elapsed_s)
            tcp.limit_sending_rate(connection, limit)
        return delivered_bytes > 0 or info.unsent_bytes > 0

    def release(self, connection: socket.socket) -> None:
        tcp.limit_sending_rate(connection, math.inf)


class _Incoming(_Flow):
    """A flow that this gateway receives. TCP's receive window limits it: the sender may send one window per round trip.

    Reading more slowly would not do, since megabytes of socket buffer would have to fill first.
    """

    def __init__(self, zone: str, control: RateControl) -> None:
        super().__init__(zone, control)
        self._was_moving = False
        self._has_seen_queue = False
        self._is_limited = False

    def round_trip_s(self, info: tcp.TcpInfo) -> float:
        return info.receiver_round_trip_s

    def adjust(self, connection: socket.socket, before: tcp.TcpInfo, info: tcp.TcpInfo, elapsed_s: float) -> bool:
        received_bytes = (info.received_segments - before.received_segments) * info.segment_bytes
        is_moving = received_bytes > 0
        # After a silent round, the round trip includes the sender's pause, which is no queue.
        if is_moving and self._was_moving:
            self._limit_window(connection, info, received_bytes / elapsed_s)
        self._was_moving = is_moving
        return is_moving

    def _limit_window(self, connection: socket.socket, info: tcp.TcpInfo, throughput: float) -> None:
        limit = self.control.choose_limit(info.receiver_round_trip_s, throughput)
        if limit == math.inf:
            self.release(connection)
            return
        # Slow start overflows a buffer of one round trip before a limit can act. TCP needs a large window to repeat the
        # lost packets without a pause, so such a queue is tolerated for one round.
        may_overflow = not self._has_seen_queue and info.receiver_round_trip_s < 2 * self.control.base_s
        self._has_seen_queue = True
        if may_overflow:
            return
        # A smaller window shortens the queue at the same throughput, so one step can reach the target.
        round_trip_s = min(max(info.receiver_round_trip_s, _ROUND_MIN_S), self.control.base_s + QUEUE_TARGET_S)
        window_bytes = max(limit, throughput) * round_trip_s
        tcp.limit_receive_window(connection, max(window_bytes, _WINDOW_SEGMENTS_MIN * info.segment_bytes))
        self._is_limited = True

    def release(self, connection: socket.socket) -> None:
        if self._is_limited:  # otherwise the kernel's own tuning of the window stays untouched
            tcp.limit_receive_window(connection, math.inf)
            self._is_limited = False


class Pacing:
    """Limits the rate of the connections on which this process exchanges image data with other zones, so that metadata
    are not delayed. It works only on Linux. `delivered_bytes` counts the sent bytes that were acknowledged.
    """

    def __init__(self) -> None:
        self._flows: dict[tuple[asyncio.BaseTransport, type[_Flow]], _Flow] = {}
        self.delivered_bytes = 0

    def sending(self, transport: asyncio.BaseTransport | None, zone: str) -> AbstractContextManager[None]:
        """Limit a connection's sending rate as needed during the block, and afterwards until its buffers are empty."""
        return self._watching(transport, zone, _Outgoing)

    def receiving(self, transport: asyncio.BaseTransport | None, zone: str) -> AbstractContextManager[None]:
        """Limit the rate at which a connection receives as needed during the block, and afterwards until it is idle."""
        return self._watching(transport, zone, _Incoming)

    @contextmanager
    def _watching(self, transport: asyncio.BaseTransport | None, zone: str, direction: type[_Flow]) -> Iterator[None]:
        info = tcp.read_info(tcp.socket_of(transport))
        if transport is None or info is None:
            yield
            return
        flow = self._flows.get((transport, direction))
        if flow is None:
            # A connection that opens beside others has never seen the idle link.
            bases_s = [other.control.base_s for other in self._flows.values() if other.zone == zone]
            flow = direction(zone, RateControl(min([info.min_round_trip_us / 1e6, *bases_s])))
            self._flows[transport, direction] = flow
            self._schedule(transport, flow, info)
        flow.is_in_use = True
        try:
            yield
        finally:
            flow.is_in_use = False

    def _schedule(self, transport: asyncio.BaseTransport, flow: _Flow, info: tcp.TcpInfo) -> None:
        loop = asyncio.get_running_loop()
        round_s = max(flow.round_trip_s(info), _ROUND_MIN_S)
        loop.call_later(round_s, self._end_round, transport, flow, info, loop.time())

    def _end_round(self, transport: asyncio.BaseTransport, flow: _Flow, before: tcp.TcpInfo, began_at: float) -> None:
        connection = tcp.socket_of(transport)
        info = tcp.read_info(connection)
        if connection is not None and info is not None:
            if isinstance(flow, _Outgoing):
                self.delivered_bytes += info.acked_bytes - before.acked_bytes
            is_moving = flow.adjust(connection, before, info, asyncio.get_running_loop().time() - began_at)
            if is_moving or flow.is_in_use:
                self._schedule(transport, flow, info)
                return
            flow.release(connection)
        del self._flows[transport, type(flow)]
