"""The process that carries the packets of one link between two TUN devices.

Its arguments are the descriptors of the site's and the registry's device, and a seed. Each input line is the link's
new profile in JSON, or null for a link that is down. It responds with the byte counters, and exits at the end of input.
"""

from __future__ import annotations

import contextlib
import json
import os
import random
import select
import socket
import sys
import time
from collections import deque
from collections.abc import Iterator

from chaos.cluster.wan.profiles import Direction, Profile

MTU_BYTES = 1500
# Packets that are read from one device before those that are due are delivered.
_READ_PACKETS_MAX = 128
# A busy link handles its packets in batches, which costs far less CPU time than waking for each.
_TICK_S = 0.0005
# A real link does not slow down when the machines at its ends are busy.
_NICENESS = -10
_SYN = 0x02


class Channel:
    """One direction of a link: a drop-tail buffer, a transmitter with a fixed rate, random loss, and a delay.

    `sent_bytes` sums the sizes of the packets that the buffer has accepted, including those that are lost afterwards.
    """

    def __init__(self, direction: Direction, seed: str) -> None:
        self.sent_bytes = 0
        self._direction = direction
        self._random = random.Random(f"{seed}.{direction}")
        self._busy_until = 0.0
        self._in_flight: deque[tuple[float, bytes]] = deque()

    def send(self, packet: bytes, profile: Profile, now: float) -> None:
        """Schedule the packet's arrival, or drop it."""
        wait_s = max(0.0, self._busy_until - now)
        if wait_s > profile.buffer_s:
            return
        self._busy_until = now + wait_s + len(packet) / profile.bytes_per_s(self._direction)
        self.sent_bytes += len(packet)
        if self._random.random() >= profile.loss:
            self._in_flight.append((self._busy_until + profile.round_trip_s / 2, packet))

    @property
    def next_arrival(self) -> float | None:
        return self._in_flight[0][0] if self._in_flight else None

    def receive(self, now: float) -> Iterator[bytes]:
        """Remove and yield the packets that have arrived, in the order in which they were sent."""
        while self._in_flight and self._in_flight[0][0] <= now:
            yield self._in_flight.popleft()[1]

    def drop_all(self) -> None:
        self._in_flight.clear()
        self._busy_until = 0.0


class Nat:
    """The connection table of a NAT. It translates no addresses, and only forgets idle TCP connections."""

    def __init__(self) -> None:
        self._last_packet_at: dict[frozenset[bytes], float] = {}

    def admits(self, packet: bytes, idle_max_s: float, now: float) -> bool:
        """Return whether the NAT passes an IPv4 packet. After `idle_max_s` of silence, a TCP connection needs a SYN."""
        if packet[9] != socket.IPPROTO_TCP:
            return True
        segment = packet[4 * (packet[0] & 0x0F) :]
        source = packet[12:16] + segment[0:2]
        destination = packet[16:20] + segment[2:4]
        connection = frozenset((source, destination))
        idle_s = now - self._last_packet_at.get(connection, now)
        if idle_s > idle_max_s and not segment[13] & _SYN:
            return False
        self._last_packet_at[connection] = now
        return True


class Relay:
    """Moves packets between two devices through the channels of a link, which is down at first."""

    def __init__(self, site_device: int, core_device: int, seed: str) -> None:
        self._up = Channel("up", seed)
        self._down = Channel("down", seed)
        self._paths = ((site_device, self._up, core_device), (core_device, self._down, site_device))
        self._inputs = (sys.stdin.fileno(), site_device, core_device)
        self._nat = Nat()
        self._profile: Profile | None = None

    def run(self) -> None:
        """Relay packets and apply profiles until the standard input ends."""
        poller = select.poll()
        for descriptor in self._inputs:
            poller.register(descriptor, select.POLLIN)
        while True:
            readable = dict(poller.poll(self._until_next_arrival_ms()))
            for source, channel, destination in self._paths:
                if source in readable:
                    self._read_packets(source, channel)
                for packet in channel.receive(time.monotonic()):
                    os.write(destination, packet)
            if sys.stdin.fileno() in readable:
                line = sys.stdin.readline()
                if not line:
                    return
                self._apply(line)
            time.sleep(_TICK_S)

    def _until_next_arrival_ms(self) -> float | None:
        arrivals = [arrival for arrival in (self._up.next_arrival, self._down.next_arrival) if arrival is not None]
        return 1000 * max(0.0, min(arrivals) - time.monotonic()) if arrivals else None

    def _read_packets(self, device: int, channel: Channel) -> None:
        profile = self._profile
        now = time.monotonic()
        for _ in range(_READ_PACKETS_MAX):
            try:
                packet = os.read(device, MTU_BYTES)
            except BlockingIOError:
                return
            ip_version = packet[0] >> 4
            if profile is None or ip_version != 4:
                continue
            if profile.nat_idle_s is None or self._nat.admits(packet, profile.nat_idle_s, now):
                channel.send(packet, profile, now)

    def _apply(self, line: str) -> None:
        fields = json.loads(line)
        self._profile = Profile(**fields) if fields else None
        if self._profile is None:
            self._up.drop_all()
            self._down.drop_all()
        print(json.dumps({"up": self._up.sent_bytes, "down": self._down.sent_bytes}), flush=True)


if __name__ == "__main__":
    with contextlib.suppress(PermissionError):
        os.nice(_NICENESS)
    Relay(int(sys.argv[1]), int(sys.argv[2]), sys.argv[3]).run()
