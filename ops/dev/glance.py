"""A real Glance on loopback, on SQLite, for tests and measured runs.

    with glance(directory) as server:
        server.ask("GET", "images")

Without Keystone it accepts every token of the form USER:PROJECT:ROLE,ROLE.
"""

from __future__ import annotations

import configparser
import contextlib
import json
import sqlite3
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any
from urllib.request import Request, urlopen

from chaos.cluster import processes
from chaos.cluster.ports import Reservation
from ops.dev import setup
from ops.dev.keystone import PASSWORD, PROJECT, REGION, USER, Keystone

Options = Mapping[str, object]
# By name: the type, such as file, rbd, swift, s3 or http, and the options of its section. The first is the default.
Stores = Mapping[str, tuple[str, Options]]

ADMIN_TOKEN = "admin:admin:admin,member,reader"
# Long enough for a busy machine.
START_TIMEOUT_S = 120.0
REQUEST_TIMEOUT_S = 60.0
# Ceph's bindings come with the system only.
_SYSTEM_PACKAGES = Path("/usr/lib/python3/dist-packages")
_PIPELINE = """[pipeline:glance-api]
pipeline = negotiation {authtoken} context root
[filter:negotiation]
paste.filter_factory = glance.api.middleware.version_negotiation:VersionNegotiationFilter.factory
[filter:keystone]
paste.filter_factory = keystonemiddleware.auth_token:filter_factory
delay_auth_decision = true
[filter:believing]
paste.filter_app_factory = served:believing
[filter:context]
paste.filter_factory = glance.api.middleware.context:ContextMiddleware.factory
[composite:root]
paste.composite_factory = glance.api:root_app_factory
/: versions
/v2: v2
[app:versions]
paste.app_factory = glance.api.versions:create_resource
[app:v2]
paste.app_factory = glance.api.v2.router:API.factory
"""
# The tables are made from the models in the serving process: `glance-manage db sync` would double the time of a start.
_SERVED = """
import contextlib, gc, os, threading
gc.disable()
from glance.common import wsgi_app
from glance.db.sqlalchemy import api, models, models_metadef
import sqlalchemy

# In SQLite, a transaction that has read fails if another one writes first.
@contextlib.contextmanager
def one_writer(lock=threading.RLock(), session_for_write=api.session_for_write):
    with lock, session_for_write() as session:
        yield session
api.session_for_write = one_writer

def believing(app, _):
    def call(environ, respond):
        if len(parts := environ.get("HTTP_X_AUTH_TOKEN", "").split(":")) == 3:
            environ.update(zip(("HTTP_X_USER_ID", "HTTP_X_PROJECT_ID", "HTTP_X_ROLES"), parts))
            environ["HTTP_X_IDENTITY_STATUS"] = "Confirmed"
        return app(environ, respond)
    return call

with sqlalchemy.create_engine("sqlite:///glance.db").begin() as connection:
    connection.exec_driver_sql("PRAGMA journal_mode = WAL")
    connection.exec_driver_sql("PRAGMA synchronous = OFF")
    models.BASE.metadata.create_all(connection)
    models_metadef.BASE_DICT.metadata.create_all(connection)
os.environ.update(OS_GLANCE_CONFIG_DIR=os.getcwd(), AWS_EC2_METADATA_DISABLED="true")
application = wsgi_app.init_app()
gc.freeze()
gc.enable()
"""


def is_installed() -> bool:
    return setup.GLANCE.command("gunicorn").exists()


class Glance:
    """A Glance server with its files in `directory`. The caller starts `process`, and then calls `wait`.

    By default it has the store `local`, with its data in `files`. With `stores={}`, that directory is its only, unnamed
    store, as at an older site. `settings` are further options by section.
    """

    def __init__(
        self, directory: Path, *, stores: Stores | None = None, keystone: Keystone | None = None,
        settings: Mapping[str, Options] | None = None, threads: int = 4,
    ) -> None:  # fmt: skip
        if not is_installed():
            raise RuntimeError("Glance is not installed: run `make test-all`")
        self.directory = directory
        self._keystone = keystone
        self._port = Reservation()
        self.url = f"http://{self._port.address}"
        self.files = directory / "images"
        self.conf = directory / "glance-api.conf"
        self.policy = directory / "policy.yaml"
        self.files.mkdir(parents=True)
        self.policy.write_text("{}\n")
        (directory / "paste.ini").write_text(_PIPELINE.format(authtoken="keystone" if keystone else "believing"))
        (directory / "served.py").write_text(_SERVED)
        for binding in (*_SYSTEM_PACKAGES.glob("rados.*.so"), *_SYSTEM_PACKAGES.glob("rbd.*.so")):
            (directory / binding.name).symlink_to(binding)
        self._configure({"local": ("file", {})} if stores is None else stores, settings or {})
        command = [
            str(setup.GLANCE.command("gunicorn")), f"--bind={self._port.address}", f"--threads={threads}",
            "--timeout=0", "--graceful-timeout=0", "--keep-alive=60", "--no-control-socket", "served:application",
        ]  # fmt: skip
        self.process = processes.Process("glance", command, log=directory / "log", cwd=directory)

    def _configure(self, stores: Stores, settings: Mapping[str, Options]) -> None:
        base = self.directory
        in_files = {"filesystem_store_datadir": self.files}
        conf = configparser.ConfigParser(interpolation=None)
        conf.read_dict({
            "DEFAULT": {"default_log_levels": "glance=WARN"},
            "database": {"connection": f"sqlite:///{base}/glance.db", "sqlite_synchronous": False},
            "paste_deploy": {"config_file": base / "paste.ini"},
            "oslo_policy": {"policy_file": self.policy},
        })  # fmt: skip
        if stores:
            conf.read_dict({
                "DEFAULT": {"enabled_backends": ",".join(f"{name}:{kind}" for name, (kind, _) in stores.items())},
                "glance_store": {"default_backend": next(iter(stores))},
                "os_glance_staging_store": {"filesystem_store_datadir": base / "staging"},
                "os_glance_tasks_store": {"filesystem_store_datadir": base / "tasks"},
                **{name: given or (in_files if kind == "file" else {}) for name, (kind, given) in stores.items()},
            })  # fmt: skip
        else:
            conf.read_dict({"DEFAULT": {"node_staging_uri": f"file://{base}/staging"}, "glance_store": in_files})
        if self._keystone is not None:
            more = {"auth_type": "password", "interface": "public", "www_authenticate_uri": self._keystone.auth_url}
            conf["keystone_authtoken"] = self.cloud()["auth"] | more
        conf.read_dict(settings)
        with self.conf.open("w") as file:
            conf.write(file)

    def wait(self) -> None:
        """Wait until Glance responds. Call this after `process.start`."""

        def responds() -> bool:
            assert self.process.running, self.process.ending()
            with contextlib.suppress(OSError), urlopen(f"{self.url}/versions", timeout=REQUEST_TIMEOUT_S):
                return True
            return False

        assert processes.wait_until(responds, START_TIMEOUT_S, 0.1), self.process.ending()

    def close(self) -> None:
        self.process.stop()
        self._port.release()

    @property
    def token(self) -> str:
        """An administrator's token."""
        return self._keystone.token if self._keystone else ADMIN_TOKEN

    def cloud(self, region: str = REGION) -> dict[str, Any]:
        """Return an administrator's entry of clouds.yaml. With Keystone, its catalogue must name this Glance."""
        if self._keystone is None:
            return {"auth_type": "admin_token", "auth": {"endpoint": self.url, "token": ADMIN_TOKEN}}
        auth = {"auth_url": self._keystone.auth_url, "username": USER, "password": PASSWORD, "project_name": PROJECT}
        return {"region_name": region, "auth": auth | {"user_domain_name": "Default", "project_domain_name": "Default"}}

    def ask(self, method: str, path: str, body: Any = None, *, token: str | None = None, **headers: str) -> Any:
        """Send a request below /v2, by default as the administrator, and return the response's body.

        Raises HTTPError.
        """
        return ask(self.url, token or self.token, method, path, body, **headers)

    def add(self, data: bytes | None, *, store: str | None = None, **attributes: Any) -> str:
        """Create an image, by default a raw one, upload `data` unless it is None, and return the image's UUID."""
        uuid: str = self.ask("POST", "images", {"disk_format": "raw", "container_format": "bare"} | attributes)["id"]
        if data is not None:
            self.ask("PUT", f"images/{uuid}/file", data, **({"X_Image_Meta_Store": store} if store else {}))
        return uuid

    @contextlib.contextmanager
    def database(self) -> Iterator[sqlite3.Connection]:
        """Yield a transaction on Glance's database, to insert many rows, or rows as older releases wrote them."""
        with (
            contextlib.closing(sqlite3.connect(self.directory / "glance.db", timeout=REQUEST_TIMEOUT_S)) as connection,
            connection,
        ):
            yield connection


def ask(url: str, token: str, method: str, path: str, body: Any = None, **headers: str) -> Any:
    """Send a request below /v2 to any Images API, and return the response's body. Raises HTTPError.

    Both bodies are bytes or a JSON document. Underscores in the names of `headers` become dashes.
    """
    kind = "application/octet-stream"
    if body is not None and not isinstance(body, bytes):
        kind = "application/openstack-images-v2.1-json-patch" if method == "PATCH" else "application/json"
        body = json.dumps(body).encode()
    sent = {"X-Auth-Token": token, "Content-Type": kind} | {
        name.replace("_", "-"): value for name, value in headers.items()
    }
    with urlopen(Request(f"{url}/v2/{path}", body, sent, method=method), timeout=REQUEST_TIMEOUT_S) as response:
        content = response.read()
        return json.loads(content) if content and response.headers.get_content_type() == "application/json" else content


@contextlib.contextmanager
def glance(directory: Path, **options: Any) -> Iterator[Glance]:
    """Run a Glance in `directory`/glance during the block. `options` are those of `Glance`."""
    with contextlib.closing(Glance(directory / "glance", **options)) as server:
        server.process.start()
        server.wait()
        yield server
