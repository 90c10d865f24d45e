"""Fresh Debian machines with a real systemd: containers of systemd-nspawn on a private network, 10.0.0.0/16.

All of a release start from one root file system, which debootstrap makes in .run/soak; their changes stay in memory.
It has a minimal Debian with an SSH server, and root can log in at every machine. The network has no way out, so `apt`
runs with the network of this machine.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import platform
import re
import shlex
import shutil
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from chaos.checkout import RUN_DIR
from chaos.cluster.processes import Process, ProcessError, wait_until
from ops.package.release import Skipped, run

BASE = RUN_DIR / "soak" / "debian"
# Long enough for apt on a busy machine.
COMMAND_MAX_S = 900.0
BOOT_MAX_S = 120.0
# With their Debian packages.
_PROGRAMS = {"debootstrap": "debootstrap", "systemd-nspawn": "systemd-container", "ip": "iproute2", "pgrep": "procps"}
_PACKAGES = "systemd,systemd-sysv,dbus,ca-certificates,openssh-server"
_SSH = """
ssh-keygen -q -t ed25519 -N '' -f /root/.ssh/id_ed25519
cp /root/.ssh/id_ed25519.pub /root/.ssh/authorized_keys
printf 'StrictHostKeyChecking accept-new\\nLogLevel ERROR\\n' >/root/.ssh/config
"""
_ENVIRONMENT = ("HOME=/root", "PATH=/usr/sbin:/usr/bin", "LANG=C.UTF-8", "DEBIAN_FRONTEND=noninteractive")
_SHELL_STATE = "/root/.shell-state"
_NAMESPACES = ("--mount", "--uts", "--ipc", "--pid", "--cgroup", "--root", "--wd")


def check_possible() -> None:
    """Raise Skipped if this host can't run the machines."""
    if missing := [package for program, package in _PROGRAMS.items() if shutil.which(program) is None]:
        raise Skipped(f"it needs Debian, and: apt-get install {' '.join(missing)}")
    if os.geteuid() != 0:
        raise Skipped("it needs root, for containers and their network")


def _make_base(release: str = "") -> Path:
    """Return the root file system of a Debian release, by default the host's. It is built at the first use."""
    own = platform.freedesktop_os_release()["VERSION_CODENAME"]
    base = BASE if release in ("", own) else BASE.with_name(release)
    if base.exists():
        return base
    unfinished = base.with_suffix(".unfinished")
    run("rm", "-rf", "--one-file-system", unfinished)
    unfinished.mkdir(parents=True)
    run("debootstrap", "--variant=minbase", f"--include={_PACKAGES}", release or own, unfinished)
    if base == BASE:
        run("chroot", unfinished, "sh", "-ec", _SSH)
    else:
        run("cp", "-a", BASE / "root/.ssh", unfinished / "root")
    # Each machine gets its own at its start.
    (unfinished / "etc/machine-id").write_text("")
    return unfinished.rename(base)


class Machines:
    """Machines by their address. Each starts when it is first used; `close` stops all. Methods raise ProcessError."""

    def __init__(self, directory: Path, files: list[Path]) -> None:
        """Create the private network. Each machine will have `files` in /root."""
        _make_base()
        self._directory = directory
        self._files = files
        self._stack = contextlib.ExitStack()
        self._init: dict[str, int] = {}
        self._running: dict[str, contextlib.ExitStack] = {}
        self._networks: dict[str, str] = {}
        self._prefix = f"soak-{os.getpid()}"
        self._switch = self._namespace("switch")
        run("ip", "-n", self._switch, "link", "add", "switch", "up", "type", "bridge")

    def close(self) -> None:
        self._stack.close()

    @property
    def started(self) -> list[str]:
        return list(self._init)

    def sh(self, address: str, command: str, *, status: int | None = 0, outside: bool = False) -> str:
        """Run a command as root, and return its output and errors. Variables and the working directory are kept.

        With `outside`, the command has the host's network, as apt does.
        """
        if address not in self._init:
            self.boot(address)
        script = (
            f"set -a -e -o pipefail; cd; touch {_SHELL_STATE}; . {_SHELL_STATE}\n{command}\nended=$?\n"
            f'{{ export -p; echo "cd ${{PWD@Q}}"; }} >{_SHELL_STATE}; exit $ended'
        )
        network = () if outside or re.match(r"apt(-get)? ", command) else ("--net",)
        entering = ("nsenter", f"--target={self._init[address]}", *_NAMESPACES, *network, "env", "-i", *_ENVIRONMENT)
        done = subprocess.run(
            [*entering, "bash", "-c", script], stdin=subprocess.DEVNULL, stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT, text=True, errors="replace", timeout=COMMAND_MAX_S, check=False, umask=0o022,
        )  # fmt: skip
        with (self._directory / "transcript").open("a", encoding="utf-8") as transcript:
            transcript.write(f"{address}# {command}\n{done.stdout}")
        if status is not None and done.returncode != status:
            raise ProcessError(f"on {address}, `{command}` ended with {done.returncode}: {done.stdout[-1000:]}")
        return done.stdout

    def until(self, address: str, command: str) -> None:
        """Repeat a command until it succeeds."""
        probe = f"if {command}; then echo it holds; fi"
        if not wait_until(lambda: self.sh(address, probe).endswith("it holds\n"), BOOT_MAX_S, 0.5):
            raise ProcessError(f"on {address}, `{command}` has not succeeded within {BOOT_MAX_S:.0f} s")

    def path(self, address: str, file: str) -> Path:
        """Return the host's path of a file on a machine."""
        if address not in self._init:
            self.boot(address)
        return Path(f"/proc/{self._init[address]}/root{file}")

    def wipe(self, address: str) -> None:
        """Stop a machine. When it is used again, it is a fresh one."""
        del self._init[address]
        self._running.pop(address).close()

    def thread(self, address: str) -> ThreadPoolExecutor:
        """Return an executor whose thread and child processes have this address on the private network."""
        return ThreadPoolExecutor(1, initializer=_enter, initargs=(self._connect(address),))

    def _connect(self, address: str) -> str:
        """Return the name of the network namespace with this address. It is created at the first use."""
        if address in self._networks:
            return self._networks[address]
        name = self._namespace(address)
        port = f"port-{address.removeprefix('10.0.')}"
        run("ip", "-n", self._switch, "link", "add", port, "type", "veth", "peer", "name", "eth0", "netns", name)
        run("ip", "-n", self._switch, "link", "set", port, "master", "switch", "up")
        run("ip", "-n", name, "address", "add", f"{address}/16", "dev", "eth0")
        for link in ("lo", "eth0"):
            run("ip", "-n", name, "link", "set", link, "up")
        self._networks[address] = name
        return name

    def _namespace(self, suffix: str) -> str:
        name = f"{self._prefix}-{suffix}"
        run("ip", "netns", "add", name)
        self._stack.callback(run, "ip", "netns", "delete", name)
        return name

    def boot(self, address: str, release: str = "") -> None:
        """Start a machine with this Debian release, by default that of this machine."""
        base = _make_base(release)
        name = f"{self._prefix}-{address.replace('.', '-')}"
        network = self._connect(address)
        running = self._running[address] = self._stack.enter_context(contextlib.ExitStack())
        groups = running.enter_context(_control_groups(name))
        nspawn = (
            "systemd-nspawn", "--boot", "--quiet", "--console=passive", "--register=no", "--keep-unit",
            f"--machine={name}", f"--directory={base}", "--volatile=overlay", "--resolv-conf=copy-host",
            f"--network-namespace-path=/run/netns/{network}", "--link-journal=no",
            *(f"--bind-ro={file}:/root/{file.name}" for file in self._files),
        )  # fmt: skip
        joining = "".join(f"echo $$ >{shlex.quote(str(group))}/cgroup.procs; " for group in groups)
        script = f"{joining}exec {shlex.join(nspawn)}"
        process = Process(name, ["sh", "-ec", script], log=self._directory / f"{address}.log")
        process.start()
        running.callback(process.stop, grace_s=BOOT_MAX_S)

        def boots() -> bool:
            assert process.identity is not None
            for child in _children(process.identity.pid):
                if Path(f"/proc/{child}/root/run/systemd/private").exists() and _program(child) == "systemd":
                    self._init[address] = child
            return address in self._init or not process.running

        if not (wait_until(boots, BOOT_MAX_S, 0.1) and process.running):
            raise ProcessError(process.ending())
        self.sh(address, "systemctl is-system-running --wait")


def _enter(network: str) -> None:
    with Path("/run/netns", network).open("rb") as namespace:
        if ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), 0) != 0:
            raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()), network)


def _children(pid: int) -> list[int]:
    listed = subprocess.run(["pgrep", "-P", str(pid)], capture_output=True, text=True, check=False)
    return [int(child) for child in listed.stdout.split()]


def _program(pid: int) -> str:
    with contextlib.suppress(OSError):
        return Path(f"/proc/{pid}/comm").read_text().strip()
    return ""


@contextlib.contextmanager
def _control_groups(name: str) -> Iterator[list[Path]]:
    """Create a control group in each hierarchy of systemd.

    In a shared group, machines would stop each other's units.
    """
    top = Path("/sys/fs/cgroup")
    own = dict(line.split(":", 2)[1:] for line in Path("/proc/self/cgroup").read_text().splitlines())
    mounts = {top: "", top / "unified": "", top / "systemd": "name=systemd"}
    groups = [
        mount / own[kind].lstrip("/") / name for mount, kind in mounts.items() if (mount / "cgroup.procs").exists()
    ]
    for group in groups:
        group.mkdir()
    try:
        yield groups
    finally:
        for group in groups:
            for directory, _, _ in os.walk(group, topdown=False):
                os.rmdir(directory)
