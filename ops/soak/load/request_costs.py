"""The CPU time of requests at two pairs of a peer and a gateway, whose clouds differ in size."""

from __future__ import annotations

import json
import random
import statistics
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from chaos.cluster.cluster import Cluster
from chaos.cluster.processes import until
from chaos.workloads.images_api import ImagesApi
from ops.measure.connections import Http, connect, expect, http_request
from ops.measure.driver import drive
from ops.soak import peers
from ops.soak.load.kept_backups import Cloud
from raftreg.protocol.wire import PREFIX

PEER = "a"
GATEWAY = "fra-1"
ZONE = "fra"
TURNS = 5
CLIENTS = 8
PAGE = 20
_DRAINED_MAX_S = 300.0
_NEW = {"name": "server-new", "disk_format": "qcow2", "container_format": "bare"}
_MARK = b'"server-'


@dataclass(frozen=True)
class Kind:
    """A request to `server`, of which a turn has `count`. `path` is filled with a random image and its owner."""

    server: str
    count: int
    path: str
    body: bytes = b""
    is_of_tenant: bool = False


KINDS = {
    "gateway GET": Kind(GATEWAY, 2000, "/v2/images/{uuid}"),
    "gateway first page": Kind(GATEWAY, 500, "/v2/images?limit={limit}", is_of_tenant=True),
    "gateway page after any image": Kind(GATEWAY, 150, "/v2/images?limit={limit}&marker={uuid}"),
    # The filter matches all images. It makes each query a new one, which no cache of pages can answer.
    "gateway page of any project": Kind(GATEWAY, 150, "/v2/images?limit={limit}&owner={owner}&size_max={huge}"),
    "registry GET": Kind(PEER, 1000, PREFIX + "/images/{uuid}"),
    "registry page of any project": Kind(PEER, 300, PREFIX + "/images?limit={limit}&owner={owner}"),
    "gateway create": Kind(GATEWAY, 300, "/v2/images", json.dumps(_NEW).encode(), is_of_tenant=True),
    "registry create": Kind(PEER, 400, PREFIX + "/images", json.dumps({"attributes": _NEW}).encode()),
}


@dataclass(frozen=True)
class Pair:
    """A peer and a gateway, and the cloud whose backups they hold."""

    cloud: Cloud
    cluster: Cluster


async def compare(small: Pair, large: Pair, say: Callable[[str], None]) -> dict[str, dict[str, float]]:
    """Return the median CPU time of each kind of request at both pairs, from alternating turns.

    Reads are measured a second time ("again"), when the kernel has the pages of their images in memory. Lists are then
    shorter by one, so that no cached response serves them.
    """
    found = {}
    for name, kind in KINDS.items():
        seed = random.getrandbits(32)  # a resumed run must not find the pages of the last one
        for title, limit in [(name, PAGE), (f"{name}, again", PAGE - 1)][: 1 if kind.body else 2]:
            turns = [
                [await _measure_turn(pair, kind, limit, seed + turn) for pair in (small, large)]
                for turn in range(TURNS)
            ]
            small_us, large_us = (statistics.median(both[side][0] for both in turns) for side in (0, 1))
            found[title] = {
                "small_us": round(small_us), "large_us": round(large_us), "ratio": round(large_us / small_us, 2),
                "disk_reads": round(statistics.median(both[1][1] for both in turns), 1),
            }  # fmt: skip
            say(f"{title}: {found[title]}")
    return found


async def _measure_turn(pair: Pair, kind: Kind, limit: int, seed: int) -> tuple[float, float]:
    """Return the server's CPU microseconds and the pages read from disk, per request. A create includes its drain."""
    cloud = pair.cloud
    cluster = pair.cluster
    wiring = pair.cluster.wiring
    headers = {"Content-Type": "application/json"}
    if kind.server == GATEWAY:
        headers["X-Auth-Token"] = wiring.token(GATEWAY) if kind.is_of_tenant else wiring.admin_token(GATEWAY)
        connections = await connect(Http, wiring.listen(f"images-{GATEWAY}"), None, CLIENTS)
    else:
        connections = await connect(Http, wiring.listen(f"api-{PEER}"), cluster.client_context(), CLIENTS)
    images = limit if "{limit}" in kind.path else 1

    async def send(connection: Http, place: int) -> None:
        path = kind.path.format(uuid=cloud.uuid(place), owner=cloud.owner(place), limit=limit, huge=2**40 + place)
        response = await connection.request(http_request("POST" if kind.body else "GET", path, headers, kind.body))
        expect(response.count(_MARK) == images, f"{images} images for {path}", response)

    places = random.Random(seed).choices(range(PAGE, cloud.images), k=kind.count)
    before = _usage(cluster, kind.server)
    try:
        await drive([partial(send, connection) for connection in connections], places)
    finally:
        for connection in connections:
            connection.close()
    if kind.body:
        await _wait_drained(cluster)
    after = _usage(cluster, kind.server)
    return (after[0] - before[0]) / 1000 / kind.count, (after[1] - before[1]) / kind.count


async def _wait_drained(cluster: Cluster) -> None:
    async with ImagesApi(cluster.zones[ZONE]) as api:

        async def is_empty() -> bool:
            return not (await peers.status_of(api))["queue_depth"]

        await until(is_empty, _DRAINED_MAX_S)


def _usage(cluster: Cluster, name: str) -> tuple[int, int]:
    """Return a process's CPU nanoseconds and major page faults. `Process.cpu_s` is too coarse for short turns."""
    identity = cluster.processes[name].identity
    assert identity is not None
    process = Path(f"/proc/{identity.pid}")
    used_ns = sum(int(file.read_bytes().split()[0]) for file in process.glob("task/*/schedstat"))
    return used_ns, int((process / "stat").read_bytes().rpartition(b")")[2].split()[9])
