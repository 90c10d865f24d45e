"""The state file of a cluster: URLs, tokens, and every process with its PID and start time.

A later program finds the cluster by this file and can stop exactly its processes. `cluster_lock` prevents two programs
from starting, using or stopping one cluster at the same time.
"""

from __future__ import annotations

import contextlib
import fcntl
import json
import os
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from chaos.checkout import RUN_DIR
from chaos.cluster import processes
from chaos.cluster.processes import Identity, Process

STATE_FILE = RUN_DIR / "cluster.json"
PROXY = "links"


class ClusterError(Exception):
    """An operation on a local test cluster failed or timed out."""


def describe(process: Process) -> dict[str, Any]:
    """Return a process's entry for the state file."""
    identity = process.identity or Identity(0, "")
    return {
        "name": process.name,
        "pid": identity.pid,
        "started": identity.started,
        "data_dir": str(process.data_dir),
        "log": str(process.log),
    }


def write_private(path: Path, text: str) -> None:
    """Atomically write a file that only its owner may read. Use it for files with tokens or paths of private keys."""
    fresh = path.with_name(f"{path.name}.new")
    with open(os.open(fresh, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "w", encoding="utf-8") as file:
        file.write(text)
    fresh.replace(path)


def read_state(state_file: Path = STATE_FILE) -> dict[str, Any] | None:
    """Return the content of a state file; None if it is missing or is not a JSON object."""
    try:
        state = json.loads(state_file.read_text(encoding="utf-8"))
    except (FileNotFoundError, ValueError):
        return None
    return state if isinstance(state, dict) else None


def running_processes(state: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Return the state file's entries for the processes that still run."""
    return [entry for entry in state.get("processes", []) if processes.is_running(_identity(entry))]


def _identity(entry: Mapping[str, Any]) -> Identity:
    return Identity(int(entry["pid"]), str(entry["started"]))


def stop_remaining(state_file: Path, grace_s: float = processes.STOP_GRACE_S) -> list[str]:
    """Stop the processes that a state file names, and remove the file. Returns their names in the order of stopping.

    Processes stop in the reverse order of the file: gateways before peers, and the proxy last.
    """
    running = running_processes(read_state(state_file) or {})[::-1]
    for entry in running:
        processes.stop(_identity(entry), grace_s=grace_s)
    state_file.unlink(missing_ok=True)
    return [entry["name"] for entry in running]


@contextlib.contextmanager
def cluster_lock(lock_file: Path) -> Iterator[None]:
    """Hold a lock file. Raises ClusterError if another program holds it."""
    lock_file.parent.mkdir(parents=True, exist_ok=True)
    with lock_file.open("ab") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError as error:
            raise ClusterError(f"another program is starting, using or stopping this cluster ({lock_file})") from error
        yield


def show(state: Mapping[str, Any]) -> str:
    """Return the URLs and credentials of a cluster, and commands to try on it, as lines of text."""
    lines = [f"registry   {' '.join(state['registry'])}"]
    lines += [f"zone {name:<5} {zone['url']}   token {zone['token']}" for name, zone in state["zones"].items()]
    lines += [f"{'commands':<10} {command}" for command in state.get("commands", ())]
    lines += [f"{'console':<10} {name:<8} {url}" for name, url in state.get("consoles", {}).items()]
    return "\n".join(lines)
