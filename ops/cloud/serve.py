"""Runs Placement, or all services of Nova, in the environment of OpenStack. It imports nothing of this project.

    serve.py placement DIRECTORY HOST:PORT
    serve.py nova DIRECTORY HOST:PORT LOG_PREFIX
    serve.py privsep ARGUMENT...

The imports take longer than all else, so one process makes them, and forks for each command and service of Nova.
"""

from __future__ import annotations

import gc
import importlib
import os
import runpy
import sys
import traceback
from collections.abc import Callable
from functools import partial

SERVICES = ("conductor", "scheduler", "compute")
PREPARATIONS = ("api_db sync", "cell_v2 map_cell0", "cell_v2 create_cell --name cell1", "db sync")


def serve_api(module: str, address: str) -> None:
    application = importlib.import_module(module).application
    host, port = address.split(":")
    importlib.import_module("paste.httpserver").serve(application, host, port, use_threadpool=False)


def compute(main: Callable[[], int | None]) -> int | None:
    runpy.run_path(os.path.join(os.path.dirname(__file__), "drivers.py"))
    return main()


def forked(main: Callable[[], int | None], arguments: list[str], log: str | None = None) -> int:
    """Run a program's `main` in a child, and return its process ID."""
    if child := os.fork():
        return child
    status = 1
    try:
        if log is not None:
            file = os.open(log, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o644)
            os.dup2(file, 1)
            os.dup2(file, 2)
        sys.argv = arguments
        status = main() or 0
    except BaseException:
        traceback.print_exc()
    finally:
        os._exit(status)


def nova(directory: str, address: str, log_prefix: str) -> str:
    """Create the databases' tables, and run the services until one ends. Returns the reason."""
    gc.disable()
    mains = {name: importlib.import_module(f"nova.cmd.{name}").main for name in (*SERVICES, "manage")}
    for module in ("nova.api.openstack.wsgi_app", "nova.compute.api", "nova.conductor.manager"):
        importlib.import_module(module)
    # oslo.db adds an option when its first engine starts, which ends a service if another thread reads them just then.
    database_options = importlib.import_module("oslo_db.options").database_opts
    importlib.import_module("oslo_config.cfg").CONF.register_opts(database_options, "database")
    gc.freeze()
    gc.enable()
    options = ["--config-file", f"{directory}/nova.conf"]
    for command in PREPARATIONS:
        if os.waitpid(forked(mains["manage"], ["nova-manage", *options, *command.split()]), 0)[1]:
            return f"nova-manage {command} failed"
    mains["compute"] = partial(compute, mains["compute"])
    mains["api"] = partial(serve_api, "nova.wsgi.osapi_compute", address)
    logs = {name: f"{log_prefix}-{name}.log" for name in ("api", *SERVICES)}
    children = {forked(mains[name], [f"nova-{name}", *options], log): name for name, log in logs.items()}
    while (ended := os.wait()[0]) not in children:
        pass  # an orphan
    return f"nova-{children[ended]} has ended; see {logs[children[ended]]}"


def main() -> str | None:
    # For the default of `my_ip`, an import of Nova would ask the kernel for its route to an outside address.
    vars(importlib.import_module("oslo_utils.netutils"))["get_my_ipv4"] = lambda: "127.0.0.1"
    service = sys.argv.pop(1)
    if service == "privsep":
        importlib.import_module("oslo_privsep.daemon").helper_main()
        return None
    directory, address, *rest = sys.argv[1:]
    del sys.argv[1:]
    os.environ[f"OS_{service.upper()}_CONFIG_DIR"] = directory
    if service == "placement":
        serve_api("placement.wsgi.api", address)
        return None
    return nova(directory, address, *rest)


if __name__ == "__main__":
    sys.exit(main())
