"""A web server in a thread, for the stand-ins of Neutron and Cinder. They trust every client."""

from __future__ import annotations

import contextlib
import json
import threading
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from urllib.parse import parse_qs, urlsplit

from chaos.cluster.ports import HOST

Document = dict[str, Any]
Answer = Callable[[str, list[str], dict[str, list[str]], Document], Document]
"""Takes the method, the parts of the path, the query and the body. KeyError means 404."""


@contextlib.contextmanager
def serving(answer: Answer) -> Iterator[str]:
    """Answer one request at a time, and yield the URL."""
    alone = threading.Lock()

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            url, sent = urlsplit(self.path), self.rfile.read(int(self.headers.get("Content-Length", 0)))
            parts = [part for part in url.path.split("/") if part]
            try:
                with alone:
                    status, body = (
                        200,
                        json.dumps(answer(self.command, parts, parse_qs(url.query), json.loads(sent or "{}"))),
                    )
            except KeyError as error:
                status, body = 404, json.dumps({"message": f"there is no {error}"})
            content = body.replace("SELF_URL", f"http://{self.headers['Host']}").encode()
            self.send_response(status)
            self.send_header("Content-Type", "application/json")
            self.send_header("Content-Length", str(len(content)))
            self.end_headers()
            self.wfile.write(content)

        do_POST = do_PUT = do_DELETE = do_GET

        def log_message(self, *_: object) -> None:
            pass

    class Server(ThreadingHTTPServer):
        request_queue_size = 128

    with Server((HOST, 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"http://{HOST}:{server.server_address[1]}"
        finally:
            server.shutdown()
