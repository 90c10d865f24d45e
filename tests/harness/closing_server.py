"""A web server that sends given bytes and closes the connection at once, in one of three ways."""

import contextlib
import select
import socket
import socketserver
import ssl
import struct
import threading
from collections.abc import Callable, Iterator

FRAMINGS = ("length", "chunks", "none")


def framed(data: bytes, framing: str) -> bytes:
    """Return a complete HTTP response with this body. `framing` is one of FRAMINGS."""
    header = {"length": f"Content-Length: {len(data)}\r\n", "chunks": "Transfer-Encoding: chunked\r\n", "none": ""}
    if framing == "chunks":
        chunks = [data[at : at + 4000] for at in range(0, len(data), 4000)]
        data = b"".join(b"%x\r\n%s\r\n" % (len(chunk), chunk) for chunk in (*chunks, b""))
    return f"HTTP/1.1 200 OK\r\nConnection: close\r\n{header[framing]}\r\n".encode() + data


def end_tls(link: ssl.SSLSocket) -> None:
    """Send close_notify without waiting for the other end's, as nginx does."""
    select.select([], [link], [], 60)
    link.setblocking(False)
    with contextlib.suppress(ssl.SSLWantReadError):
        link.unwrap()


@contextlib.contextmanager
def closing_server(answer: Callable[[bytes], bytes], tls: ssl.SSLContext | None, end: str = "proper") -> Iterator[str]:
    """Run the server, and yield its URL. `answer` maps the bytes of a request to those of the response.

    `end` says how the connection closes: "proper", "cut" (without close_notify) or "reset".
    """

    class Handler(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            self.request.settimeout(60)
            with (
                contextlib.suppress(OSError),
                tls.wrap_socket(self.request, server_side=True) if tls else self.request as link,
            ):
                link.sendall(answer(link.recv(65536)))
                if end == "reset":
                    link.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                elif end == "proper" and tls:
                    end_tls(link)

    with socketserver.TCPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield f"{'https' if tls else 'http'}://127.0.0.1:{server.server_address[1]}/image"
        finally:
            server.shutdown()
