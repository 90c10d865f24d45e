"""The requests to S3 that one delete causes in a group of three, with few backups and with ten times as many."""

import random
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from ops.bench.dedup import zones
from ops.bench.dedup.zones import HOME, STORE, Zone
from ops.bench.targets import Cost, Figures

MANY_TO_FEW_MAX = 1.5
_KEPT, _AT_ONCE = 5, 8
_LASTING_BYTES, _DAILY_BYTES = 64 << 10, 32 << 10


def _server(zone: Zone, number: int) -> str:
    """Upload the backups of one server; returns the oldest."""
    dice = random.Random(number)
    lasting, server = dice.randbytes(_LASTING_BYTES), f"server {number}"
    first, *_ = (zone.upload([lasting + dice.randbytes(_DAILY_BYTES)], instance_uuid=server) for _ in range(_KEPT))
    return first


def _requests(zone: Zone, image: str, *, changes_leader: bool = False) -> int:
    """From the delete, or the stop of the leader before it, until the sweep has ended."""
    before = zone.traffic
    stopped = zone.stop_leader() if changes_leader else None
    zone.collect([image])
    requests = (zone.traffic - before).requests
    print(f"    {dict(requests)}", flush=True)
    if stopped:
        zone.cluster.start_and_wait(stopped)
        zone.cluster.groups[HOME].wait_healthy()
    return requests.total()


async def measure(figures: Figures, backups: int) -> None:
    """`backups` is the larger number, and at least 150."""

    def sweeps(zone: Zone) -> None:
        many = backups // _KEPT
        few, found = many // 10, []
        for servers in (range(few), range(few, many)):
            with ThreadPoolExecutor(_AT_ONCE) as threads:
                oldest = list(threads.map(partial(_server, zone), servers))
            zone.settle()
            found.append([_requests(zone, oldest[turn], changes_leader=turn == 2) for turn in range(3)])
        titles = ("garbage collection after the uploads", "the same after one delete", "the same with a failover")
        for title, most, at_few, at_many in zip(titles, (None, MANY_TO_FEW_MAX, MANY_TO_FEW_MAX), *found, strict=True):
            what, compared = f"{many * _KEPT:,} backups: {title}", f"{few * _KEPT:,} backups, {at_few:,}"
            figures.add_costs(Cost(what, f"{at_many:,} requests", compared, at_many / at_few, most))

    await zones.run_in({HOME: [STORE]}, sweeps, in_s3=True, gateways=3)
