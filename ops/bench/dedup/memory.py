"""The peak memory of a deduplicating gateway, beside that of a plain one."""

import re
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from threading import Barrier

from blake3 import blake3

from chaos.cluster import process_trees
from ops.bench.dedup import zones
from ops.bench.dedup.backup import format_mib
from ops.bench.dedup.zones import HOME, PLAIN, STORE, WAIT_S, Zone
from ops.bench.targets import Cost, Figures
from ops.measure.stream_client import MIB

MORE_MIB_MAX = 256
RANDOM_TO_SIZE_MAX = 1.02


def _random_data(seed: int, size_mib: int) -> Iterator[bytes]:
    return (blake3(f"{seed} {number}".encode()).digest(MIB) for number in range(size_mib))


def _peak_bytes(zone: Zone) -> int:
    """Return the sum of the peak memory of the gateway's processes, or 0 on other systems than Linux."""
    files = (Path(f"/proc/{pid}/status") for pid in process_trees.family([zone.pid]))
    text = "".join(file.read_text(encoding="utf-8") for file in files if file.exists())
    return 1024 * sum(map(int, re.findall(r"VmHWM:\s+(\d+)", text)))


def _back_up_concurrently(zone: Zone, servers: int) -> None:
    """Upload a 1 MiB backup for all servers at once, then a 2 MiB backup, and then download the second."""
    barrier = Barrier(servers, timeout=WAIT_S)

    def back_up_server(number: int) -> None:
        for day in range(2):
            barrier.wait()
            image = zone.upload(_random_data(number, 1 + day), instance_uuid=f"server {number}")
        barrier.wait()
        zone.download(image, _random_data(number, 2))

    with ThreadPoolExecutor(servers) as threads:
        running = [threads.submit(back_up_server, number) for number in range(servers)]
        for future in running:
            future.add_done_callback(lambda ended: barrier.abort() if ended.exception() else None)
    if errors := {repr(future.exception()) for future in running if future.exception()}:
        raise RuntimeError(f"simultaneous backups failed: {sorted(errors)[:3]}")


async def measure(figures: Figures, large_mib: int, at_once: int) -> None:
    def measure_peaks(home: Zone, plain: Zone) -> None:
        def record_peaks(when: str) -> None:
            ours = _peak_bytes(home)
            theirs = _peak_bytes(plain)
            what = f"peak memory: {when}"
            limit = 1 + MORE_MIB_MAX * MIB / (theirs or 1)
            figures.add_costs(
                Cost(
                    what,
                    format_mib(ours),
                    f"a plain gateway, {format_mib(theirs)}",
                    ours / theirs if theirs else None,
                    limit,
                )
            )

        plain.upload(_random_data(0, large_mib // 10))
        for seed, size_mib in ((-1, large_mib // 10), (-2, large_mib)):
            before = home.stored_bytes()
            size = size_mib * MIB
            first = home.upload(_random_data(seed, size_mib), instance_uuid="one")
            stored = home.stored_bytes() - before
            home.collect([home.upload(_random_data(seed, size_mib // 4), instance_uuid="one")])
            home.download(first, _random_data(seed, size_mib))
            record_peaks(f"an image of {format_mib(size)}")
        figures.add_costs(
            Cost(
                "random data: stored",
                format_mib(stored),
                f"their size, {format_mib(size)}",
                stored / size,
                RANDOM_TO_SIZE_MAX,
            )
        )
        for zone in (home, plain):
            _back_up_concurrently(zone, at_once)
        record_peaks(f"{at_once} backups at once")

    await zones.run_in({HOME: [STORE], PLAIN: [STORE]}, measure_peaks)
