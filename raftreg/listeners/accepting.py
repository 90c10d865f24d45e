"""Accepts connections at listening sockets, a bounded number in each iteration of the event loop."""

from __future__ import annotations

import asyncio
import contextlib
import resource
import socket
import time
from collections.abc import Callable
from typing import Protocol

from raftreg.listeners.turns import spare_turns

ACCEPTS_AT_ONCE = 32
"""Connections accepted per loop iteration. With their first requests, they take about as long as the other requests."""
_BACKLOG = 4096
# Pause in accepting connections after the system has refused another file descriptor.
_PAUSE_S = 0.1
_FILES_WANTED = 65_536


def open_files_limit() -> int:
    """Return the process's soft limit of open files, capped at `_FILES_WANTED`."""
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return _FILES_WANTED if soft == resource.RLIM_INFINITY else min(soft, _FILES_WANTED)


def raise_open_files_limit() -> None:
    """Raise the soft limit of open files to `_FILES_WANTED`, if permitted. Shells and systemd set it to only 1024."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = _FILES_WANTED if hard == resource.RLIM_INFINITY else min(hard, _FILES_WANTED)
    if soft != resource.RLIM_INFINITY and soft < wanted:
        with contextlib.suppress(ValueError, OSError):  # macOS has a lower limit of its own
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))


class Capacity(Protocol):
    """The part of `Connections` that tells a listener how many connections the process can take."""

    def accepts_max(self) -> int: ...

    def handle_accept_error(self, error: OSError) -> None: ...


class Listener:
    """Accepts connections at one host and port. It has several sockets if the host name has several addresses.

    `register(socket, address)` returns the task that opens an accepted connection.
    """

    def __init__(self, capacity: Capacity, register: Callable[[socket.socket, str], asyncio.Task[None]]) -> None:
        self._capacity = capacity
        self._register = register
        self._handshakes: set[asyncio.Task[None]] = set()
        self._left_waiting_at: float | None = None  # when the last iteration reached its limit of accepts
        self.sockets: list[socket.socket] = []

    def bind(self, family: int, address: object) -> None:
        """Add a listening socket at `address`, and start accepting connections on it."""
        listening = socket.socket(family, socket.SOCK_STREAM)
        self.sockets.append(listening)
        listening.setblocking(False)
        listening.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if family == socket.AF_INET6:
            listening.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        listening.bind(address)  # type: ignore[arg-type]
        listening.listen(_BACKLOG)
        self._resume(listening)

    def _resume(self, listening: socket.socket) -> None:
        if listening in self.sockets:
            asyncio.get_running_loop().add_reader(listening, self._accept, listening)

    def _accept(self, listening: socket.socket) -> None:
        since = self._left_waiting_at
        self._left_waiting_at = None
        for _ in range(self._capacity.accepts_max() + (0 if since is None else spare_turns(since))):
            try:
                accepted, address = listening.accept()
            except (BlockingIOError, InterruptedError, ConnectionAbortedError):
                return
            except OSError as error:
                self._capacity.handle_accept_error(error)
                loop = asyncio.get_running_loop()
                loop.remove_reader(listening)
                loop.call_later(_PAUSE_S, self._resume, listening)
                return
            handshake = self._register(accepted, address[0])
            self._handshakes.add(handshake)
            handshake.add_done_callback(self._handshakes.discard)
        self._left_waiting_at = time.monotonic()

    def close(self) -> None:
        """Stop accepting connections. Established connections stay open."""
        sockets = self.sockets
        self.sockets = []
        for listening in sockets:
            asyncio.get_running_loop().remove_reader(listening)
            listening.close()
