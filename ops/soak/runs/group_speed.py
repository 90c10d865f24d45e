"""`group-speed`: a zone of three gateways against a zone of one in the same run, without a balancer.

Reads: each gateway gets the same number of busy connections. With a core for each gateway, a zone serves as many reads
as its busiest process allows, so the ratio is computed from processor time per request. Target: 2.5 times.
That time is taken while all four gateways are busy: on shared cores it rises with the number of running processes.

Creates: N (300) at each gateway, one at a time. Target: the median of the group, whose requests are spread over its
gateways as by a balancer, is at most twice that of the single gateway. All share this machine's disk and cores.
"""

from __future__ import annotations

import asyncio
import statistics
import time
from collections import Counter, defaultdict
from contextlib import AsyncExitStack
from urllib.parse import urlsplit

from chaos.cluster.cluster import Cluster, Zone
from chaos.workloads.images_api import ImagesApi
from ops.soak import peers
from ops.soak.outcome import Outcome

CREATES = 300
READS_RATIO_MIN, CREATE_RATIO_MAX = 2.5, 2.0
CONNECTIONS = 64
ROUNDS, ROUND_S = 5, 2.0
# Between two creates, in which the first one is sent to the registry.
_GAP_S = 0.025
SINGLE, GROUP = "ams-1", "fra"


async def run(count: int = CREATES) -> Outcome:
    outcome = Outcome("group-speed")
    async with (
        peers.running(peers=("a",), gateways={SINGLE: "ams", "fra-1": GROUP}, groups={GROUP: 3}) as cluster,
        AsyncExitStack() as clients,
    ):
        group, token = cluster.groups[GROUP], cluster.zones[GROUP].token
        zones = {SINGLE: cluster.zones["ams"]} | {peer: Zone(group.url(peer), token) for peer in group.peers}
        apis = {name: await clients.enter_async_context(ImagesApi(zone)) for name, zone in zones.items()}
        leader = await asyncio.to_thread(group.wait_leader)
        images = await _creates(apis, leader, count, outcome)
        await _reads(cluster, zones, images, outcome)
    return outcome


async def _creates(apis: dict[str, ImagesApi], leader: str, count: int, outcome: Outcome) -> dict[str, str]:
    """Returns an image of each gateway."""
    took: dict[str, list[float]] = defaultdict(list)
    images = {}
    for _ in range(count):
        for name, api in apis.items():
            began = time.perf_counter()
            answer = await api.expect(201, "POST", "/v2/images", json={"name": "backup"})
            took[name].append(time.perf_counter() - began)
            images[name] = answer.document()["id"]
            await asyncio.sleep(_GAP_S)
    followers = [seconds for name in apis if name not in (SINGLE, leader) for seconds in took[name]]
    sides = {"single": took[SINGLE], "leader": took[leader], "follower": followers, "group": took[leader] + followers}
    p50_ms = {side: statistics.median(seconds) * 1000 for side, seconds in sides.items()}
    ratio = p50_ms["group"] / p50_ms["single"]
    outcome.figures |= {f"create_{side}_ms": round(ms, 2) for side, ms in p50_ms.items()}
    outcome.figures |= {"create_ratio_at_leader": round(p50_ms["leader"] / p50_ms["single"], 2)}
    outcome.figures |= {"create_ratio": round(ratio, 2)}
    outcome.within(ratio <= CREATE_RATIO_MAX, f"a create in the group took {ratio:.2f} times as long")
    return images


async def _reads(cluster: Cluster, zones: dict[str, Zone], images: dict[str, str], outcome: Outcome) -> None:
    group = cluster.groups[GROUP].peers
    phases = {"single": [SINGLE], "group": group, "together": [SINGLE, *group]}
    answered: Counter[tuple[str, str]] = Counter()
    cpu_s: dict[tuple[str, str], float] = defaultdict(float)

    async def load(phase: str, name: str, ends: float) -> None:
        before = cluster.processes[name].cpu_s
        counts = await asyncio.gather(*(_read(zones[name], images[name], ends) for _ in range(CONNECTIONS)))
        answered[phase, name] += sum(counts)
        cpu_s[phase, name] += cluster.processes[name].cpu_s - before

    for _ in range(ROUNDS):
        for phase, names in phases.items():
            ends = time.monotonic() + ROUND_S
            await asyncio.gather(*(load(phase, name, ends) for name in names))

    def cost_us(phase: str, names: list[str]) -> float:
        """Of the dearest gateway: the leader also works for the reads of the others."""
        return max(cpu_s[phase, name] / answered[phase, name] for name in names) * 1e6

    single_us, group_us = cost_us("together", [SINGLE]), cost_us("together", group)
    ratio = len(group) * single_us / group_us
    outcome.figures |= {
        "read_cpu_single_us": round(single_us), "read_cpu_group_us": round(group_us), "reads_ratio": round(ratio, 2),
        "reads_ratio_from_turns": round(len(group) * cost_us("single", [SINGLE]) / cost_us("group", group), 2),
        "reads_ratio_on_this_machine": round(sum(answered["group", n] for n in group) / answered["single", SINGLE], 2),
    }  # fmt: skip
    outcome.within(ratio >= READS_RATIO_MIN, f"three gateways serve only {ratio:.2f} times the reads of one")


async def _read(zone: Zone, uuid: str, ends: float) -> int:
    """Read one image again and again; returns how often. A library's client would need more time than the gateway."""
    url, count = urlsplit(zone.url), 0
    request = f"GET /v2/images/{uuid} HTTP/1.1\r\nHost: {url.netloc}\r\nX-Auth-Token: {zone.token}\r\n\r\n".encode()
    reader, writer = await asyncio.open_connection(url.hostname, url.port)
    try:
        while time.monotonic() < ends:
            writer.write(request)
            head = await reader.readuntil(b"\r\n\r\n")
            if not head.startswith(b"HTTP/1.1 200"):
                raise RuntimeError(f"a read failed: {head[:40]!r}")
            await reader.readexactly(int(head.partition(b"Content-Length: ")[2].partition(b"\r")[0]))
            count += 1
    finally:
        writer.close()
    return count
