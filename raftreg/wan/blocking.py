"""Opens connections for commands that use blocking HTTP libraries, which would try a host's addresses one by one."""

import asyncio
import http.client
import socket
import ssl
import threading
import urllib.request
from concurrent.futures import Future

from raftreg.wan.resolver import shared_resolver
from raftreg.wan.sockets import open_socket


def connect(host: str, port: int, timeout_s: float | None) -> socket.socket:
    """Return a blocking socket that is connected to the first address of `host` that accepts. Raises OSError.

    `timeout_s` limits the connecting, and then each operation on the socket.
    """
    outcome: Future[socket.socket] = Future()

    def run() -> None:
        try:
            outcome.set_result(asyncio.run(_open(host, port, timeout_s)))
        except Exception as error:
            outcome.set_exception(error)

    # The caller's thread may have an event loop of its own.
    threading.Thread(target=run, name="connect", daemon=True).start()
    connected = outcome.result()
    connected.settimeout(timeout_s)
    connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return connected


async def _open(host: str, port: int, timeout_s: float | None) -> socket.socket:
    async with asyncio.timeout(timeout_s):
        preferred, *alternatives = await shared_resolver().resolve(host)
        return await open_socket(preferred, port, alternatives)


class HttpConnection(http.client.HTTPConnection):
    """An HTTP connection that tries a host's addresses side by side. It needs an explicit `timeout`."""

    def connect(self) -> None:
        self.sock = connect(self.host, self.port, self.timeout)


class HttpsConnection(http.client.HTTPSConnection, HttpConnection):
    """An HTTPS connection that tries a host's addresses side by side. It needs an explicit `timeout`."""


class Handler(urllib.request.HTTPHandler, urllib.request.HTTPSHandler):
    """Makes a `urllib` opener try a host's addresses side by side. Without `tls`, HTTPS trusts the system's
    authorities.
    """

    def __init__(self, tls: ssl.SSLContext | None) -> None:
        super().__init__()
        self._tls = tls

    def http_open(self, req: urllib.request.Request) -> http.client.HTTPResponse:
        return self.do_open(HttpConnection, req)

    def https_open(self, req: urllib.request.Request) -> http.client.HTTPResponse:
        return self.do_open(HttpsConnection, req, context=self._tls)
