"""Delays the syncs of running servers. It uses only the kernel, so it acts alike on Python and on Go."""

from __future__ import annotations

import os
from typing import Any

from ops.bench import programs
from ops.bench.load import System

SYNC_MS = 2


async def delay_syncs(system: System[Any]) -> None:
    """Restart a cluster's voters so that each of their syncs takes `SYNC_MS` longer. Raises Missing."""
    tracer = [
        programs.installed("strace", "strace"),
        "--daemonize",  # the server keeps its process ID
        "--follow-forks",
        "--seccomp-bpf",  # other system calls are not slowed down
        f"--output={os.devnull}",
        "--trace=fsync,fdatasync",
        f"--inject=fsync,fdatasync:delay_enter={SYNC_MS}ms",
    ]
    for process in system.processes:
        process.kill()
        process.command[:0] = tracer
    for process in system.processes:
        process.start()
    for connection in await system.connect(1):  # this waits for a leader
        connection.close()
