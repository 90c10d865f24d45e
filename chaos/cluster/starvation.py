"""Starves a process of CPU time with SIGSTOP and SIGCONT, as an overloaded hypervisor does.

The signals come from a process of their own, because a thread of a busy Python program would not keep the rhythm.
"""

from __future__ import annotations

import contextlib
import select
import signal
import subprocess
import sys
import time
from collections.abc import Iterator

from chaos.checkout import ROOT
from chaos.cluster.processes import Identity, Process, ProcessError, python_command, send

# The victim runs for a tenth of the time. Its pauses are too short to cause an election.
RUNNING_S = 0.01
STOPPED_S = 0.09


@contextlib.contextmanager
def starved(victim: Process) -> Iterator[None]:
    """Let `victim` run for only a tenth of the time during the block. Raises ProcessError if it has ended."""
    if victim.identity is None or not victim.running:
        raise ProcessError(victim.ending())
    command = python_command(__name__, victim.identity.pid, victim.identity.started)
    # In its own process group, Ctrl-C can't end the sender while the victim is stopped.
    with subprocess.Popen(command, cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE, process_group=0) as sender:
        assert sender.stdout is not None
        if not sender.stdout.readline():
            raise ProcessError(f"the process that was to starve {victim.name} has ended")
        yield


def _starve(victim: Identity) -> None:
    """Stop and resume the victim until it ends, or standard input is closed."""
    print("ready", flush=True)
    while send(victim, signal.SIGSTOP):
        time.sleep(STOPPED_S)
        send(victim, signal.SIGCONT)
        closed, _, _ = select.select([sys.stdin], [], [], RUNNING_S)
        if closed:
            return


if __name__ == "__main__":
    _starve(Identity(int(sys.argv[1]), sys.argv[2]))
