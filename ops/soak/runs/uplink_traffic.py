"""`uplink-traffic`: the traffic that N reads (10,000) and an upload cause on a zone's uplink.

The links to the registry count their bytes. An idle uplink carries heartbeats and the feed. Reads by the zone's clients
must cause no further request, and an upload of 1 GB almost no traffic.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
import time
import urllib.request
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass
from typing import Any

from chaos.cluster.cluster import Cluster, Zone
from chaos.cluster.processes import until
from chaos.cluster.tcp_proxy import Link
from chaos.workloads.images_api import OCTETS, ImagesApi
from ops.measure.driver import drive
from ops.soak import peers
from ops.soak.outcome import Outcome
from raftreg.credentials import certificates

READS = 10_000
CLIENTS = 8
UPLOAD_BYTES = 1 << 30
UPLOAD_MAX_BYTES = 100_000
ZONE = "fra"
GATEWAY = "fra-1"
OWN_BYTES = 64 << 10
IDLE_S = 30.0
# Requests that a gateway sends periodically, by the last part of the route.
_PERIODIC_ROUTES = ("heartbeat", "healthcheck", "changes", "zones")
# Periods are half a second to half a minute, so a window may contain a few more.
_EXTRA_REQUESTS_MAX = 10
_CHUNK = bytes(1 << 20)
_COUNTED = re.compile(r'^raftreg_http_requests_total\{route="([^"]*)",status="\d+"\} (\S+)', re.MULTILINE)


@dataclass
class Window:
    """The traffic on the uplink during a period."""

    seconds: float
    bytes: int
    requests: Counter[str]

    @property
    def periodic(self) -> int:
        return sum(count for route, count in self.requests.items() if _is_periodic(route))

    @property
    def others(self) -> dict[str, int]:
        return {route: count for route, count in self.requests.items() if not _is_periodic(route)}


def _is_periodic(route: str) -> bool:
    return route.rstrip("/").rpartition("/")[2] in _PERIODIC_ROUTES


class Uplink:
    """Counts bytes at the links, and requests at the registry."""

    def __init__(self, cluster: Cluster, links: Sequence[Link]) -> None:
        self._cluster = cluster
        self._links = links

    async def during(self, work: Any) -> Window:
        """Await `work`, and return the traffic meanwhile."""
        before = await self._read_counters()
        began = time.monotonic()
        await work
        seconds = time.monotonic() - began
        after = await self._read_counters()
        return Window(seconds, after[0] - before[0], after[1] - before[1])

    async def _read_counters(self) -> tuple[int, Counter[str]]:
        requests = await asyncio.gather(*(asyncio.to_thread(self._requests, peer) for peer in self._cluster.peers))
        return sum(link.carried_bytes for link in self._links), sum(requests, Counter())

    def _requests(self, peer: str) -> Counter[str]:
        """Return a peer's answered requests by route, without those for its metrics."""
        context = certificates.client_context(self._cluster.wiring.operator_tls())
        with urllib.request.urlopen(f"{self._cluster.url(peer)}/metrics", timeout=10, context=context) as response:
            counted: Counter[str] = Counter()
            for route, count in _COUNTED.findall(response.read().decode()):
                counted[route] += int(float(count)) if not route.endswith("/metrics") else 0
            return counted


async def run(reads: int = READS) -> Outcome:
    outcome = Outcome("uplink-traffic", {"reads": reads, "upload_mib": (UPLOAD_BYTES * reads // READS) >> 20})
    async with peers.running(gateways={GATEWAY: ZONE}, gateways_run=False) as cluster:
        upstreams = [cluster.wiring.listen(f"api-{peer}") for peer in cluster.peers]
        async with proxied(upstreams) as links:
            _route_through(cluster, links)
            await asyncio.to_thread(cluster.start_and_wait, GATEWAY)
            await _measure(outcome, Uplink(cluster, links), cluster.zones[ZONE])
            await asyncio.to_thread(cluster.stop_process, GATEWAY)
    return outcome


@contextlib.asynccontextmanager
async def proxied(upstreams: Sequence[str]) -> AsyncIterator[list[Link]]:
    """Yield a link of this process to each address. Each link counts the bytes that it carries."""
    links = [Link(upstream, upstream, "127.0.0.1:0") for upstream in upstreams]
    try:
        for link in links:
            await link.enable()
        yield links
    finally:
        for link in links:
            await link.disable()


def _route_through(cluster: Cluster, links: Sequence[Link]) -> None:
    """Make the gateway reach the registry through the links."""
    config = cluster.wiring.gateway_dir(GATEWAY) / "zonegw.toml"
    text = config.read_text(encoding="utf-8")
    for link in links:
        text = text.replace(f"https://{link.upstream}", f"https://{link.listen}")
    config.write_text(text, encoding="utf-8")


async def _measure(outcome: Outcome, uplink: Uplink, zone: Zone) -> None:
    async with ImagesApi(zone) as api:
        image = await _store_image(api, _chunks(OWN_BYTES))
        await _wait_drained(api)
        idle = await uplink.during(asyncio.sleep(IDLE_S))
        reading = await uplink.during(_read(api, image, outcome.figures["reads"]))
        uploading = await uplink.during(_upload(api, outcome.figures["upload_mib"] << 20))
    outcome.figures["idle_bytes_per_s"] = round(idle.bytes / idle.seconds)
    outcome.figures["idle_requests_per_s"] = round(idle.periodic / idle.seconds, 2)
    _check_reads(outcome, idle, reading)
    caused = round(uploading.bytes - idle.bytes / idle.seconds * uploading.seconds)
    outcome.figures |= {
        "upload_s": round(uploading.seconds, 1), "upload_uplink_bytes": uploading.bytes, "upload_caused_bytes": caused,
    }  # fmt: skip
    outcome.require(caused < UPLOAD_MAX_BYTES, f"the upload caused {caused} bytes of traffic on the uplink")


def _check_reads(outcome: Outcome, idle: Window, reading: Window) -> None:
    expected = idle.periodic / idle.seconds * reading.seconds
    outcome.figures |= {
        "read_s": round(reading.seconds, 1), "reads_per_s": round(outcome.figures["reads"] / reading.seconds),
        "read_requests_by_itself": reading.periodic, "read_requests_others": sum(reading.others.values()),
        "read_uplink_bytes": reading.bytes,
    }  # fmt: skip
    outcome.require(not reading.others, f"reads of the zone led to requests to the registry: {reading.others}")
    outcome.require(
        reading.periodic <= expected + _EXTRA_REQUESTS_MAX,
        f"{reading.periodic} requests reached the registry while the zone was read, instead of {expected:.0f}",
    )


async def _read(api: ImagesApi, image: str, reads: int) -> None:
    paths = (f"/v2/images/{image}", "/v2/images?limit=20", f"/v2/images/{image}/file")
    await drive([lambda number: api.expect(200, "GET", paths[number % len(paths)])] * CLIENTS, range(reads))


async def _upload(api: ImagesApi, size: int) -> None:
    await _store_image(api, _chunks(size))
    await _wait_drained(api)


async def _store_image(api: ImagesApi, data: AsyncIterator[bytes]) -> str:
    body = {"name": "data", "disk_format": "raw", "container_format": "bare"}
    image = str((await api.expect(201, "POST", "/v2/images", json=body)).document()["id"])
    await api.expect(204, "PUT", f"/v2/images/{image}/file", data=data, headers=OCTETS, timeout=None)
    return image


async def _chunks(size: int) -> AsyncIterator[bytes]:
    while size > 0:
        yield _CHUNK[:size]
        size -= len(_CHUNK)


async def _wait_drained(api: ImagesApi) -> None:
    async def is_drained() -> bool:
        return not (await api.status())["queue_depth"]

    await until(is_drained, 60)
