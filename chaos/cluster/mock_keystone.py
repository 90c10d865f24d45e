"""A mock of Keystone. It shows whether a gateway still reaches a service of its own zone."""

from __future__ import annotations

import json
import threading
from collections.abc import Sequence
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

from chaos.cluster.disturbances import NAME_IN_HOSTS_FILE
from chaos.cluster.ports import HOST, Reservation
from chaos.cluster.state_file import write_private
from zonegw.identity.static_tokens import TOKEN_BYTES

_VISITOR = {"id": "visitor", "name": "visitor", "domain": {"id": "default", "name": "Default"}}
_TOKEN = {"user": _VISITOR, "project": _VISITOR, "expires_at": "2999-01-01T00:00:00Z"}


class MockKeystone:
    """A Keystone mock that accepts every token unless it has a static token's length. It serves until `close`.

    `settings` is the table [auth.keystone] that makes a gateway use it at the name `host`. Tokens have the `roles`.
    """

    def __init__(self, directory: Path, host: str = NAME_IN_HOSTS_FILE, roles: Sequence[str] = ("reader",)) -> None:
        password_file = directory.resolve() / "keystone-password"
        write_private(password_file, "any password")
        self._token = _TOKEN | {"roles": [{"name": role} for role in roles]}
        self._port = Reservation()
        self.settings: dict[str, Any] = {
            "url": f"http://{host}:{self._port.port}/v3",
            "user": "glance",
            "project": "service",
            "password_file": str(password_file),
            "check_owners": False,
        }
        self.open()

    def open(self) -> None:
        """Begin to serve, after `close` at the same address again."""
        self._server = ThreadingHTTPServer((HOST, self._port.port), partial(_Handler, self._token))
        threading.Thread(target=self._server.serve_forever, name="mock keystone", daemon=True).start()

    def close(self) -> None:
        self._server.shutdown()
        self._server.server_close()


class _Handler(BaseHTTPRequestHandler):
    """The request handler of the mock, which logs in a gateway (POST) and validates tokens (GET).

    It closes each connection after the response, so that the gateway must resolve Keystone's address again.
    """

    def __init__(self, token: dict[str, Any], *arguments: Any) -> None:
        self._token = token
        super().__init__(*arguments)

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["Content-Length"]))
        self._send_token(201)

    def do_GET(self) -> None:
        if len(self.headers.get("X-Subject-Token", "")) == 2 * TOKEN_BYTES:
            self.send_error(404)
        else:
            self._send_token(200)

    def _send_token(self, status: int) -> None:
        self.send_response(status)
        self.send_header("Content-Type", "application/json")
        self.send_header("X-Subject-Token", "token of the gateway")
        self.end_headers()
        self.wfile.write(json.dumps({"token": self._token}).encode())

    def log_message(self, *_arguments: Any) -> None:
        """Log nothing, because standard error shows the progress of the run."""
