"""Anonymous network namespaces. The kernel removes each one, with its devices, when its last user ends."""

from __future__ import annotations

import contextlib
import ctypes
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

from chaos.cluster.programs import program
from chaos.cluster.state_file import ClusterError

TUN_DEVICE = Path("/dev/net/tun")
_OF_THIS_THREAD = Path("/proc/thread-self/ns/net")
# Programs and tests import this module before they leave the host's network.
_OF_THE_HOST = _OF_THIS_THREAD.readlink() if _OF_THIS_THREAD.exists() else None
_CLONE_NEWNET = 0x40000000


class Namespace:
    """A new network namespace that has only loopback. Raises OSError without the right to create one."""

    def __init__(self) -> None:
        with _restoring_namespace():
            _call_libc("unshare", _CLONE_NEWNET)
            configure("link set lo up")
            self._file = _OF_THIS_THREAD.open("rb")
        self.path = f"/proc/{os.getpid()}/fd/{self._file.fileno()}"

    @contextlib.contextmanager
    def entered(self) -> Iterator[None]:
        """Move this thread into the namespace. Sockets, threads and processes that the block creates stay there."""
        with _restoring_namespace():
            _call_libc("setns", self._file.fileno(), _CLONE_NEWNET)
            yield

    @property
    def launcher(self) -> list[str]:
        """The prefix that makes a command run in the namespace."""
        return [program("nsenter") or "nsenter", f"--net={self.path}"]

    def close(self) -> None:
        self._file.close()


@contextlib.contextmanager
def private_network() -> Iterator[None]:
    """Run the block in a private network namespace. Enter it before starting threads: existing ones stay outside."""
    if is_private():
        # A test must stay in the namespace of the process from which its servers are forked.
        yield
        return
    with contextlib.closing(Namespace()) as namespace, namespace.entered():
        yield


def is_private() -> bool:
    """Return whether this thread has left the host's network."""
    return _OF_THIS_THREAD.readlink() != _OF_THE_HOST


def missing_prerequisite() -> str | None:
    """Return why packet-level links can't run here, with the remedy; None if they can."""
    if sys.platform != "linux" or os.geteuid() != 0:
        return "packet-level links need root on Linux: run the command there with sudo"
    for name, package in (("ip", "iproute2"), ("nsenter", "util-linux")):
        if program(name) is None:
            return f"packet-level links need the program {name}: install {package}, or run `make deps`"
    if not TUN_DEVICE.exists():
        return f"packet-level links need {TUN_DEVICE}: run `modprobe tun`, or pass the device to this container"
    try:
        Namespace().close()
    except (OSError, ClusterError) as error:
        return f"packet-level links need network namespaces ({error}): grant CAP_SYS_ADMIN and CAP_NET_ADMIN"
    return None


def configure(*commands: str) -> None:
    """Run commands of `ip` in this thread's namespace. Raises ClusterError."""
    batch = [program("ip") or "ip", "-batch", "-"]
    done = subprocess.run(batch, input="\n".join(commands), capture_output=True, text=True, check=False)
    if done.returncode:
        raise ClusterError(f"`ip` failed on {commands}: {done.stderr.strip()}")


@contextlib.contextmanager
def _restoring_namespace() -> Iterator[None]:
    """Move this thread back to its present namespace after the block."""
    with _OF_THIS_THREAD.open("rb") as original:
        try:
            yield
        finally:
            _call_libc("setns", original.fileno(), _CLONE_NEWNET)


def _call_libc(function: str, *arguments: int) -> None:
    """Call a libc function, such as `setns`, which the module `os` has only from Python 3.12 on. Raises OSError."""
    if getattr(ctypes.CDLL(None, use_errno=True), function)(*arguments):
        number = ctypes.get_errno()
        raise OSError(number, f"{function}: {os.strerror(number)}")
