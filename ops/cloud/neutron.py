"""A stand-in for Neutron, in which every list is empty. Nova asks it even about servers without a network."""

from __future__ import annotations

import contextlib
import json
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler
from socketserver import ThreadingTCPServer
from urllib.parse import urlsplit

from chaos.cluster.ports import HOST


class _Lists(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        _, _, collection = urlsplit(self.path).path.partition("/v2.0/")
        link = {"rel": "self", "href": f"http://{self.headers['Host']}/v2.0/"}
        versions = {"versions": [{"id": "v2.0", "status": "CURRENT", "links": [link]}]}
        body = json.dumps({collection.replace("-", "_"): []} if collection else versions).encode()
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: object) -> None:
        pass


@contextlib.contextmanager
def serving() -> Iterator[str]:
    """Serve in a thread, and yield the URL."""
    with ThreadingTCPServer((HOST, 0), _Lists) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"http://{HOST}:{server.server_address[1]}"
        finally:
            server.shutdown()
