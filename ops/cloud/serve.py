"""Runs Placement, Nova, Neutron or Cinder in the environment of OpenStack. It imports nothing of this project.

    serve.py placement DIRECTORY HOST:PORT
    serve.py nova|neutron|cinder DIRECTORY HOST:PORT LOG_PREFIX
    serve.py privsep ARGUMENT...

The imports take longer than all else, so one process makes them, and forks for each command and service.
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
# Eventlet's replacement opens an epoll descriptor, which all later children would share.
_waitpid = os.waitpid


def serve_api(module: str, address: str) -> None:
    application = importlib.import_module(module).application
    host, port = address.split(":")
    importlib.import_module("paste.httpserver").serve(application, host, port, use_threadpool=False)


def run_compute(main: Callable[[], int | None]) -> int | None:
    """Patch the compute drivers, and run the compute service."""
    runpy.run_path(os.path.join(os.path.dirname(__file__), "drivers.py"))
    return main()


def fork_main(main: Callable[[], int | None], arguments: list[str], log: str | None = None) -> int:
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


def run_nova(directory: str, address: str, log_prefix: str) -> str:
    """Create Nova's tables, and run its services until one ends. Return a message that says why it stopped."""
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
        if os.waitpid(fork_main(mains["manage"], ["nova-manage", *options, *command.split()]), 0)[1]:
            return f"nova-manage {command} failed"
    mains["compute"] = partial(run_compute, mains["compute"])
    mains["api"] = partial(serve_api, "nova.wsgi.osapi_compute", address)
    return supervise("nova", {name: mains[name] for name in ("api", *SERVICES)}, options, log_prefix)


def supervise(service: str, mains: dict[str, Callable[[], int | None]], options: list[str], log_prefix: str) -> str:
    """Run the programs until one ends, and return a message that names it."""
    children = {
        fork_main(mains[name], [f"{service}-{name}", *options], f"{log_prefix}-{name}.log"): name for name in mains
    }
    while (ended := _waitpid(-1, 0)[0]) not in children:
        pass  # an orphan
    return f"{service}-{children[ended]} has ended; see {log_prefix}-{children[ended]}.log"


def run_main(module: str) -> int | None:
    status: int | None = importlib.import_module(module).main()
    return status


def run_neutron(directory: str, address: str, _log_prefix: str) -> str:
    gc.disable()
    sys.argv[1:] = options = ["--config-file", f"{directory}/neutron.conf"]
    migrate = partial(run_main, "neutron.db.migration.cli")
    if _waitpid(fork_main(migrate, ["neutron-db-manage", *options, "upgrade", "heads"]), 0)[1]:
        return "neutron-db-manage failed"
    importlib.import_module("neutron.wsgi.api")
    gc.freeze()
    gc.enable()
    serve_api("neutron.wsgi.api", address)
    return "Neutron has ended"


def run_cinder(directory: str, _address: str, log_prefix: str) -> str:
    gc.disable()
    importlib.import_module("cinder.objects").register_all()
    importlib.import_module("cinder.service")
    gc.freeze()
    gc.enable()
    options = ["--config-file", f"{directory}/cinder.conf"]
    if _waitpid(fork_main(partial(run_main, "cinder.cmd.manage"), ["cinder-manage", *options, "db", "sync"]), 0)[1]:
        return "cinder-manage failed"
    names = "api", "scheduler", "volume"
    return supervise("cinder", {name: partial(run_main, f"cinder.cmd.{name}") for name in names}, options, log_prefix)


def main() -> str | None:
    if sys.argv[1] == "cinder":  # eventlet must come before all other imports
        importlib.import_module("cinder.monkey_patch").patch()
    # For the defaults of `my_ip` and `my_ipv6`, an import would ask the kernel for its route to an outside address.
    loopback = {"get_my_ipv4": lambda: "127.0.0.1", "get_my_ipv6": lambda: "::1"}
    vars(importlib.import_module("oslo_utils.netutils")).update(loopback)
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
    return {"nova": run_nova, "neutron": run_neutron, "cinder": run_cinder}[service](directory, address, *rest)


if __name__ == "__main__":
    sys.exit(main())
