"""`group-speed`: a zone of three gateways against a zone of one, in turns in the same run, without a balancer.

Reads: each gateway gets the same number of busy connections. With a core for each gateway, a zone serves as many reads
as its busiest process allows, so the ratio is computed from CPU time per request. Target: 2.5 times.
Three busy processes that share fewer cores need more time for the same work, whether they are a group or not. So three
single gateways are loaded at once too: `reads_ratio_computed` compares with them, `reads_ratio_against_lone` with one
that has the machine to itself.

Creates: N (300) at each gateway, one at a time. Target: the median of the group, whose requests are spread over its
gateways as by a balancer, is at most twice that of the single gateway. All share this machine's disk and cores.
"""

from __future__ import annotations

import asyncio
import statistics
from collections import Counter
from contextlib import AsyncExitStack
from functools import partial
from urllib.parse import urlsplit

from chaos.cluster.cluster import Cluster, Zone
from chaos.workloads.images_api import ImagesApi
from ops.measure.connections import Http, connect, http_request
from ops.measure.driver import drive, in_turns, lasting
from ops.soak import peers
from ops.soak.outcome import Outcome

CREATES = 300
READS_RATIO_MIN = 2.5
CREATE_RATIO_MAX = 2.0
CONNECTIONS = 64
ROUNDS = 3
# Long enough that opening the connections doesn't count.
ROUND_S = 8.0
# Between two creates, in which the first one is sent to the registry.
_GAP_S = 0.025
SINGLES = {"ams-1": "ams", "lon-1": "lon", "par-1": "par"}
SINGLE = "ams-1"
GROUP = "fra"


async def run(count: int = CREATES) -> Outcome:
    outcome = Outcome("group-speed")
    async with (
        peers.running(peers=("a",), gateways=SINGLES | {"fra-1": GROUP}, groups={GROUP: 3}) as cluster,
        AsyncExitStack() as clients,
    ):
        group = cluster.groups[GROUP]
        token = cluster.zones[GROUP].token
        zones = {name: cluster.zones[zone] for name, zone in SINGLES.items()}
        zones |= {peer: Zone(group.url(peer), token) for peer in group.peers}
        apis = {name: await clients.enter_async_context(ImagesApi(zone)) for name, zone in zones.items()}
        leader = await asyncio.to_thread(group.wait_leader)
        await _compare_creates({name: apis[name] for name in (SINGLE, *group.peers)}, leader, count, outcome)
        images = {name: await _create(api) for name, api in apis.items()}
        await _compare_reads(cluster, zones, images, outcome)
    return outcome


async def _create(api: ImagesApi) -> str:
    return str((await api.expect(201, "POST", "/v2/images", json={"name": "backup"})).document()["id"])


async def _compare_creates(apis: dict[str, ImagesApi], leader: str, count: int, outcome: Outcome) -> None:
    took = await in_turns({name: partial(_create, api) for name, api in apis.items()}, count, _GAP_S)
    followers = [seconds for name in apis if name not in (SINGLE, leader) for seconds in took[name]]
    sides = {"single": took[SINGLE], "leader": took[leader], "follower": followers, "group": took[leader] + followers}
    p50_ms = {side: statistics.median(seconds) * 1000 for side, seconds in sides.items()}
    ratio = p50_ms["group"] / p50_ms["single"]
    outcome.figures |= {f"create_{side}_ms": round(ms, 2) for side, ms in p50_ms.items()}
    outcome.figures |= {"create_ratio_at_leader": round(p50_ms["leader"] / p50_ms["single"], 2)}
    outcome.figures |= {"create_ratio": round(ratio, 2)}
    outcome.within(ratio <= CREATE_RATIO_MAX, f"a create in the group took {ratio:.2f} times as long")


async def _compare_reads(cluster: Cluster, zones: dict[str, Zone], images: dict[str, str], outcome: Outcome) -> None:
    sides = {"lone": [SINGLE], "singles": list(SINGLES), "group": list(cluster.groups[GROUP].peers)}
    answered: Counter[str] = Counter()
    cpu_s: dict[str, dict[str, float]] = {side: dict.fromkeys(names, 0.0) for side, names in sides.items()}
    for _ in range(ROUNDS):
        for side, names in sides.items():
            before = {name: cluster.processes[name].cpu_s for name in names}
            answered[side] += sum(await asyncio.gather(*(_read(zones[name], images[name]) for name in names)))
            for name in names:
                cpu_s[side][name] += cluster.processes[name].cpu_s - before[name]
    read_us = {side: sum(cpu_s[side].values()) / answered[side] * 1e6 for side in sides}
    # What the leader does for the reads of the others is in its time.
    busiest_us = max(cpu_s["group"].values()) / answered["group"] * 1e6
    ratio = read_us["singles"] / busiest_us
    outcome.figures |= {f"read_cpu_{side}_us": round(us) for side, us in read_us.items()} | {
        "reads_ratio_computed": round(ratio, 2), "reads_ratio_against_lone": round(read_us["lone"] / busiest_us, 2),
        "reads_ratio_here": round(answered["group"] / answered["lone"], 2),
    }  # fmt: skip
    outcome.within(ratio >= READS_RATIO_MIN, f"three gateways serve only {ratio:.2f} times the reads of one")


async def _read(zone: Zone, uuid: str) -> int:
    """Read one image again and again, and return how often.

    A library's client would need more time than the gateway.
    """
    request = http_request("GET", f"/v2/images/{uuid}", {"X-Auth-Token": zone.token})
    connections = await connect(Http, urlsplit(zone.url).netloc, None, CONNECTIONS)
    try:
        return await drive([connection.request for connection in connections], (request for _ in lasting(ROUND_S)))
    finally:
        for connection in connections:
            connection.close()
