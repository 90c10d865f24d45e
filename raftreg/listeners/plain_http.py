"""Responds to a client that sends plain HTTP to a port with TLS. OpenSSL would only close the connection."""

import asyncio
import contextlib
import logging
import re
import socket

logger = logging.getLogger(__name__)

# A TLS record begins with the byte 22.
_REQUEST = re.compile(rb"(?:GET|HEAD|POST|PUT|PATCH|DELETE|OPTIONS) ")
_PEEK_BYTES = len(b"OPTIONS ")
_BODY = b"This port uses TLS: change http:// to https:// in the URL, or in the service catalogue's endpoint.\n"
# Not a redirect: a client that followed it would work, and keep sending its token unencrypted first.
_RESPONSE = (
    b"HTTP/1.1 400 Use https:// on this port\r\nContent-Type: text/plain\r\nConnection: close\r\n"
    b"Content-Length: %d\r\n\r\n%b" % (len(_BODY), _BODY)
)
# Closing a socket with unread data resets the connection, and the client may then miss the response.
_DISCARD_MAX_S = 1.0
_DISCARD_READS_MAX = 16
_READ_BYTES = 64 * 1024


def has_arrived(accepted: socket.socket) -> bool:
    """Return whether the unread data of a non-blocking socket begin like an HTTP request."""
    try:
        return _REQUEST.match(accepted.recv(_PEEK_BYTES, socket.MSG_PEEK)) is not None
    except BlockingIOError:
        return False


async def refuse(accepted: socket.socket, client: str) -> None:
    """Log the mistake, send the response, and discard the request. The caller closes the socket. Raises OSError."""
    port = accepted.getsockname()[1]
    logger.warning("%s has sent plain HTTP to port %d, which uses TLS: change its URL to https://", client, port)
    loop = asyncio.get_running_loop()
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(_DISCARD_MAX_S):
            await loop.sock_sendall(accepted, _RESPONSE)
            accepted.shutdown(socket.SHUT_WR)
            for _ in range(_DISCARD_READS_MAX):
                if not await loop.sock_recv(accepted, _READ_BYTES):
                    break
