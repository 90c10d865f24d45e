"""The requests to S3 that one delete causes in a group of three, with few backups and with ten times as many."""

import random
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from ops.bench.dedup import zones
from ops.bench.dedup.zones import HOME, STORE, Zone
from ops.bench.targets import Cost, Figures

MANY_TO_FEW_MAX = 1.5
_KEPT = 5
_AT_ONCE = 8
_LASTING_BYTES = 64 << 10
_DAILY_BYTES = 32 << 10


def _back_up_server(zone: Zone, number: int) -> str:
    """Upload the backups of one server, and return the path of the oldest."""
    chance = random.Random(number)
    lasting = chance.randbytes(_LASTING_BYTES)
    server = f"server {number}"
    first, *_ = (zone.upload([lasting + chance.randbytes(_DAILY_BYTES)], instance_uuid=server) for _ in range(_KEPT))
    return first


def _count_delete_requests(zone: Zone, image: str, *, changes_leader: bool = False) -> int:
    """Delete an image, and return the number of S3 requests until garbage collection has ended.

    With `changes_leader`, the leader is stopped first, and the failover's requests count too.
    """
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
    """Measure garbage collection with `backups` backups, at least 150, and with a tenth as many."""

    def measure_collections(zone: Zone) -> None:
        many = backups // _KEPT
        few = many // 10
        found = []
        for servers in (range(few), range(few, many)):
            with ThreadPoolExecutor(_AT_ONCE) as threads:
                oldest = list(threads.map(partial(_back_up_server, zone), servers))
            zone.settle()
            found.append([_count_delete_requests(zone, oldest[turn], changes_leader=turn == 2) for turn in range(3)])
        titles = ("garbage collection after the uploads", "the same after one delete", "the same with a failover")
        for title, limit, at_few, at_many in zip(titles, (None, MANY_TO_FEW_MAX, MANY_TO_FEW_MAX), *found, strict=True):
            what = f"{many * _KEPT:,} backups: {title}"
            compared = f"{few * _KEPT:,} backups, {at_few:,}"
            figures.add_costs(Cost(what, f"{at_many:,} requests", compared, at_many / at_few, limit))

    await zones.run_in({HOME: [STORE]}, measure_collections, in_s3=True, gateways=3)
