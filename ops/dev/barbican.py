"""A real Barbican on loopback, on SQLite, for tests."""

from __future__ import annotations

import base64
import json
import os
from contextlib import ExitStack
from pathlib import Path
from typing import Any
from urllib.request import Request, urlopen

from chaos.cluster.ports import Reservation
from chaos.cluster.processes import Process
from ops.dev import setup
from ops.dev.keystone import PASSWORD, PROJECT, REQUEST_TIMEOUT_S, START_TIMEOUT_S, USER

_CONFIGURATION = """[DEFAULT]
use_stderr = true
host_href = {url}
db_auto_create = true
[database]
connection = sqlite:///{directory}/barbican.db
sqlite_synchronous = false
[simple_crypto_plugin]
kek = {master_key}
[keystone_authtoken]
auth_type = password
auth_url = {auth_url}
interface = public
username = {user}
password = {password}
project_name = {project}
user_domain_id = default
project_domain_id = default
"""
_SERVE = """
import sys, threading
paste_file, host, port = sys.argv[1:]
del sys.argv[1:]
from paste import deploy, httpserver
application = deploy.loadapp(f"config:{paste_file}")
lock = threading.Lock()
def serialized(environ, respond):  # SQLite fails concurrent writes
    with lock:
        return list(application(environ, respond))
httpserver.serve(serialized, host, port, use_threadpool=False)
"""
_PASTE_FILE = setup.OPENSTACK.path / "etc" / "barbican" / "barbican-api-paste.ini"


class Barbican:
    """Runs Barbican's API with its default policy, for the Keystone at `auth_url`. The process ends with `stack`."""

    def __init__(self, directory: Path, auth_url: str, stack: ExitStack) -> None:
        port = Reservation()
        stack.callback(port.release)
        self.address = port.address
        self.url = f"http://{port.address}"
        directory.mkdir(parents=True)
        configuration = _CONFIGURATION.format(
            url=self.url,
            directory=directory,
            master_key=base64.urlsafe_b64encode(os.urandom(32)).decode(),
            auth_url=auth_url,
            user=USER,
            password=PASSWORD,
            project=PROJECT,
        )
        (directory / "barbican.conf").write_text(configuration)
        command = [str(setup.OPENSTACK.python), "-I", "-c", _SERVE, str(_PASTE_FILE), *port.address.split(":")]
        # Barbican's API takes no --config-file, but it searches the home directory.
        self.process = Process(f"barbican-{port.port}", command, log=directory / "log", env={"HOME": str(directory)})
        stack.callback(self.process.kill)

    def start(self) -> None:
        """Start the process, and wait until it listens. Raises ProcessError."""
        self.process.start()
        self.process.wait_listening(self.address, START_TIMEOUT_S)

    def request(self, token: str, method: str, path: str, body: object = None) -> Any:
        """Send a request below /v1, and return the JSON of its response. Raises HTTPError."""
        headers = {
            "X-Auth-Token": token,
            "Accept": "application/json",
            "Content-Type": "application/json",
            "OpenStack-API-Version": "key-manager 1.1",
        }
        data = None if body is None else json.dumps(body).encode()
        with urlopen(
            Request(f"{self.url}/v1/{path}", data, headers, method=method), timeout=REQUEST_TIMEOUT_S
        ) as response:
            return json.loads(response.read() or "null")

    def store(self, token: str, secret_type: str, payload: bytes) -> str:
        """Store a secret in the token's project, and return its ID."""
        secret = {
            "secret_type": secret_type,
            "payload": base64.b64encode(payload).decode(),
            "payload_content_type": "application/octet-stream",
            "payload_content_encoding": "base64",
        }
        reference: str = self.request(token, "POST", "secrets", secret)["secret_ref"]
        return reference.rpartition("/")[2]
