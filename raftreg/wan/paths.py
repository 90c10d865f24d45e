"""The measured round trips to other hosts, and the timeouts that follow from them.

A timeout is the longer of its configured value and a number of round trips. So on a fast link the configured value
holds, and failover is as quick as it says.
"""

import asyncio
import math
import time

from raftreg.wan import tcp

STALL_ROUND_TRIPS = 6
"""The number of round trips of silence that count as a stall. TCP retransmits a lost packet twice in this time."""
STALL_MAX_S = 20.0
"""The longest silence that a slow round trip can excuse. It suits a round trip of 1.5 s plus about 2 s of queueing."""
STALLS_PER_DEADLINE = 3
"""The number of attempts that can time out on a slow path within one deadline: one for each voter of a usual
registry.
"""
NOTICES_TOKEN = "raftreg-processing"
"""The token in the header `Connection` with which a client asks a peer to report that it is busy."""
BUSY_SILENCE_S = 3.0
"""How long a host may be silent after it has reported that it is busy."""
NEXT_NOTICE_S = 0.75 * BUSY_SILENCE_S
"""The interval in which a busy host repeats that report."""
# How long such a report counts, unless a quick response ends that earlier. It outlasts a client's pause before a retry.
_BUSY_FOR_S = 10.0
# A busy host would have sent a notice within this time.
_QUICK_S = 0.25
# The weight of a longer round trip. A single slow response is mostly a busy peer or a lost packet.
_RISE = 0.25


def stall_timeout_s(round_trip_s: float) -> float:
    """Return how long a working link with this round trip may be silent."""
    return min(STALL_ROUND_TRIPS * round_trip_s, STALL_MAX_S)


def extend_for_connection(configured_s: float, transport: asyncio.BaseTransport | None) -> float:
    """Return a server's idle timeout for one connection: `configured_s`, or more if its round trip is long. The
    extension is larger than the client's, so that the client times out first and can retry.
    """
    info = tcp.read_info(tcp.socket_of(transport))
    return max(configured_s, STALLS_PER_DEADLINE * stall_timeout_s(info.round_trip_s if info else 0))


class Path:
    """The network path to one host and port, with its estimated round-trip time."""

    def __init__(self, paths: "Paths") -> None:
        self._paths = paths
        self.round_trip_s: float | None = None
        # Rises with the progress of all requests that wait for each other (`RequestTimeout`).
        self.shared_progress = 0
        # When a connection last lost its packets, by the event loop's clock. Connections idle since then are closed.
        self.broken_at = -math.inf
        self._busy_until = 0.0

    @property
    def busy_silence_s(self) -> float:
        """How long the host may be silent because it is busy; 0 unless it has recently reported that."""
        return BUSY_SILENCE_S if self._busy_until and time.monotonic() < self._busy_until else 0.0

    def record_busy(self) -> None:
        """Record the host's report that a request is waiting there."""
        self._busy_until = time.monotonic() + _BUSY_FOR_S

    def record_response(self, seconds: float) -> None:
        """Record how long a request took. After a quick response, the host no longer counts as busy."""
        if seconds < _QUICK_S:
            self._busy_until = 0.0

    @property
    def stall_s(self) -> float:
        """How long this path may be silent although it works. Until it is measured, the slowest other path counts."""
        if self.round_trip_s is None:
            return self._paths.stall_s
        return stall_timeout_s(self.round_trip_s)

    def record_round_trip(self, seconds: float) -> None:
        """Update the estimated round trip with the duration of a small request, such as a heartbeat."""
        known_s = self.round_trip_s
        if known_s is None or seconds < known_s:
            self.round_trip_s = seconds
        else:
            self.round_trip_s = known_s + _RISE * (seconds - known_s)

    def record_at_most(self, seconds: float) -> None:
        """Lower the estimated round trip if a whole request has taken less time."""
        if self.round_trip_s is not None and seconds < self.round_trip_s:
            self.round_trip_s = seconds

    def record_at_least(self, seconds: float) -> None:
        """Raise the estimated round trip to TCP's own measurement, if that is higher. It is only a lower bound, since
        it covers just the way to the first proxy.
        """
        if seconds > (self.round_trip_s or 0):
            self.round_trip_s = seconds


class Paths(dict[tuple[str | None, int | None], Path]):
    """The paths to the hosts of one service, by host and port. A path is created at its first use."""

    def __missing__(self, address: tuple[str | None, int | None]) -> Path:
        path = self[address] = Path(self)
        return path

    @property
    def stall_s(self) -> float:
        """The seconds for which the slowest path may be silent although it works; 0 before the first measurement."""
        return max((path.stall_s for path in self.values() if path.round_trip_s is not None), default=0.0)

    @property
    def is_busy(self) -> bool:
        """Whether any host has recently reported that it is busy."""
        return any(path.busy_silence_s for path in self.values())

    def extend_deadline(self, configured_s: float) -> float:
        """Return the timeout `configured_s`, extended if necessary to leave time for retries on the slowest path."""
        return max(configured_s, STALLS_PER_DEADLINE * self.stall_s)
