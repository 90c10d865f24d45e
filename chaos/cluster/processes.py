"""Starts, finds and stops processes.

The kernel reuses PIDs, so a process is identified by PID and start time. A signal is sent only if both match.
"""

from __future__ import annotations

import asyncio
import functools
import os
import signal
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from chaos.checkout import ROOT
from chaos.cluster import environment, ports

# After SIGTERM a process transfers leadership, syncs and closes; then it is killed.
STOP_GRACE_S = 15.0
# A killed process ends as soon as the kernel has freed its memory.
KILL_WAIT_S = 10.0
POLL_INTERVAL_S = 0.02
# How much of the end of a log is quoted in error messages.
LOG_TAIL_BYTES = 8 * 1024
LOG_TAIL_LINES = 15


class ProcessError(Exception):
    """A process could not be started or stopped or did not behave as expected, or a command failed."""


@dataclass(frozen=True)
class Identity:
    """The identity of a process: its PID and, because PIDs are reused, its start time as an opaque string."""

    pid: int
    started: str


def identify(pid: int) -> Identity | None:
    """Return the identity of the process that has `pid` now; None if there is none, or only a zombie."""
    started = _started_linux(pid) if sys.platform == "linux" else _started_elsewhere(pid)
    return Identity(pid, started) if started else None


def _started_linux(pid: int) -> str | None:
    try:
        text = Path(f"/proc/{pid}/stat").read_text(encoding="ascii", errors="replace")
    except (FileNotFoundError, ProcessLookupError):
        return None
    # The second field is the name of the program in brackets. It may contain spaces and brackets.
    fields = text.rpartition(")")[2].split()
    # A zombie whose other threads still run holds its files and can't be reaped.
    ended = fields[0] == "X" or (fields[0] == "Z" and int(fields[17]) <= 1)
    return None if ended else f"{_boot_id()}.{fields[19]}"


@functools.cache
def _boot_id() -> str:
    """Return the kernel's boot ID. Start times count from the boot, so a PID and time can recur after a reboot."""
    return Path("/proc/sys/kernel/random/boot_id").read_text(encoding="ascii").strip()


def _started_elsewhere(pid: int) -> str | None:
    shown = subprocess.run(["ps", "-o", "stat=,lstart=", "-p", str(pid)], capture_output=True, text=True, check=False)
    state, _, started = shown.stdout.strip().partition(" ")
    return None if not started or state.startswith("Z") else started.strip()


def cpu_s(pid: int) -> float:
    """Return a process's CPU seconds in user and kernel mode; 0 if it does not exist or the system is not Linux."""
    try:
        text = Path(f"/proc/{pid}/stat").read_text(encoding="ascii", errors="replace")
    except (FileNotFoundError, ProcessLookupError):
        return 0.0
    fields = text.rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def is_running(identity: Identity) -> bool:
    """Return whether the process with this PID and start time still runs."""
    return identify(identity.pid) == identity


def send(identity: Identity, number: signal.Signals) -> bool:
    """Send a signal to the process with this identity. Return False if it has ended."""
    # Only on Linux, and not in builds of Python for old kernels, such as conda's.
    if hasattr(os, "pidfd_open") and hasattr(signal, "pidfd_send_signal"):
        return _send_through_descriptor(identity, number)
    if not is_running(identity):
        return False
    os.kill(identity.pid, number)
    return True


def _send_through_descriptor(identity: Identity, number: signal.Signals) -> bool:
    """Send a signal through a pidfd, so that it can't hit a process that reuses the PID. Returns False if the process
    has ended.
    """
    try:
        descriptor = os.pidfd_open(identity.pid)
    except ProcessLookupError:
        return False
    try:
        if not is_running(identity):
            return False
        signal.pidfd_send_signal(descriptor, number)
    except ProcessLookupError:
        return False
    finally:
        os.close(descriptor)
    return True


def wait_until(condition: Callable[[], bool], timeout_s: float, period_s: float = POLL_INTERVAL_S) -> bool:
    """Block and poll `condition` until it holds; return False after the timeout. Use it where no event can be
    awaited.
    """
    end = time.monotonic() + timeout_s
    while not (holds := condition()) and time.monotonic() < end:
        time.sleep(period_s)
    return holds


async def until(condition: Callable[[], Awaitable[bool]], timeout_s: float, period_s: float = 0.1) -> None:
    """Poll `condition` in the event loop until it holds. Raises TimeoutError."""
    async with asyncio.timeout(timeout_s):
        while not await condition():  # noqa: ASYNC110 - conditions without an event
            await asyncio.sleep(period_s)


def wait_gone(identity: Identity, timeout_s: float) -> bool:
    """Wait until the process, which need not be our child, has ended. Returns False after the timeout."""
    return wait_until(lambda: not is_running(identity), timeout_s)


def stop(identity: Identity, *, grace_s: float = STOP_GRACE_S) -> bool:
    """Stop a process with SIGTERM, then with SIGKILL after `grace_s`.

    Returns whether SIGTERM was enough. Raises ProcessError if the process survives both.
    """
    send(identity, signal.SIGTERM)
    if wait_gone(identity, grace_s):
        return True
    send(identity, signal.SIGKILL)
    if not wait_gone(identity, KILL_WAIT_S):
        raise ProcessError(f"process {identity.pid} does not end after SIGKILL; it may wait for a failed disk")
    return False


def python_command(module: str, *arguments: object) -> list[str]:
    """Return the command that runs a module of this checkout with this Python."""
    return [sys.executable, "-m", module, *map(str, arguments)]


# Tests replace these two with faster launchers that avoid importing the modules again.
short_command = python_command
popen: Callable[..., subprocess.Popen[bytes]] = subprocess.Popen


def run_module(module: str, *arguments: object, timeout_s: float, status: int = 0) -> str:
    """Run a module of this checkout and return its standard output.

    Raises ProcessError after the timeout, or if the exit status is not `status`.
    """
    command = short_command(module, *arguments)
    shown = " ".join(map(str, (module, *arguments)))
    env = environment.clean(os.environ)
    try:
        done = subprocess.run(
            command,
            cwd=ROOT,
            env=env,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=timeout_s,
            check=False,
        )
    except subprocess.TimeoutExpired as error:
        raise ProcessError(f"{shown} took more than {timeout_s:.0f} s") from error
    if done.returncode != status:
        raise ProcessError(f"{shown} failed ({done.returncode}): {done.stdout}{done.stderr}")
    return done.stdout


class Process:
    """A child process with its own process group and log file. It can be started again after it has ended.

    By default it runs in the root of the checkout with a clean environment. `launcher` is a command prefix, such as
    `nsenter`, that must `exec` the program so that the PID stays the same.
    """

    def __init__(
        self,
        name: str,
        command: Sequence[str],
        *,
        log: Path,
        data_dir: Path | None = None,
        env: Mapping[str, str] | None = None,
        cwd: Path = ROOT,
        launcher: Sequence[str] = (),
    ) -> None:
        self._launcher = launcher
        self.name = name
        self.command = list(command)
        self.log = log
        self.data_dir = data_dir or log.parent
        self._env = dict(environment.clean(os.environ) if env is None else env)
        self._cwd = cwd
        self._popen: subprocess.Popen[bytes] | None = None
        self.identity: Identity | None = None

    def start(self, extra_env: Mapping[str, str] | None = None) -> None:
        """Start the program and append its output to the log. Raises ProcessError if it runs already."""
        if self.running:
            raise ProcessError(f"{self.name} is running already, as process {self._pid}")
        self.log.parent.mkdir(parents=True, exist_ok=True)
        with self.log.open("ab") as log:
            self._popen = popen(
                [*self._launcher, *self.command],
                cwd=self._cwd,
                env=self._env | dict(extra_env or {}),
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
                # Ctrl-C must reach only the parent, which stops all processes in order. A session of its own would also
                # do that, but Linux would give the child as much CPU time as all other processes together.
                process_group=0,
            )
        self.identity = identify(self._popen.pid)

    @property
    def running(self) -> bool:
        """Whether the process is running. Reading this reaps a process that has ended."""
        return self._popen is not None and self._popen.poll() is None

    @property
    def exit_status(self) -> int | None:
        """The exit status, or the negative number of the signal; None before the end."""
        return self._popen.poll() if self._popen else None

    def wait_for(self, is_ready: Callable[[], bool], timeout_s: float, period_s: float = 0.1) -> None:
        """Wait until the program is ready. Raises ProcessError after the timeout, or when it has ended."""
        if not (wait_until(lambda: not self.running or is_ready(), timeout_s, period_s) and self.running):
            raise ProcessError(f"{self.name} did not get ready. {self.ending()}")

    def wait_listening(self, address: str, timeout_s: float) -> None:
        """Wait until the program accepts connections at `address`. Raises ProcessError on timeout, or if it ends."""
        self.wait_for(lambda: ports.listens(address), timeout_s)

    def send(self, number: signal.Signals) -> None:
        """Send a signal. Raises ProcessError if the process has ended."""
        if not (self.running and self.identity and send(self.identity, number)):
            raise ProcessError(f"{self.name} is not running. {self.ending()}")

    def kill(self) -> None:
        """Kill the process with SIGKILL, and wait until it has ended. Does nothing if it is not running."""
        self._end(signal.SIGKILL, KILL_WAIT_S)

    def stop(self, *, grace_s: float = STOP_GRACE_S) -> None:
        """Stop the process with SIGTERM, then with SIGKILL after `grace_s`. Does nothing if it is not running."""
        try:
            self._end(signal.SIGTERM, grace_s)
        except ProcessError:
            self.kill()

    def _end(self, number: signal.Signals, wait_s: float) -> None:
        if not self.running or self._popen is None or self.identity is None:
            return
        send(self.identity, number)
        # A process that was stopped with SIGSTOP does not handle SIGTERM until it continues.
        send(self.identity, signal.SIGCONT)
        try:
            self._popen.wait(wait_s)
        except subprocess.TimeoutExpired as error:
            raise ProcessError(
                f"{self.name} (process {self._pid}) did not end within {wait_s} s of signal {number}"
            ) from error

    def ending(self) -> str:
        """Return the process's exit status and the last lines of its log, as text for error messages."""
        status = "has not ended" if self.exit_status is None else f"ended with status {self.exit_status}"
        return f"{self.name} {status}; the end of {self.log}:\n{log_tail(self.log)}"

    @property
    def _pid(self) -> int:
        return self._popen.pid if self._popen else 0

    @property
    def cpu_s(self) -> float:
        """The CPU seconds that the process has used; 0 once it was reaped, and on systems other than Linux."""
        return cpu_s(self.identity.pid) if self.identity else 0.0


def log_tail(log: Path) -> str:
    """Return the last lines of a log, indented."""
    try:
        with log.open("rb") as file:
            file.seek(max(0, log.stat().st_size - LOG_TAIL_BYTES))
            lines = file.read().decode("utf-8", "replace").splitlines()
    except FileNotFoundError:
        lines = ["(there is no such file)"]
    return "\n".join(f"    {line}" for line in lines[-LOG_TAIL_LINES:] or ["(empty)"])
