"""The programs of the cloud on this machine: what they need, and how they are run and ended."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

from chaos.cluster import environment, process_trees, processes, programs
from chaos.cluster.processes import Process, ProcessError
from ops.dev import deps, setup

DEBIAN_MODULES = Path("/usr/lib/python3/dist-packages")
# The longest start or action of a server, on two cores that other tests use too.
WAIT_MAX_S = 400.0
# Each poll costs Nova a twentieth of a second.
POLL_S = 0.5
_NAMESPACES = ("--pid", "--fork", "--kill-child", "--mount-proc")


def why_not() -> str | None:
    """Return what this machine lacks for the cloud and what to do about it, or None if it lacks nothing."""
    if sys.platform != "linux" or os.geteuid() != 0:
        return "The cloud needs Debian and root, as Nova's compute service does: run `make deps cloud` as root."
    missing = deps.missing_cloud_packages()
    missing += [name for name in ("ceph-mgr", "erl", "qemu-img", "unshare") if not programs.program(name)]
    missing += [] if deps.rabbitmq_server() else ["rabbitmq-server"]
    if missing:
        return f"These are not installed: {', '.join(missing)}. Run `make deps`."
    suffix = run(setup.OPENSTACK.python, "-c", "import sysconfig; print(sysconfig.get_config_var('EXT_SUFFIX'))")
    if not (DEBIAN_MODULES / f"libvirtmod{suffix.strip()}").exists():
        return "Debian's libvirt binding is for Debian's own Python: run `make cloud PYTHON=/usr/bin/python3`."
    try:
        run("unshare", *_NAMESPACES, "--user", "true")
    except ProcessError as error:
        return f"The cloud needs namespaces; in a container, start that with --privileged. {error}"
    return None


def variables() -> dict[str, str]:
    """Return the environment of the cloud's programs."""
    return environment.clean(os.environ) | {"PATH": programs.search_path(), "PYTHONWARNINGS": "ignore"}


def run(*command: object, env: Mapping[str, str] | None = None) -> str:
    """Run a program to its end and return its standard output. Raises ProcessError if it fails."""
    words = list(map(str, command))
    try:
        done = subprocess.run(
            words, env=variables() | dict(env or {}), input="", capture_output=True, text=True, timeout=WAIT_MAX_S
        )
    except subprocess.TimeoutExpired as error:
        raise ProcessError(f"{' '.join(words)} took more than {WAIT_MAX_S:.0f} s") from error
    if done.returncode != 0:
        raise ProcessError(f"{' '.join(words)} failed ({done.returncode}): {done.stdout}{done.stderr}".strip())
    return done.stdout


class Machine(Process):
    """A program in a PID namespace, so that all that it has started ends with it, also daemons such as qemu.

    `command` may begin with further options of `unshare`. The program must reap orphans.
    """

    def __init__(self, name: str, command: Sequence[object], *, log: Path, env: Mapping[str, str]) -> None:
        words = ["unshare", *_NAMESPACES, *map(str, command)]
        super().__init__(name, words, log=log, env=variables() | dict(env), cwd=Path("/"))

    def kill(self) -> None:
        """Send SIGKILL, and wait until all processes of the namespace have ended."""
        if self.running and self.identity:
            # The first process of a namespace ends last, and `unshare` waits for it.
            for first in filter(None, map(processes.identify, process_trees.family([self.identity.pid])[1:2])):
                processes.send(first, signal.SIGKILL)
                processes.wait_until(lambda: not self.running, processes.KILL_WAIT_S)
        super().kill()
