"""A year of one server's nightly backups and their copies: what its last weeks cost, against its first week."""

import asyncio
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from pathlib import Path
from statistics import fmean
from typing import NamedTuple

from ops.bench.dedup import night, server_year
from ops.bench.dedup.backup import format_mib
from ops.bench.dedup.nights import KEPT, Night, Zone
from ops.bench.dedup.s3 import Traffic
from ops.bench.dedup.zones import pieces_of
from ops.bench.targets import Cost, Figures, rounded

AGED_TO_YOUNG_MAX = 2
# Merges come in cycles of several weeks, so the aged figures are the mean of this many last nights.
_AGED_NIGHTS = 35
_WEEK = 7


class Costs(NamedTuple):
    """The costs of one night in both zones. `restore` is empty for the nights between the first and the last weeks."""

    image_bytes: int
    home: Night
    other: Night
    fetched_bytes: int
    restore: Traffic

    @property
    def total(self) -> Traffic:
        """The traffic of the upload, its copy, and garbage collection in both zones."""
        return self.home.backup + self.home.collection + self.other.backup + self.other.collection


async def run_nights(directory: Path, disks: Iterator[list[bytes]], count: int) -> list[Costs]:
    """Back up and copy the first of `disks`, and then `count` further ones. Return the costs of each night."""
    costs = []
    with closing(Zone("home", directory)) as home, closing(Zone("other", directory)) as other:
        for number in range(count + 1):
            disk = await asyncio.to_thread(next, disks)
            written = await home.back_up(disk)
            await other.copy_from(home, written)
            restore = Traffic()
            if number <= _WEEK or number > count - _AGED_NIGHTS:
                restore = await other.restore(disk)
            costs.append(Costs(written.size, home.nights[-1], other.nights[-1], other.fetched_bytes[-1], restore))
        await home.restore(disk)
    return costs


def compare(title: str, costs: Sequence[Costs]) -> list[Cost]:
    """Return the rows that compare the last nights with the first week, and with the first week of rotation."""
    first_week = costs[1 : 1 + _WEEK]
    rotating = costs[KEPT : KEPT + _WEEK]

    def row(
        what: str,
        figure: Callable[[Costs], float],
        shown: Callable[[float], str] = rounded,
        limit: float | None = None,
        young: Sequence[Costs] = first_week,
    ) -> Cost:
        aged_mean = fmean(map(figure, costs[-_AGED_NIGHTS:]))
        young_mean = fmean(map(figure, young))
        when = "first week" if young is first_week else "first week of deletes"
        return Cost(f"{title}: {what}", shown(aged_mean), f"{when}, {shown(young_mean)}", aged_mean / young_mean, limit)

    limit = AGED_TO_YOUNG_MAX
    return [
        row("image", lambda cost: cost.image_bytes, format_mib),
        row("requests of the upload", lambda cost: cost.home.backup.requests.total(), limit=limit),
        row("requests of the copy", lambda cost: cost.other.backup.requests.total(), limit=limit),
        row("requests of a restore", lambda cost: cost.restore.requests.total(), limit=limit),
        row("all requests of a night", lambda cost: cost.total.requests.total(), limit=limit, young=rotating),
        row("the same, against the first week", lambda cost: cost.total.requests.total()),
        row("read in a night", lambda cost: cost.total.read_bytes, format_mib),
        row("written in a night", lambda cost: cost.total.written_bytes, format_mib),
        row("new chunks on the WAN", lambda cost: cost.fetched_bytes, format_mib),
        row("stored in each zone", lambda cost: cost.home.stored_bytes, format_mib, young=rotating),
    ]


async def measure(figures: Figures, size_mib: int, count: int) -> None:
    """Measure `count` nights with random changes of a disk of `size_mib`, and with a real server."""
    with tempfile.TemporaryDirectory() as directory:
        figures.add_costs(*compare("1 % changed", await run_nights(Path(directory), night.disks(size_mib), count)))
    with tempfile.TemporaryDirectory() as directory:
        disks = (list(pieces_of(snapshot)) for snapshot in server_year.snapshots(Path(directory)))
        figures.add_costs(*compare("database server", await run_nights(Path(directory), disks, count)))
