"""Tells a client whose TLS handshake is queued that the server is busy and not frozen.

The kernel accepts connections and acknowledges packets for a frozen process too, so only bytes from the process show
that it runs. TLS has no message for this. But a server's first record always begins with the same three bytes, its type
and version (RFC 8446, 5.1). So the server sends them early, one at a time, and leaves them out of its real response.
The stream stays the same: other clients, and proxies, only see a response that arrives slowly.
"""

from __future__ import annotations

import asyncio
import socket
import ssl
from typing import Self

from raftreg.wan.paths import NEXT_NOTICE_S
from raftreg.wan.tcp import TcpInfo
from raftreg.wan.tls_hooks import with_hook

FIRST_NOTICE_S = 0.05
"""The wait for the first notice: well below the 0.4 s after which the Python client tries another peer."""
_RECORD_START = b"\x16\x03\x03"


def notices_received(info: TcpInfo) -> int:
    """Return how many notices a client's socket has received; 0 once the server's real response has arrived."""
    return info.received_bytes if info.received_bytes <= len(_RECORD_START) else 0


class HandshakeNotices:
    """Sends notices on an accepted socket during a `with` block, in which the client's hello waits for its turn.

    The handshake must then use the context that `continuing` returns.
    """

    def __init__(self, accepted: socket.socket) -> None:
        self._socket = accepted
        self._sent = 0

    def __enter__(self) -> Self:
        self._timer = asyncio.get_running_loop().call_later(FIRST_NOTICE_S, self._send)
        return self

    def __exit__(self, *_error: object) -> None:
        self._timer.cancel()

    def continuing(self, tls: ssl.SSLContext) -> ssl.SSLContext:
        """Return the context for this socket's handshake, which doesn't repeat the bytes that were sent as notices."""
        return with_hook(tls, self._skip_sent) if self._sent else tls

    def _send(self) -> None:
        try:
            self._sent += self._socket.send(_RECORD_START[self._sent : self._sent + 1])
        except OSError:  # the client has disconnected, and the handshake will find that out
            return
        if self._sent < len(_RECORD_START):
            self._timer = asyncio.get_running_loop().call_later(NEXT_NOTICE_S, self._send)

    def _skip_sent(self, connection: ssl.SSLObject, outgoing: ssl.MemoryBIO) -> None:
        """Drop the start of the connection's first output.

        If that is an alert, which refuses the hello, the client reports a broken handshake instead of the reason.
        """
        do_handshake = connection.do_handshake

        def first_step() -> None:
            try:
                do_handshake()
            finally:
                if outgoing.read(self._sent):
                    del connection.do_handshake

        connection.do_handshake = first_step  # type: ignore[method-assign]
