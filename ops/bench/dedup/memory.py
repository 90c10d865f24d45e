"""The peak memory of a deduplicating gateway, beside that of a plain one."""

import re
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from threading import Barrier

from blake3 import blake3

from chaos.cluster import process_trees
from ops.bench.dedup import zones
from ops.bench.dedup.backup import mib
from ops.bench.dedup.zones import HOME, PLAIN, STORE, WAIT_S, Zone
from ops.bench.targets import Cost, Figures
from ops.measure.stream_client import MIB

MORE_MIB_MAX, RANDOM_TO_SIZE_MAX = 256, 1.02


def _noise(seed: int, size_mib: int) -> Iterator[bytes]:
    return (blake3(f"{seed} {number}".encode()).digest(MIB) for number in range(size_mib))


def _peak_bytes(zone: Zone) -> int:
    """The sum of the peaks of the gateway's processes; 0 on other systems than Linux."""
    files = (Path(f"/proc/{pid}/status") for pid in process_trees.family([zone.pid]))
    text = "".join(file.read_text(encoding="utf-8") for file in files if file.exists())
    return 1024 * sum(map(int, re.findall(r"VmHWM:\s+(\d+)", text)))


def _at_once(zone: Zone, servers: int) -> None:
    """Many servers send a backup of 1 MiB at once, then one of 2 MiB, and then download it."""
    together = Barrier(servers, timeout=WAIT_S)

    def server(number: int) -> None:
        for day in range(2):
            together.wait()
            image = zone.upload(_noise(number, 1 + day), instance_uuid=f"server {number}")
        together.wait()
        zone.download(image, _noise(number, 2))

    with ThreadPoolExecutor(servers) as threads:
        running = [threads.submit(server, number) for number in range(servers)]
        for one in running:
            one.add_done_callback(lambda ended: together.abort() if ended.exception() else None)
    if errors := {repr(one.exception()) for one in running if one.exception()}:
        raise RuntimeError(f"simultaneous backups failed: {sorted(errors)[:3]}")


async def measure(figures: Figures, large_mib: int, at_once: int) -> None:
    def peaks(home: Zone, plain: Zone) -> None:
        def note(when: str) -> None:
            ours, theirs = _peak_bytes(home), _peak_bytes(plain)
            what, most = f"peak memory: {when}", 1 + MORE_MIB_MAX * MIB / (theirs or 1)
            figures.add_costs(
                Cost(what, mib(ours), f"a plain gateway, {mib(theirs)}", ours / theirs if theirs else None, most)
            )

        plain.upload(_noise(0, large_mib // 10))
        for seed, size_mib in ((-1, large_mib // 10), (-2, large_mib)):
            before, size = home.stored(), size_mib * MIB
            first = home.upload(_noise(seed, size_mib), instance_uuid="one")
            stored = home.stored() - before
            home.collect([home.upload(_noise(seed, size_mib // 4), instance_uuid="one")])
            home.download(first, _noise(seed, size_mib))
            note(f"an image of {mib(size)}")
        figures.add_costs(
            Cost("random data: stored", mib(stored), f"their size, {mib(size)}", stored / size, RANDOM_TO_SIZE_MAX)
        )
        for zone in (home, plain):
            _at_once(zone, at_once)
        note(f"{at_once} backups at once")

    await zones.run_in({HOME: [STORE], PLAIN: [STORE]}, peaks)
