"""The size of the part `dedup`, and its works. Each work starts its own zones."""

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass

from ops.bench.dedup import ageing, debian, memory, night, rollout, series, sweep, volume
from ops.bench.targets import Figures


@dataclass(frozen=True)
class Size:
    """The size of the part `dedup`. With `days=0`, the works that need real Debian disks run only if they are named."""

    disk_mib: int = 1024
    turns: int = 3
    backups: int = 3000
    days: int = debian.WEEK
    compression: str = "zlib"
    large_mib: int = 3600
    at_once: int = 300
    nights: int = 365


QUICK = Size(disk_mib=64, turns=1, backups=150, days=0, large_mib=240, at_once=30, nights=50)


async def _series(figures: Figures, size: Size) -> None:
    await series.measure(figures, await asyncio.to_thread(debian.disks, size.days), size.days or 2)


async def _compression(figures: Figures, size: Size) -> None:
    await series.measure_compression(figures, await asyncio.to_thread(debian.disks, size.days), size.compression)


async def _rollout(_figures: Figures, size: Size) -> None:
    await rollout.measure(await asyncio.to_thread(debian.builds), size.compression)


WORKS: dict[str, Callable[[Figures, Size], Awaitable[None]]] = {
    "series": _series,
    "compression": _compression,
    "rollout": _rollout,
    "night": lambda figures, size: night.measure(figures, size.disk_mib, size.turns),
    "volume": lambda figures, size: volume.measure(figures, size.disk_mib),
    "sweep": lambda figures, size: sweep.measure(figures, size.backups),
    "memory": lambda figures, size: memory.measure(figures, size.large_mib, size.at_once),
    "ageing": lambda figures, size: ageing.measure(figures, size.disk_mib // 4, size.nights),
}


async def measure(figures: Figures, size: Size, works: Sequence[str]) -> None:
    """Run the named works, or else all but `ageing`. A work's error is recorded, and the other works still run."""
    for name, work in WORKS.items():
        if name not in works if works else not size.days and work in (_series, _compression, _rollout):
            continue
        if name == "ageing" and not works:
            continue
        print(f"  {name} ...", flush=True)
        began = time.monotonic()
        try:
            with figures.unless_missing(f"the work {name}"):
                await work(figures, size)
        except (RuntimeError, OSError) as error:
            figures.problems.append(f"the work {name} ended early: {type(error).__name__}: {error}")
        print(f"  {name} took {time.monotonic() - began:.0f} s", flush=True)
