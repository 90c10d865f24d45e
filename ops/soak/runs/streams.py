"""`streams`: the throughput and memory of a gateway for image data. N is the size of the large image in GB (10).

One gateway runs without a registry on the real disk. Each round compares three ways: a loop writes, syncs and reads
files; a minimal HTTP server drops and sends the same bytes; the gateway stores and sends them as an image. The target
is a share of the slower one of the first two. Files are removed from the page cache before they are read. At the end,
one large image shows the memory use. The CPU time per GiB is reported too, because it depends less on the
machine.
"""

from __future__ import annotations

import asyncio
import os
import shutil
import statistics
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from chaos.checkout import RUN_DIR
from chaos.cluster.ports import Reservation
from chaos.cluster.processes import Process
from ops.measure import bare_server
from ops.measure.stream_client import MIB, KnownBytes, Server
from ops.soak import servers
from ops.soak.outcome import Outcome

LARGE_GB = 10
ROUNDS = 5
ROUND_MIB = 512
SHARE_MIN = 0.7
GROWTH_MAX_MIB = 64
_SINKS = ("upload", "download")


class Testbed:
    """The three things that are compared: the file system, a bare HTTP server and a gateway.

    Transfers return seconds.
    """

    def __init__(self, base: Path, known: KnownBytes, gateway: str, bare: str) -> None:
        self.base = base
        self.known = known
        self.gateway = Server(gateway)
        self.bare = Server(bare)
        self.file = base / bare_server.FILE

    # The file system alone.

    def write(self, mib: int) -> float:
        began = time.monotonic()
        with self.file.open("wb", buffering=0) as file:
            for chunk in self.known.chunks(mib):
                file.write(chunk)
            os.fsync(file.fileno())
        return time.monotonic() - began

    def read(self, mib: int) -> float:
        evict_from_cache(self.file)
        began = time.monotonic()
        with self.file.open("rb", buffering=0) as file:
            for chunk in self.known.chunks(mib):
                if file.read(MIB) != chunk:
                    raise RuntimeError("the disk gave back other bytes")
        return time.monotonic() - began

    # Bare HTTP.

    def drop(self, mib: int) -> float:
        return self.bare.upload("/", self.known, mib)

    def send(self, mib: int) -> float:
        evict_from_cache(self.file)
        return self.bare.download("/", self.known, mib)

    # The gateway.

    def store(self, mib: int) -> tuple[str, float]:
        """Create and upload an image, and return its path and the seconds."""
        image = self.gateway.create()
        took = self.gateway.upload(f"{image}/file", self.known, mib)
        self.gateway.check(image, self.known, mib)
        return image, took

    def fetch(self, image: str, mib: int) -> float:
        for file in (self.base / "data" / "data").glob("??/*"):
            evict_from_cache(file)
        return self.gateway.download(f"{image}/file", self.known, mib)

    def delete(self, image: str) -> None:
        self.gateway.request("DELETE", image)


def evict_from_cache(path: Path) -> None:
    """Remove a file from the page cache."""
    handle = os.open(path, os.O_RDONLY)
    try:
        os.fsync(handle)
        os.posix_fadvise(handle, 0, 0, os.POSIX_FADV_DONTNEED)
    finally:
        os.close(handle)


async def run(large_gb: int = LARGE_GB) -> Outcome:
    return await asyncio.to_thread(_run, large_gb)


def _run(large_gb: int) -> Outcome:
    outcome = Outcome("streams", {"large_gb": large_gb, "round_mib": ROUND_MIB, "rounds": ROUNDS})
    base = RUN_DIR / "soak" / "streams"
    shutil.rmtree(base, ignore_errors=True)
    base.mkdir(parents=True)
    try:
        with _processes(base) as (testbed, gateway, bare):
            _measure_rounds(outcome, testbed, gateway, bare)
            _measure_large_image(outcome, testbed, gateway, large_gb * 1024)
    finally:
        shutil.rmtree(base)
    return outcome


@contextmanager
def _processes(base: Path) -> Iterator[tuple[Testbed, Process, Process]]:
    known = KnownBytes(base)
    port = Reservation()
    serving = servers.serving(base, "bare", port, bare_server.__name__, port.port, base)
    with servers.gateway(base) as (gateway_url, gateway), serving as (bare_url, bare):
        yield Testbed(base, known, gateway_url, bare_url), gateway, bare


def _measure_rounds(outcome: Outcome, testbed: Testbed, gateway: Process, bare: Process) -> None:
    """Measure all transfers ROUNDS times. Each is compared within its round, because disk and machine vary in speed."""
    took: dict[str, list[float]] = {name: [] for name in ("write", "read", "drop", "send", "upload", "download")}
    spent: dict[str, list[float]] = {name: [] for name in ("drop", "send", "upload", "download")}
    for _ in range(ROUNDS):
        took["write"].append(testbed.write(ROUND_MIB))
        with _recording_cpu(bare, spent["drop"]):
            took["drop"].append(testbed.drop(ROUND_MIB))
        with _recording_cpu(gateway, spent["upload"]):
            image, seconds = testbed.store(ROUND_MIB)
        took["upload"].append(seconds)
        took["read"].append(testbed.read(ROUND_MIB))
        with _recording_cpu(bare, spent["send"]):
            took["send"].append(testbed.send(ROUND_MIB))
        with _recording_cpu(gateway, spent["download"]):
            took["download"].append(testbed.fetch(image, ROUND_MIB))
        testbed.delete(image)
    _report(outcome, took, spent)


@contextmanager
def _recording_cpu(process: Process, seconds: list[float]) -> Iterator[None]:
    """Record the CPU time of a process during the block."""
    before = process.cpu_s
    yield
    seconds.append(process.cpu_s - before)


def _report(outcome: Outcome, took: dict[str, list[float]], spent: dict[str, list[float]]) -> None:
    for name, seconds in took.items():
        outcome.figures[f"{name}_mib_per_s"] = round(ROUND_MIB / statistics.median(seconds))
    for name, seconds in spent.items():
        outcome.figures[f"{name}_processor_s_per_gib"] = round(statistics.median(seconds) * 1024 / ROUND_MIB, 2)
    for name, bare in (("upload", ("write", "drop")), ("download", ("read", "send"))):
        slower = [max(pair) for pair in zip(*(took[other] for other in bare), strict=True)]
        share = statistics.median(least / own for least, own in zip(slower, took[name], strict=True))
        outcome.figures[f"{name}_share"] = round(share, 2)
        outcome.within(share >= SHARE_MIN, f"the {name} reaches {share:.2f} of the slower of {' and '.join(bare)}")


def _measure_large_image(outcome: Outcome, testbed: Testbed, gateway: Process, mib: int) -> None:
    image, _ = testbed.store(64)  # buffers that the first transfer allocates
    testbed.fetch(image, 64)
    testbed.delete(image)
    memory = Memory(gateway)
    image, took = testbed.store(mib)
    outcome.figures["large_upload_mib_per_s"] = round(mib / took)
    outcome.figures["large_upload_growth_mib"] = memory.grown_mib()
    memory = Memory(gateway)
    took = testbed.fetch(image, mib)
    outcome.figures["large_download_mib_per_s"] = round(mib / took)
    outcome.figures["large_download_growth_mib"] = memory.grown_mib()
    testbed.delete(image)
    for name in _SINKS:
        grown = outcome.figures[f"large_{name}_growth_mib"]
        outcome.require(grown < GROWTH_MAX_MIB, f"the gateway grew by {grown} MiB in a large {name}")


class Memory:
    """The growth of a process's resident memory from now to its peak."""

    def __init__(self, process: Process) -> None:
        if process.identity is None:
            raise RuntimeError(process.ending())
        self._directory = Path("/proc") / str(process.identity.pid)
        (self._directory / "clear_refs").write_text("5", encoding="ascii")  # reset the peak
        self._before = self._kib("VmRSS")

    def _kib(self, name: str) -> int:
        lines = (self._directory / "status").read_text(encoding="ascii").splitlines()
        return next(int(line.split()[1]) for line in lines if line.startswith(f"{name}:"))

    def grown_mib(self) -> int:
        return (self._kib("VmHWM") - self._before) // 1024
