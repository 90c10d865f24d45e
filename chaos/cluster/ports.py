"""Reserves local TCP ports, so that Linux does not assign them to another program while their server is down."""

from __future__ import annotations

import socket
import sys

HOST = "127.0.0.1"


class Reservation:
    """A free TCP port of `host`, reserved until `release`.

    On Linux, a bound socket that doesn't listen keeps the port from being chosen for others, while a server that sets
    SO_REUSEADDR (as asyncio does) can still bind it. On other systems such a bind fails, so the port is only known to
    have been free a moment ago.
    """

    def __init__(self, host: str = HOST) -> None:
        self._host = host
        self._socket = socket.socket(socket.AF_INET, socket.SOCK_STREAM)
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        self._socket.bind((host, 0))
        self.port: int = self._socket.getsockname()[1]
        if sys.platform != "linux":
            self.release()

    @property
    def address(self) -> str:
        """The reserved address as HOST:PORT, to listen on or to connect to."""
        return f"{self._host}:{self.port}"

    def release(self) -> None:
        """Release the port. Can be called twice."""
        self._socket.close()


def split(address: str) -> tuple[str, int]:
    """Split HOST:PORT into host and port. Raises ValueError for a malformed address."""
    host, colon, port = address.rpartition(":")
    if not (colon and host and port.isdecimal() and int(port) < 65536):
        raise ValueError(f"{address!r} is not a valid address; write HOST:PORT, for example 127.0.0.1:8474")
    return host.strip("[]"), int(port)


def listens(address: str) -> bool:
    """Return whether a server accepts connections at HOST:PORT."""
    try:
        socket.create_connection(split(address), timeout=1).close()
    except OSError:
        return False
    return True
