"""A stand-in for Neutron whose lists are all empty. With hundreds of servers, the real one is the bottleneck."""

from __future__ import annotations

import contextlib
import json
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import urlsplit

from chaos.cluster.ports import HOST


class _Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        kind = urlsplit(self.path).path.removeprefix("/v2.0").strip("/").replace("-", "_")
        link = {"rel": "self", "href": f"http://{self.headers['Host']}/v2.0/"}
        versions = [{"id": "v2.0", "status": "CURRENT", "links": [link]}]
        content = json.dumps({kind: []} if kind else {"versions": versions}).encode()
        self.send_response(404 if "/" in kind else 200)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(content)))
        self.end_headers()
        self.wfile.write(content)

    def log_message(self, *_: object) -> None:
        pass


class _Server(ThreadingHTTPServer):
    request_queue_size = 128


@contextlib.contextmanager
def empty_neutron() -> Iterator[str]:
    """Serve in a thread, and yield the URL."""
    with _Server((HOST, 0), _Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"http://{HOST}:{server.server_address[1]}"
        finally:
            server.shutdown()
