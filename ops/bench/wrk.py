"""Turns of reads with wrk, since a generator in Python is no faster than a server in Python.

wrk has no client certificates, so it can't send requests to the registry.
"""

from __future__ import annotations

import asyncio
import math
import resource
import shutil
import tempfile
from pathlib import Path

from ops.bench import load, programs
from ops.bench.load import Missing, System, Turn, Work
from ops.measure.connections import C

NAME = "wrk"
_SCRIPT = Path(__file__).with_suffix(".lua")


def find() -> str:
    """Return the path of wrk. Raises Missing."""
    if found := shutil.which(NAME):
        return found
    raise Missing("it is not in PATH, so the slower generator in Python sends all requests; `make deps` installs it")


async def turn(system: System[C], work: Work, count: int, seconds: float) -> Turn:
    """Measure `count` connections of wrk for `seconds`, rounded up to whole seconds.

    Our own clients do the warm-up, because they check each response more closely.
    """
    reads = system.reads[work]
    async with system.clients(work, count) as clients:
        warm_up = await load.send_for(clients, load.WARM_UP_S)
    with tempfile.NamedTemporaryFile(prefix="bench-") as requests:
        requests.writelines(reads.requests)
        requests.flush()
        command = [
            find(), "--threads=1", f"--connections={count}", f"--duration={math.ceil(seconds)}",
            f"--timeout={load.ANSWER_MAX_S:.0f}", f"--script={_SCRIPT}", f"http://{reads.address}",
            "--", requests.name, reads.mark.decode(), str(reads.marks),
        ]  # fmt: skip
        servers_s = load.cpu_s(system.processes)
        own_s = _children_cpu_s()
        output = await asyncio.to_thread(programs.run, command)
        servers_s = load.cpu_s(system.processes) - servers_s
        own_s = _children_cpu_s() - own_s
    responses, took_us, p50_us, p99_us, wrong, lost = map(int, output.splitlines()[-1].split())
    right = responses - wrong
    failures = [f"{wrong} wrong answers and {lost} lost requests"] if wrong or lost else []
    return Turn(
        per_s=1e6 * right / took_us, p50_ms=p50_us / 1000, p99_ms=p99_us / 1000, cpu_us=1e6 * servers_s / max(1, right),
        memory_mib=load.memory_bytes(system.processes) / 2**20, load_cores=1e6 * own_s / took_us,
        errors=warm_up.errors + wrong + lost, first_error=[*warm_up.failures, *failures, ""][0],
    )  # fmt: skip


def _children_cpu_s() -> float:
    used = resource.getrusage(resource.RUSAGE_CHILDREN)
    return used.ru_utime + used.ru_stime
