"""Glance under load: two workers on PostgreSQL, both with default settings for durability."""

from __future__ import annotations

import asyncio
import contextlib
import tempfile
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path

from chaos.cluster.ports import Reservation
from chaos.cluster.processes import Process
from chaos.cluster.readout import get
from ops.bench import postgresql, programs
from ops.bench.images_api import Requests
from ops.bench.load import Missing, System
from ops.dev import setup
from ops.measure.connections import Http

NAME = "Glance"
WORKERS = 2
# While one thread waits for the database, the other one runs. More only compete for the interpreter's lock.
THREADS = 2
# What Keystone's middleware adds after it has checked a token. Glance is spared that check.
_IDENTITY = {
    "X-Identity-Status": "Confirmed", "X-User-Id": "demo", "X-Project-Id": "demo", "X-Tenant-Id": "demo",
    "X-Roles": "member,reader",
}  # fmt: skip
_CONFIGURATION = """[DEFAULT]
enabled_backends = local:{store.kind}
default_log_levels = glance=WARN
[database]
connection = postgresql+psycopg2://glance@{database}/postgres
[glance_store]
default_backend = local
[local]
filesystem_store_datadir = {base}/images
{store.options}
[paste_deploy]
config_file = {base}/paste.ini
"""
_PIPELINE = """[pipeline:glance-api]
pipeline = context root
[filter:context]
paste.filter_factory = glance.api.middleware.context:ContextMiddleware.factory
[composite:root]
paste.composite_factory = glance.api:root_app_factory
/v2: v2
[app:v2]
paste.app_factory = glance.api.v2.router:API.factory
"""


@dataclass(frozen=True)
class Store:
    """Glance's only store: its type, further lines of its section, and a directory with further Python modules."""

    kind: str = "file"
    options: str = ""
    modules: Path = Path()


def install() -> None:
    """Install Glance. Raises Missing."""
    try:
        setup.prepare(setup.GLANCE)
    except setup.SetupError as error:
        raise Missing(str(error)) from error


@contextlib.asynccontextmanager
async def running(store: Store | None = None) -> AsyncIterator[System[Http]]:
    """Run a new Glance, and create the images that reads use. Raises Missing."""
    await asyncio.to_thread(install)
    async with contextlib.AsyncExitStack() as stack:
        base = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="bench-")))
        database_port = Reservation()
        port = Reservation()
        stack.callback(database_port.release)
        stack.callback(port.release)
        servers = await stack.enter_async_context(postgresql.initialised("data", "glance"))
        database = await stack.enter_async_context(servers.serving("data", database_port))
        server = await asyncio.to_thread(_prepare_server, base, database_port.address, port.address, store or Store())

        async def responds() -> bool:
            return await asyncio.to_thread(get, port.address, "/v2/images", None, _IDENTITY) is not None

        await stack.enter_async_context(programs.serving([server], responds))
        requests = Requests(port.address, _IDENTITY)
        await requests.create_images()
        version = f"{setup.locked('glance.txt')['glance']} on PostgreSQL {await servers.version()}"
        yield System(
            NAME,
            version,
            [server, database],
            requests.connect,
            requests.works,
            images=requests.server,
            reads=requests.reads,
        )


def _prepare_server(base: Path, database: str, address: str, store: Store) -> Process:
    """Write Glance's configuration, create its tables, and return its process, which is not started yet."""
    configuration = base / "glance-api.conf"
    configuration.write_text(_CONFIGURATION.format(base=base, database=database, store=store), encoding="utf-8")
    (base / "paste.ini").write_text(_PIPELINE, encoding="utf-8")
    programs.run([setup.GLANCE.command("glance-manage"), "--config-file", configuration, "db", "sync"])
    # With --reuse-port the kernel spreads the connections. Otherwise one worker may accept all of them.
    command = [
        str(setup.GLANCE.command("gunicorn")), f"--bind={address}", f"--workers={WORKERS}", f"--threads={THREADS}",
        "--reuse-port", "--preload", "--keep-alive=60", f"--env=OS_GLANCE_CONFIG_DIR={base}",
        f"--pythonpath={store.modules}", "glance.wsgi.api:application",
    ]  # fmt: skip
    return Process("glance", command, log=base / "log", cwd=base)
