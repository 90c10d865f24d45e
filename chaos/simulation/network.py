"""Simulated TCP: connections of two byte streams, which the world delivers, delays and cuts.

A stream contains the bytes that were written and not yet read. A connection may end at one side first: the bytes in
transit still arrive, even if a newer connection is open. A `blocked` direction between two machines delivers nothing
until it is unblocked; then the bytes arrive, because TCP would send them again.
"""

from __future__ import annotations

import asyncio
import itertools
from collections import deque
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from chaos.simulation.processes import Process

_END = b""  # in a stream: closed by the writer


class Stream:
    """One direction of a simulated TCP connection: the bytes in transit, and their reader."""

    def __init__(self, number: int, source: Process, target: Process) -> None:
        self.number = number
        self.source = source
        self.target = target
        self.certificate = source.certificate  # the machine may get a new one while bytes are in transit
        self.chunks: deque[bytes] = deque()
        self.size = 0
        self.protocol: asyncio.Protocol | None = None  # of the reader
        self.ended = False

    def attach(self, protocol: asyncio.Protocol) -> None:
        """Set the protocol that receives this stream's bytes."""
        self.protocol = protocol

    def detach(self) -> asyncio.Protocol | None:
        """Disconnect the reader; returns its protocol."""
        protocol = self.protocol
        self.protocol = None
        return protocol

    def write(self, data: bytes) -> None:
        if not self.ended:
            self.chunks.append(data)
            self.size += len(data)

    def end(self) -> None:
        """Close the writing side. The reader sees the end of the stream after all written bytes."""
        if not self.ended:
            self.ended = True
            self.chunks.append(_END)

    def drop(self) -> None:
        """Lose the bytes in transit."""
        self.chunks.clear()
        self.size = 0

    def take(self, chunks: int, cut: Callable[[int], int] | None) -> bytes | None:
        """Remove and return the bytes of up to `chunks` writes, or None at the end of the stream.

        `cut(length)` returns how much of the last chunk arrives now; the rest stays in the stream.
        """
        if self.chunks[0] is _END:
            self.chunks.popleft()
            return None
        taken: list[bytes] = []
        while self.chunks and self.chunks[0] is not _END and len(taken) < chunks:
            taken.append(self.chunks.popleft())
        if cut is not None and len(taken[-1]) > 1:
            offset = cut(len(taken[-1]))
            self.chunks.appendleft(taken[-1][offset:])
            taken[-1] = taken[-1][:offset]
        data = b"".join(taken)
        self.size -= len(data)
        return data


class Connection:
    """A simulated TCP connection: the stream `outward` leads from the dialler to the listener, and `homeward` back."""

    def __init__(self, number: int, dialler: Process, listener: Process) -> None:
        self.dialler = dialler
        self.listener = listener
        self.outward = Stream(2 * number, dialler, listener)
        self.homeward = Stream(2 * number + 1, listener, dialler)
        self.streams = (self.outward, self.homeward)


class SimulatedTransport(asyncio.Transport):
    """The asyncio transport at one end of a simulated connection."""

    def __init__(self, network: Network, connection: Connection, mine: Stream, theirs: Stream) -> None:
        super().__init__()
        self._network = network
        self.connection = connection
        self._mine = mine
        self._theirs = theirs
        self._closing = False

    def write(self, data: Any) -> None:
        if not self._closing and self._mine.source.alive:
            self._mine.write(bytes(data))

    def get_write_buffer_size(self) -> int:
        return self._mine.size

    def is_closing(self) -> bool:
        return self._closing

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        return self._theirs.certificate if name == "peercert" else default

    def close(self) -> None:
        self._close(lose=False)

    def abort(self) -> None:
        self._close(lose=self._network.abort_loses())

    def _close(self, *, lose: bool) -> None:
        if self._closing:
            return
        self._closing = True
        if lose:
            self._mine.drop()
        self._mine.end()
        self._theirs.drop()
        self.lost()

    def lost(self) -> None:
        """Mark the transport as closed, and schedule `connection_lost` of its protocol."""
        self._closing = True
        process = self._mine.source
        protocol = self._theirs.detach()
        if protocol is not None and process.alive:
            process.loop.call_soon(protocol.connection_lost, None)


class _Server:
    """A stand-in for the `asyncio.Server` that `create_server` returns, and for its listening socket."""

    def __init__(self, network: Network, address: str) -> None:
        self._network = network
        self._address = address

    @property
    def sockets(self) -> list[Any]:
        return [self]

    def getsockname(self) -> tuple[str, int]:
        host, _, port = self._address.rpartition(":")
        return host, int(port)

    def close(self) -> None:
        self._network.listeners.pop(self._address, None)


class Connections:
    """A replacement for the product's connection manager (`raftreg.listeners.connections`), without sockets or
    limits.
    """

    def __init__(self, _limits: object, _requests_at_once: int = 1) -> None:
        self._holds = itertools.cycle((True, False, True, True, False, False))

    @property
    def has_queued_requests(self) -> bool:
        """Whether the simulation pretends that requests are queued, which makes a busy peer delay its Raft tick.

        The value follows a fixed cycle. It is true at most twice in a row, because the simulated clock stands still
        during the delay, so no timeout would end it.
        """
        return next(self._holds)

    async def listen(self, factory: Callable[[], asyncio.BaseProtocol], host: str, port: int, _tls: object) -> Any:
        return await asyncio.get_running_loop().create_server(factory, host, port)

    def keep(self, protocol: asyncio.BaseProtocol) -> None:
        """Do nothing: simulated connections are never evicted, so they need not be marked as in use."""

    def cut(self, protocol: Any, _reason: str) -> None:
        protocol.abort()

    def close(self) -> None:
        """Do nothing: simulated connections end with their process."""


class Network:
    """The simulated network: its listeners, connections and blocked directions.

    `abort_loses()` decides whether an aborted connection loses the bytes in transit.
    """

    def __init__(self, processes: dict[str, Process], abort_loses: Callable[[], bool]) -> None:
        self._processes = processes
        self.abort_loses = abort_loses
        self.listeners: dict[str, tuple[str, Callable[[], asyncio.BaseProtocol]]] = {}
        self.connections: list[Connection] = []
        self.blocked: set[tuple[str, str]] = set()
        self.held: dict[Process, float] = {}  # processes that wait for their disk, and until when
        self._count = 0

    # -- for the loops --------------------------------------------------------------------------------------------

    def listen(self, name: str, address: str, factory: Callable[[], asyncio.BaseProtocol]) -> _Server:
        self.listeners[address] = (name, factory)
        return _Server(self, address)

    async def dial(
        self, name: str, address: str, factory: Callable[[], asyncio.BaseProtocol]
    ) -> tuple[asyncio.BaseTransport, asyncio.BaseProtocol]:
        """Connect the process `name` to `address`. Hangs on a blocked link; raises ConnectionRefusedError without a
        listener.
        """
        opened = asyncio.get_running_loop().create_future()
        target = address.rpartition(":")[0]
        if not self._is_open(name, target):
            return await opened  # type: ignore[no-any-return]
        listener = self.listeners.get(address)
        if listener is None or not self._processes[listener[0]].alive:
            raise ConnectionRefusedError(f"there is no listener at {address}")
        acceptor = self._processes[listener[0]]
        acceptor.loop.call_soon(self._accept, self._processes[name], acceptor, listener[1], factory, opened)
        return await opened  # type: ignore[no-any-return]

    def _is_open(self, a: str, b: str) -> bool:
        return (a, b) not in self.blocked and (b, a) not in self.blocked

    def _accept(
        self,
        dialler: Process,
        acceptor: Process,
        acceptor_factory: Callable[[], asyncio.BaseProtocol],
        dialler_factory: Callable[[], asyncio.BaseProtocol],
        opened: asyncio.Future[Any],
    ) -> None:
        if not dialler.alive or opened.done():
            return
        self._count += 1
        connection = Connection(self._count, dialler, acceptor)
        self.connections.append(connection)
        self._attach(connection, connection.homeward, connection.outward, acceptor_factory())
        dialler.loop.call_soon(self._opened, connection, dialler_factory, opened)

    def _opened(
        self, connection: Connection, factory: Callable[[], asyncio.BaseProtocol], opened: asyncio.Future[Any]
    ) -> None:
        if opened.done() or connection.homeward.ended:
            connection.outward.end()
            if not opened.done():
                opened.set_exception(ConnectionResetError("the other end closed at once"))
            return
        protocol = factory()
        transport = self._attach(connection, connection.outward, connection.homeward, protocol)
        opened.set_result((transport, protocol))

    def _attach(self, connection: Connection, mine: Stream, theirs: Stream, protocol: Any) -> SimulatedTransport:
        transport = SimulatedTransport(self, connection, mine, theirs)
        theirs.attach(protocol)
        protocol.connection_made(transport)
        return transport

    # -- for the world --------------------------------------------------------------------------------------------

    def hold(self, process: Process, until: float) -> None:
        """Hold back the traffic from a process until the simulated time `until`, while it waits for its disk."""
        self.held[process] = until

    def release(self, now: float) -> None:
        """Let traffic flow again from the processes whose `hold` has expired at `now`."""
        self.held = {process: until for process, until in self.held.items() if until > now}

    def deliverable(self) -> list[Stream]:
        """Return the streams whose bytes can arrive now, and discard the connections that have no reader left."""
        readable: list[Stream] = []
        forgotten = False
        for connection in self.connections:
            outward, homeward = connection.streams
            if outward.chunks and self._is_read(outward):
                readable.append(outward)
            if homeward.chunks and self._is_read(homeward):
                readable.append(homeward)
            forgotten = forgotten or (outward.protocol is None and homeward.protocol is None)
        if forgotten:
            self.connections = [c for c in self.connections if c.outward.protocol or c.homeward.protocol]
        return readable

    def _is_read(self, stream: Stream) -> bool:
        return (
            stream.protocol is not None
            and stream.target.alive
            and stream.source not in self.held
            and (stream.source.name, stream.target.name) not in self.blocked
        )

    def deliver(self, stream: Stream, chunks: int, cut: Callable[[int], int] | None) -> str:
        """Deliver bytes to the reader; returns a description for the trace."""
        protocol = stream.protocol
        assert protocol is not None
        data = stream.take(chunks, cut)
        if data is None:
            self._end_at_reader(stream)
            return "end"
        stream.target.loop.call_soon(protocol.data_received, data)
        return f"{len(data)} bytes"

    def _end_at_reader(self, stream: Stream) -> None:
        """Deliver the end of a stream by closing the reader's transport, as asyncio does."""
        transport = stream.protocol.transport  # type: ignore[union-attr]
        if transport is not None:
            stream.target.loop.call_soon(transport.close)

    def reset(self, connection: Connection, side: str) -> None:
        """Break a connection at the given `side`: "dialler", "listener" or "both".

        If only one end breaks, the other end still reads the bytes in transit.
        """
        for name, mine, theirs in (
            ("dialler", connection.outward, connection.homeward),
            ("listener", connection.homeward, connection.outward),
        ):
            if side not in (name, "both"):
                continue
            if side == "both":
                mine.drop()
            protocol: Any = theirs.protocol
            if protocol is not None and protocol.transport is not None:
                mine.end()
                protocol.transport.lost()

    def crash(self, process: Process) -> None:
        """End all connections of a killed process. What it has sent may still arrive."""
        for address, (name, _) in list(self.listeners.items()):
            if name == process.name:
                del self.listeners[address]
        for connection in self.connections:
            for mine, theirs in (connection.streams, connection.streams[::-1]):
                if mine.source is process:
                    theirs.drop()
                    theirs.detach()
                    if self.abort_loses():
                        mine.drop()
                    mine.end()

    def between(self, a: str, b: str) -> list[Connection]:
        return [c for c in self.connections if {c.dialler.name, c.listener.name} == {a, b}]
