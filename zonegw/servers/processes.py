"""Lets a run see that another run on its machine was killed, so that it need not wait for that run's lease."""

import hashlib
import os
import secrets
from functools import cache
from pathlib import Path


@cache
def machine() -> str:
    """Return 16 characters that are equal for the processes that can see each other by their IDs."""
    try:
        identity = Path("/proc/sys/kernel/random/boot_id").read_text() + os.readlink("/proc/self/ns/pid")
    except OSError:
        identity = secrets.token_hex()
    return hashlib.sha256(identity.encode()).hexdigest()[:16]


def has_ended(its_machine: str, pid: int) -> bool:
    """Return whether the process is known to have ended, which is possible only on its own machine."""
    if its_machine == machine():
        try:
            os.kill(pid, 0)
        except OSError as error:
            return isinstance(error, ProcessLookupError)
    return False
