"""The simulated world: one clock, one source of random numbers, all processes, the network and the checker.

Only `run`, `deliver`, `move` and `pass_time` make progress. Each call is one event in the trace.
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
    """The processes by name, and everything that they share."""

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
        """End every process and restore the engine's clock."""
        for process in self.processes.values():
            if isinstance(process, RegistryProcess) and process.peer is not None:
                process.crash()
            elif process.alive:
                process.end()
        self._patches.close()

    def forget_cluster(self) -> None:
        """No store is left, so the next cluster has a history of its own."""
        self.checker = Checker()
        self.leading.clear()

    # -- clocks ---------------------------------------------------------------------------------------------------

    def _machine_clock(self, kind: int) -> float:
        """A clock of the machine on which the present code runs, as the consensus code reads it."""
        if self._inside is None:
            return self.now
        return self._inside.boot_clock() if kind == time.CLOCK_BOOTTIME else self._inside.clock()

    def _wall_clock(self) -> float:
        """The same of its wall clock, in seconds since 1970."""
        return (self.wall_us() if self._inside is None else self._inside.now_us()) / 1e6

    def _age_clock(self) -> float:
        """The product's clock of the process that runs, which remembers steps of the wall clock."""
        return 0.0 if self._inside is None else self._inside.age_clock()

    def wall_us(self) -> int:
        return START_US + int((self.now - START_S) * 1_000_000)

    @contextlib.contextmanager
    def inside(self, process: Process) -> Iterator[None]:
        """Code of this process runs in the block."""
        before = self._inside
        self._inside = process
        try:
            yield
        finally:
            self._inside = before

    def drain(self, process: Process) -> None:
        """Run a process until it is idle. Like `inside`, but faster."""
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
        """`spares` are machines without a peer."""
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
        """Machines on which a new peer can start."""
        return [peer for peer in self._machines() if peer.retired]

    @property
    def voters(self) -> list[RegistryProcess]:
        return [peer for peer in self.peers if not peer.observer]

    def wrong_clocks(self) -> set[str]:
        """The machines whose wall clock is days off, spare ones included."""
        return {peer.name for peer in self._machines() if abs(peer.wall_ahead_us) >= DAY_US}

    def up(self) -> list[RegistryProcess]:
        return [peer for peer in self.peers if peer.peer is not None]

    def leaders(self) -> list[RegistryProcess]:
        return [peer for peer in self.up() if peer.running.raft.is_leader]

    # -- what can happen ------------------------------------------------------------------------------------------

    def note(self, event: str, about: Process | None = None) -> None:
        """Add a line to the trace, with the new state of a peer. It is formatted only for a violation."""
        raft = None if about is None else about.raft
        seen = () if raft is None else (raft.is_leader, raft.recovering, raft.term, raft.journal.last_index)
        line = (self.steps, self.now, event, seen)
        self._trace.append(line)
        self._events = hash((self._events, line))

    def events_hash(self) -> str:
        """A hash of all events; equal events have equal hashes (with a fixed PYTHONHASHSEED)."""
        return f"{self._events & (1 << 64) - 1:016x}"

    def trace_lines(self) -> list[str]:
        """The last events as lines of text."""
        lines = []
        for step, at, event, seen in self._trace:
            became = ""
            if seen:
                leads, recovers, term, last_index = seen
                role = "leads in" if leads else "recovers in" if recovers else "in"
                became = f"   [{role} term {term}, log up to {last_index}]"
            lines.append(f"{step:>6} {at - START_S:9.2f} s  {event}{became}")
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
        what = self.network.deliver(stream, chunks, cut)
        stream.target.run()
        self.note(f"{stream.source.name} -> {stream.target.name} #{stream.number}: {what}", stream.target)

    def movable(self) -> list[Call]:
        self.calls = [call for call in self.calls if not call.over]
        return [call for call in self.calls if call.movable]

    def move(self, call: Call) -> None:
        call.move()
        call.server.run()
        call.client.run()
        self.note(str(call), call.server)

    def exchange(self) -> None:
        """Deliver everything in transit, and run the receivers."""
        reached: dict[str, Process] = {}
        for stream in self.network.deliverable():
            self.network.deliver(stream, len(stream.chunks), None)
            reached[stream.target.name] = stream.target
        for call in self.movable():
            call.move()
            reached[call.server.name], reached[call.client.name] = call.server, call.client
        for process in reached.values():
            self.run(process)

    def call(self, client: Process, server: RegistryProcess, method: str, body: dict[str, Any]) -> Call:
        """Send a request. It arrives when the world moves it."""
        made = Call(client, server, method, body)
        self.calls.append(made)
        return made

    def pass_time(self, seconds: float) -> None:
        self.now += seconds
        if self.network.held:
            self.network.release(self.now)
        self.note(f"{seconds:.2f} s pass")

    def until_next_timer(self) -> float:
        """The time until the next timer, limited."""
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
        """A peer has ended itself. Without a fault that explains it, this is a violation."""
        explained = peer.commit_fails
        peer.crash()
        self.note(f"{peer.name} ended itself: {reason}")
        if not explained:
            raise Violation(f"{peer.name} ended itself: {reason}")
