"""Measures plain TCP transfers over an emulated wide-area link, as a baseline for the product's transfers."""

from __future__ import annotations

import contextlib
import socket
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

from chaos.cluster.wan.link import CORE_HOST, WanLink
from chaos.cluster.wan.profiles import Direction

# After this time without progress, the link is assumed to be down.
_SILENCE_MAX_S = 120.0
_CHUNK_BYTES = 256 * 1024


@contextlib.contextmanager
def connection(link: WanLink) -> Iterator[tuple[socket.socket, socket.socket]]:
    """Open a TCP connection across the link. Yield the remote site's socket and the local one. Raises OSError."""
    with link.namespace.entered():
        site = socket.socket()
    with site, socket.create_server((CORE_HOST, 0)) as listener:
        site.settimeout(_SILENCE_MAX_S)
        listener.settimeout(_SILENCE_MAX_S)
        site.connect(listener.getsockname())
        with listener.accept()[0] as core:
            core.settimeout(_SILENCE_MAX_S)
            yield site, core


def transfer_s(link: WanLink, direction: Direction, size_bytes: int) -> float:
    """Send bytes on a new connection. Return the seconds from the site's SYN to the arrival of the last byte."""
    began = time.monotonic()
    with ThreadPoolExecutor(1) as thread, connection(link) as (site, core):
        sender, receiver = (site, core) if direction == "up" else (core, site)
        sending = thread.submit(_send, sender, size_bytes)
        while receiver.recv(_CHUNK_BYTES):
            pass
        sending.result()
        return time.monotonic() - began


def _send(sender: socket.socket, size_bytes: int) -> None:
    for offset in range(0, size_bytes, _CHUNK_BYTES):
        sender.sendall(bytes(min(_CHUNK_BYTES, size_bytes - offset)))
    sender.shutdown(socket.SHUT_WR)
