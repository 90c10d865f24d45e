"""Measures the CPU time and memory of process trees. It reads /proc, so the results are 0 except on Linux."""

import os
import re
from collections.abc import Iterable
from pathlib import Path


def cpu_s(pids: Iterable[int]) -> float:
    """Return the CPU seconds of the processes and their descendants, including descendants that were reaped."""
    # After the program's name: utime, stime, cutime and cstime are fields 11 to 14.
    fields = (_read(pid, "stat").rpartition(")")[2].split()[11:15] for pid in family(pids))
    return sum(int(ticks) for times in fields for ticks in times) / os.sysconf("SC_CLK_TCK")


def memory_bytes(pids: Iterable[int]) -> int:
    """Return the memory that the processes and their descendants use. Shared pages count once, mapped files not at
    all.
    """
    text = "".join(_read(pid, "smaps_rollup") for pid in family(pids))
    return 1024 * sum(map(int, re.findall(r"Pss_(?:Anon|Shmem): +(\d+) kB", text)))


def family(roots: Iterable[int]) -> list[int]:
    """Return the PIDs of the given processes and of all their descendants."""
    pids = list(roots)
    for pid in pids:  # the loop appends children to this list
        try:
            threads = os.listdir(f"/proc/{pid}/task")
        except (FileNotFoundError, ProcessLookupError):
            continue
        for thread in threads:
            pids.extend(map(int, _read(pid, f"task/{thread}/children").split()))
    return pids


def _read(pid: int, name: str) -> str:
    try:
        return Path(f"/proc/{pid}/{name}").read_text(encoding="ascii", errors="replace")
    except (FileNotFoundError, ProcessLookupError):
        return ""
