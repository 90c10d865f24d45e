"""The simulated world: one clock, one source of random numbers, all processes, the network and the checker.

Nothing happens by itself: a schedule calls methods such as `run`, `deliver`, `move` and `pass_time`, which add their
events to the trace.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import secrets
import ssl
import time
from collections import deque
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from chaos.simulation.checker import Checker, Violation
from chaos.simulation.network import Connection, Network, Stream
from chaos.simulation.patches import Patches, replaced
from chaos.simulation.processes import Process, RegistryProcess, Shape, Templates
from chaos.simulation.rpc import Call
from raftreg.config import TlsFiles
from raftreg.offline import recovery
from raftreg.raft import clock
from raftreg.service import age_clock
from raftreg.wan import outgoing

START_S = 1000.0
START_US = 1_700_000_000_000_000
DAY_US = 24 * 3_600_000_000
# Events in the report of a violation: about three election timeouts.
TRACE_EVENTS_MAX = 400


async def _connect_by_name(factory: Callable[[], Any], host: str, port: int, tls: ssl.SSLContext) -> Any:
    """Replace DNS and sockets: the simulated network connects processes by their names."""
    _, protocol = await asyncio.get_running_loop().create_connection(factory, host, port, ssl=tls)
    return protocol


class World:
    """The simulated world of one schedule: its processes, clock, random generator, network, checker and trace."""

    def __init__(self, directory: Path, seed: int, templates: Templates, tls: TlsFiles) -> None:
        self.directory = directory
        self.seed = seed
        self.templates = templates
        self.tls = tls
        # The product draws election timeouts from the module `random`.
        random.seed(seed)
        self.random = random.Random(seed)
        self.now = START_S
        self.steps = 0
        self.processes: dict[str, Process] = {}
        self.network = Network(self.processes, lambda: self.random.random() < 0.5)
        self.calls: list[Call] = []
        self.checker = Checker()
        self.failures: list[BaseException] = []
        self._trace: deque[tuple[int, float, str, Any]] = deque(maxlen=TRACE_EVENTS_MAX)
        self.touched: set[str] = set()  # processes that have run since the last check
        self.leading: set[str] = set()  # peers that were leaders at the last check
        self._events = 0
        self._inside: Process | None = None
        self._patches = contextlib.ExitStack()
        clocks = SimpleNamespace(**{**vars(time), "clock_gettime": self._machine_clock, "time": self._wall_clock})
        seeded = SimpleNamespace(**{**vars(secrets), "randbelow": random.randrange})
        patches: Patches = [(clock, "time", clocks), (age_clock, "time", clocks), (recovery, "secrets", seeded)]
        patches = [*patches, (outgoing, "connect", _connect_by_name)]
        self._patches.enter_context(replaced([*patches, (clock, "_machine_age", self._age_clock)]))

    def close(self) -> None:
        """End every process, and restore the product's real clocks and other patched attributes."""
        for process in self.processes.values():
            if isinstance(process, RegistryProcess) and process.peer is not None:
                process.crash()
            elif process.alive:
                process.end()
        self._patches.close()

    def forget_cluster(self) -> None:
        """Reset the checker after all disks were wiped, because the next cluster has a history of its own."""
        self.checker = Checker()
        self.leading.clear()

    # -- clocks ---------------------------------------------------------------------------------------------------

    def _machine_clock(self, kind: int) -> float:
        """Return the monotonic or boot clock of the simulated process that is running. Replaces
        `time.clock_gettime`.
        """
        if self._inside is None:
            return self.now
        return self._inside.boot_clock() if kind == time.CLOCK_BOOTTIME else self._inside.clock()

    def _wall_clock(self) -> float:
        """Return the wall clock of the simulated process that is running, in seconds since 1970. Replaces
        `time.time`.
        """
        return (self.wall_us() if self._inside is None else self._inside.now_us()) / 1e6

    def _age_clock(self) -> float:
        """Read the clock with which the current simulated process measures staleness.

        Each process has its own `AgeClock`, because that clock remembers jumps of the wall clock.
        """
        return 0.0 if self._inside is None else self._inside.age_clock()

    def wall_us(self) -> int:
        return START_US + int((self.now - START_S) * 1_000_000)

    @contextlib.contextmanager
    def inside(self, process: Process) -> Iterator[None]:
        """Make `process` the current process during the block, so that the product's code reads that process's
        clocks.
        """
        before = self._inside
        self._inside = process
        try:
            yield
        finally:
            self._inside = before

    def drain(self, process: Process) -> None:
        """Run a process's event loop, with that process's clocks, until it is idle or interrupted.

        `inside` is inlined for speed.
        """
        before = self._inside
        self._inside = process
        try:
            process.loop.drain()
        finally:
            self._inside = before

    # -- who is there ---------------------------------------------------------------------------------------------

    def add_peers(
        self,
        voters: tuple[str, ...],
        observers: tuple[str, ...],
        shape: Shape,
        spares: tuple[str, ...] = (),
        kind: type[RegistryProcess] = RegistryProcess,
    ) -> None:
        """Add the registry's processes with empty disks, without starting them. `spares` are machines for later
        peers.
        """
        for name in (*voters, *observers, *spares):
            process = kind(self, name, voters, self.tls, shape, observer=name in observers)
            self.processes[name] = process
            if name in spares:
                process.retired = True
            else:
                process.make_disk()

    def _machines(self) -> list[RegistryProcess]:
        return [process for process in self.processes.values() if isinstance(process, RegistryProcess)]

    @property
    def peers(self) -> list[RegistryProcess]:
        return [peer for peer in self._machines() if not peer.retired]

    @property
    def retired(self) -> list[RegistryProcess]:
        """The spare machines and those of removed peers, on which a new peer can start."""
        return [peer for peer in self._machines() if peer.retired]

    @property
    def voters(self) -> list[RegistryProcess]:
        return [peer for peer in self.peers if not peer.observer]

    def wrong_clocks(self) -> set[str]:
        """Return the names of the machines whose wall clock is at least a day off, including spare machines."""
        return {peer.name for peer in self._machines() if abs(peer.wall_ahead_us) >= DAY_US}

    def up(self) -> list[RegistryProcess]:
        return [peer for peer in self.peers if peer.peer is not None]

    def leaders(self) -> list[RegistryProcess]:
        return [peer for peer in self.up() if peer.running.raft.is_leader]

    # -- what can happen ------------------------------------------------------------------------------------------

    def note(self, event: str, about: Process | None = None) -> None:
        """Add an event to the trace, with the Raft state of the process `about`."""
        raft = None if about is None else about.raft
        raft_state = () if raft is None else (raft.is_leader, raft.recovering, raft.term, raft.journal.last_index)
        line = (self.steps, self.now, event, raft_state)
        self._trace.append(line)
        self._events = hash((self._events, line))

    def events_hash(self) -> str:
        """Return a hash of all events so far, to compare runs. It is reproducible only with a fixed PYTHONHASHSEED."""
        return f"{self._events & (1 << 64) - 1:016x}"

    def trace_lines(self) -> list[str]:
        """Return the last events as lines of text."""
        lines = []
        for step, moment, event, raft_state in self._trace:
            became = ""
            if raft_state:
                leads, recovers, term, last_index = raft_state
                if leads:
                    role = "leads in"
                elif recovers:
                    role = "recovers in"
                else:
                    role = "in"
                became = f"   [{role} term {term}, log up to {last_index}]"
            lines.append(f"{step:>6} {moment - START_S:9.2f} s  {event}{became}")
        return lines

    def due(self) -> list[Process]:
        now = self.now
        return [
            process
            for process in self.processes.values()
            if process.alive and process.paused_until <= now and process.loop.is_due(process.clock())
        ]

    def run(self, process: Process) -> None:
        process.run()
        self.note(f"{process.name} runs", process)

    def deliver(self, stream: Stream, chunks: int, *, torn: bool = False) -> None:
        cut = (lambda length: self.random.randrange(1, length)) if torn else None
        delivered = self.network.deliver(stream, chunks, cut)
        stream.target.run()
        self.note(f"{stream.source.name} -> {stream.target.name} #{stream.number}: {delivered}", stream.target)

    def movable(self) -> list[Call]:
        self.calls = [call for call in self.calls if not call.over]
        return [call for call in self.calls if call.movable]

    def move(self, call: Call) -> None:
        call.move()
        call.server.run()
        call.client.run()
        self.note(str(call), call.server)

    def exchange(self) -> None:
        """Deliver everything in transit that is not blocked or held back, and run the receivers."""
        reached: dict[str, Process] = {}
        for stream in self.network.deliverable():
            self.network.deliver(stream, len(stream.chunks), None)
            reached[stream.target.name] = stream.target
        for call in self.movable():
            call.move()
            reached[call.server.name] = call.server
            reached[call.client.name] = call.client
        for process in reached.values():
            self.run(process)

    def call(self, client: Process, server: RegistryProcess, method: str, body: dict[str, Any]) -> Call:
        """Put an API request in transit, and return the call. It arrives when the schedule delivers it."""
        call = Call(client, server, method, body)
        self.calls.append(call)
        return call

    def pass_time(self, seconds: float) -> None:
        self.now += seconds
        if self.network.held:
            self.network.release(self.now)
        self.note(f"{seconds:.2f} s pass")

    def until_next_timer(self) -> float:
        """Return the seconds until the next future timer at which a process can run; 0.1 if no process has to wait."""
        waits = [
            max(process.loop.next_timer() - process.clock(), process.paused_until - self.now)
            for process in self.processes.values()
            if process.alive
        ]
        return min([wait for wait in waits if wait > 0], default=0.1)

    def reset(self, connection: Connection, side: str) -> None:
        self.network.reset(connection, side)
        self.note(f"the connection {connection.dialler.name} -> {connection.listener.name} breaks at {side}")

    def peer_died(self, peer: RegistryProcess, reason: str) -> None:
        """Crash a peer that has reported a fatal error. Raises Violation unless an injected disk failure explains
        it.
        """
        explained = peer.commit_fails
        peer.crash()
        self.note(f"{peer.name} exited with a fatal error: {reason}")
        if not explained:
            raise Violation(f"{peer.name} exited without an injected disk failure: {reason}")
