"""A real Keystone on loopback, on SQLite, for tests and measured runs.

with keystone(directory) as server:
    server.auth_url
"""

from __future__ import annotations

import base64
import contextlib
import json
import os
import subprocess
from collections.abc import Iterator
from email.message import Message
from pathlib import Path
from typing import Any
from urllib.error import HTTPError
from urllib.request import Request, urlopen

from chaos.cluster import environment
from chaos.cluster.ports import HOST, Reservation
from chaos.cluster.processes import Process, ProcessError
from ops.dev import setup
from raftreg.service.settings import literal

USER = "admin"
PROJECT = "admin"
PASSWORD = "s3cr3t"
REGION = "fra"
TOKEN_LIFE_S = 3600
# Long enough for a busy machine.
START_TIMEOUT_S = 180.0
REQUEST_TIMEOUT_S = 60.0
STOP_GRACE_S = 10.0
_CONFIGURATION = """[DEFAULT]
use_stderr = true
[database]
connection = sqlite:///{directory}/keystone.db
sqlite_synchronous = false
[identity]
password_hash_rounds = 4
[token]
expiration = {token_life_s}
# With these caches a token can outlive its revocation.
caching = false
cache_on_issue = false
[revoke]
caching = false
[fernet_tokens]
key_repository = {directory}/fernet
[fernet_receipts]
key_repository = {directory}/receipts
[cache]
backend = dogpile.cache.memory
"""
# One process makes the database, if there is none, and serves it: the imports take seconds.
_SERVE = """
import gc, io, os, sys, threading
gc.disable()
from keystone.cmd import bootstrap, manage
from keystone.server import wsgi
from paste import httpserver
conf, database, host, port, url, user, password, project = sys.argv[1:]
region = os.environ["REGION"]
sys.argv[1:] = ["--config-file", conf]
if is_new := not os.path.exists(database):
    if not (child := os.fork()):
        manage.cli.main([*sys.argv, "db_sync"])
        os._exit(0)
    assert os.waitpid(child, 0)[1] == 0
application = wsgi.initialize_public_application()
if is_new:
    bootstrap.backends.load_backends = lambda: None
    first = bootstrap.Bootstrapper()
    first.admin_username, first.admin_password, first.project_name = user, password, project
    first.admin_role_name, first.service_name, first.region_id, first.public_url = "admin", "keystone", region, url
    first.bootstrap()
gc.freeze()
gc.enable()
alone = threading.Lock()
def in_turn(environ, respond):  # with SQLite, logins at the same time get 500
    environ["wsgi.input"] = io.BytesIO(environ["wsgi.input"].read())  # a slow client holds up no other
    with alone:
        return list(application(environ, respond))
httpserver.serve(in_turn, host=host, port=int(port), use_threadpool=True)
"""


class Keystone:
    """A Keystone server with its files in `directory`, on a reserved port. `start` starts it."""

    def __init__(self, directory: Path, token_life_s: int, host: str = HOST) -> None:
        self.directory = directory
        self._host = host
        self._region = REGION
        self._port = Reservation()
        self.address = f"{host}:{self._port.port}"
        self.auth_url = f"http://{self.address}/v3"
        self.password_file = directory / "password"
        command: list[object] = [
            setup.OPENSTACK.python,
            "-I",
            "-c",
            _SERVE,
            self._conf,
            directory / "keystone.db",
            host,
        ]
        command += [self._port.port, self.auth_url, USER, PASSWORD, PROJECT]
        self.process = Process(f"keystone-{self._port.port}", list(map(str, command)), log=directory / "log")
        # The administrator's token and project, which `start` sets.
        self.token = self.project_id = ""
        for name in ("fernet", "receipts"):
            (directory / name).mkdir(0o700, parents=True)
            (directory / name / "0").write_bytes(base64.urlsafe_b64encode(os.urandom(32)))
        self.password_file.write_text(PASSWORD)
        self._configure(token_life_s)

    def _configure(self, token_life_s: int) -> None:
        self._conf.write_text(_CONFIGURATION.format(directory=self.directory, token_life_s=token_life_s))

    def start(self, object_store_url: str | None = None, region: str = REGION) -> None:
        """Start Keystone, which creates its administrator and project, and log in as that administrator.

        `object_store_url` is added to the service catalogue as Swift's public endpoint.
        """
        self._region = region
        self.serve()
        self.token, described = self.log_in(USER, PASSWORD, PROJECT)
        self.project_id = described["project"]["id"]
        if object_store_url is not None:
            self.offer("object-store", "swift", public=object_store_url, internal="http://127.0.0.1:1")

    @property
    def _conf(self) -> Path:
        return self.directory / "keystone.conf"

    def serve(self) -> None:
        """Start the process, and wait until it responds. This also works after `stop`."""
        self.process.start({"REGION": self._region})
        self.process.wait_for(self._responds, START_TIMEOUT_S)

    def restart(self, token_life_s: int = TOKEN_LIFE_S) -> None:
        """Restart the process. The tokens that it issues from now on are valid for `token_life_s`."""
        self.stop()
        self._configure(token_life_s)
        self.serve()

    def _responds(self) -> bool:
        try:
            with urlopen(self.auth_url, timeout=REQUEST_TIMEOUT_S):
                return True
        except OSError:
            return False

    def manage(self, *arguments: str) -> None:
        """Run `keystone-manage`. Raises ProcessError."""
        command = [str(setup.OPENSTACK.command("keystone-manage")), "--config-file", str(self._conf), *arguments]
        env = environment.clean(os.environ)
        done = subprocess.run(command, env=env, input="", capture_output=True, text=True, timeout=START_TIMEOUT_S)
        if done.returncode != 0:
            raise ProcessError(f"{' '.join(command)} failed: {done.stderr[-2000:]}")

    def offer(self, kind: str, name: str, *, public: str, internal: str, region: str = REGION) -> None:
        """Add the endpoints of a service in a region to the catalogue."""
        if region not in [known["id"] for known in self.ask("GET", "regions")["regions"]]:
            self.ask("POST", "regions", {"region": {"id": region}})
        # Clients look at the first service of a type only.
        found = self.ask("GET", f"services?type={kind}")["services"]
        if not found:
            found = [self.ask("POST", "services", {"service": {"type": kind, "name": name}})["service"]]
        for interface, url in (("internal", internal), ("public", public)):
            row = {"service_id": found[0]["id"], "interface": interface, "region_id": region, "url": url}
            self.ask("POST", "endpoints", {"endpoint": row})

    # -- the service as its clients see it ------------------------------------------------------------------------

    def log_in(self, user: str, password: str, project: str | None) -> tuple[str, dict[str, Any]]:
        """Log in with a password, and return the token and its description. Without `project`, it is unscoped."""
        credentials = {"name": user, "domain": {"name": "Default"}, "password": password}
        body: dict[str, Any] = {"identity": {"methods": ["password"], "password": {"user": credentials}}}
        if project is not None:
            body["scope"] = {"project": {"name": project, "domain": {"name": "Default"}}}
        return self.issue(body)

    def issue(self, auth: dict[str, Any]) -> tuple[str, dict[str, Any]]:
        """Log in with any `auth` object of Keystone's API, and return the token and its description."""
        headers, document = self._send("POST", "auth/tokens", {"auth": auth}, {})
        return headers["X-Subject-Token"], document["token"]

    def ask(self, method: str, path: str, body: dict[str, Any] | None = None, **headers: str) -> Any:
        """Send a request as the administrator, and return the response's JSON. An expired token is renewed."""
        more = {name.replace("_", "-"): value for name, value in headers.items()}
        try:
            return self._send(method, path, body, {"X-Auth-Token": self.token} | more)[1]
        except HTTPError as error:
            if error.code != 401:
                raise
        self.token, _ = self.log_in(USER, PASSWORD, PROJECT)
        return self._send(method, path, body, {"X-Auth-Token": self.token} | more)[1]

    def add_user(self, name: str, project: str, *roles: str) -> str:
        """Create a user with these roles in a project, which is created if necessary, and return the project's ID."""
        found = self.ask("GET", f"projects?name={project}")["projects"]
        made = found or [self.ask("POST", "projects", {"project": {"name": project}})["project"]]
        user = self.ask("POST", "users", {"user": {"name": name, "password": PASSWORD}})["user"]["id"]
        for role in roles:
            listed = self.ask("GET", f"roles?name={role}")["roles"]
            role_id = (listed or [self.ask("POST", "roles", {"role": {"name": role}})["role"]])[0]["id"]
            self.ask("PUT", f"projects/{made[0]['id']}/users/{user}/roles/{role_id}")
        project_id: str = made[0]["id"]
        return project_id

    def accepted_by(self, config: Path, *more: str, url: str | None = None) -> None:
        """Change a zonegw.toml so that the gateway accepts this Keystone's tokens as well as static tokens.

        The user `zonegw` must exist. `more` are further lines of [auth.keystone]. `url` replaces `auth_url`, as for a
        proxy.
        """
        text = config.read_text().replace('methods = ["tokens"]', 'methods = ["tokens", "keystone"]')
        lines = [
            "[auth.keystone]", f"url = {literal(url or self.auth_url)}", 'user = "zonegw"', 'project = "service"',
            f"password_file = {literal(str(self.password_file))}", f"wait_max_s = {REQUEST_TIMEOUT_S}", *more, "",
        ]  # fmt: skip
        config.write_text("\n".join([text, *lines]))

    def revoke(self, token: str) -> None:
        self.ask("DELETE", "auth/tokens", X_Subject_Token=token)

    def _send(
        self, method: str, path: str, body: dict[str, Any] | None, headers: dict[str, str]
    ) -> tuple[Message, Any]:
        data = None if body is None else json.dumps(body).encode()
        sent = {"Content-Type": "application/json"} | headers
        with urlopen(
            Request(f"{self.auth_url}/{path}", data, sent, method=method), timeout=REQUEST_TIMEOUT_S
        ) as response:
            content = response.read()
            return response.headers, json.loads(content) if content else None

    def log(self) -> str:
        """Return the end of Keystone's log."""
        return (self.directory / "log").read_text()[-4000:]

    def stop(self) -> None:
        self.process.stop(grace_s=STOP_GRACE_S)

    def release(self) -> None:
        """Release the port. Keystone can't be started again afterwards."""
        self._port.release()


@contextlib.contextmanager
def keystone(
    directory: Path,
    object_store_url: str | None = None,
    *,
    region: str = REGION,
    host: str = HOST,
) -> Iterator[Keystone]:
    """Run a Keystone in `directory`/keystone during the block."""
    server = Keystone(directory / "keystone", TOKEN_LIFE_S, host)
    try:
        server.start(object_store_url, region)
        yield server
    finally:
        server.stop()
        server.release()
