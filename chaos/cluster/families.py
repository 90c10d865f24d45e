"""What processes use together with their descendants. It is read from /proc, and is 0 on other systems than Linux."""

import os
import re
from collections.abc import Iterable
from pathlib import Path


def cpu_s(pids: Iterable[int]) -> float:
    """Processor seconds, also of descendants that have ended and were waited for."""
    # After the program's name: utime, stime, cutime and cstime are fields 11 to 14.
    fields = (_read(pid, "stat").rpartition(")")[2].split()[11:15] for pid in family(pids))
    return sum(int(ticks) for times in fields for ticks in times) / os.sysconf("SC_CLK_TCK")


def memory_bytes(pids: Iterable[int]) -> int:
    """Shared pages count once, and mapped files don't count."""
    text = "".join(_read(pid, "smaps_rollup") for pid in family(pids))
    return 1024 * sum(map(int, re.findall(r"Pss_(?:Anon|Shmem): +(\d+) kB", text)))


def family(roots: Iterable[int]) -> list[int]:
    """The processes, their children, and so on."""
    pids = list(roots)
    for pid in pids:  # grows meanwhile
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
