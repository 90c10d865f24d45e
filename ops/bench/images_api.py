"""The Images API under load: the same requests for a gateway and for Glance."""

from __future__ import annotations

import itertools
import json
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import replace

from chaos.checkout import commit
from chaos.cluster.cluster import Cluster
from chaos.cluster.processes import until
from chaos.workloads.images_api import ImagesApi
from ops.bench import load
from ops.bench.load import BLANK_UUID, LISTED, STORED, Reads, System, Work, new_uuid
from ops.measure.connections import Http, connect, expect, http_request
from ops.measure.stream_client import Server
from ops.soak import peers

NAME = "zonegw"
ZONE = "fra"
GATEWAY = "fra-1"
DRAINED_MAX_S = 180.0
# Each poll costs the gateway a request.
POLL_S = 0.05
# Several times as many as a gateway keeps responses or routes for.
_UNCACHED_URLS = 20_000
_BLANK = BLANK_UUID.encode()
_NAME = b'"nightly"'
_IMAGE = {
    "name": "nightly", "disk_format": "qcow2", "container_format": "bare", "visibility": "private",
    "image_type": "backup", "backup_type": "daily", "os_type": "linux",
}  # fmt: skip


class Requests:
    """Requests to the server at HOST:PORT, with the headers that identify the tenant."""

    def __init__(self, address: str, headers: Mapping[str, str]) -> None:
        self._address = address
        self.server = Server(f"http://{address}", headers)
        self._stored = [new_uuid() for _ in range(STORED)]
        self._to_read = itertools.cycle(self._stored)
        self._get = http_request("GET", f"/v2/images/{BLANK_UUID}", headers)
        self._list = http_request("GET", f"/v2/images?limit={LISTED}", headers)
        with_type = {**headers, "Content-Type": "application/json"}
        self._post = http_request("POST", "/v2/images", with_type, json.dumps(_IMAGE).encode())
        chosen = json.dumps({"id": BLANK_UUID, **_IMAGE})
        self._post_chosen = http_request("POST", "/v2/images", with_type, chosen.encode())

    @property
    def works(self) -> dict[Work, Callable[[Http], Awaitable[None]]]:
        return {load.GET: self.get, load.LIST: self.list_page, load.POST: self.post, load.POST_CHOSEN: self.post_chosen}

    @property
    def reads(self) -> dict[Work, Reads]:
        return {
            load.GET: Reads(self._address, [self._get.replace(_BLANK, uuid) for uuid in self._stored], _NAME),
            load.LIST: Reads(self._address, [self._list], _NAME, LISTED),
        }

    async def connect(self, count: int) -> list[Http]:
        return await connect(Http, self._address, None, count)

    async def create_images(self) -> None:
        """Create the images that are read."""
        (connection,) = await self.connect(1)
        for uuid in self._stored:
            await self.post_chosen(connection, uuid)
        connection.close()

    async def get(self, connection: Http) -> None:
        uuid = next(self._to_read)
        response = await connection.request(self._get.replace(_BLANK, uuid))
        expect(uuid in response, "the image", response)

    async def list_page(self, connection: Http) -> None:
        response = await connection.request(self._list)
        expect(response.count(_NAME) == LISTED, "a full page", response)

    async def post(self, connection: Http) -> None:
        response = await connection.request(self._post)
        expect(_NAME in response, "the new image", response)

    async def post_chosen(self, connection: Http, uuid: bytes | None = None) -> None:
        uuid = uuid or new_uuid()
        response = await connection.request(self._post_chosen.replace(_BLANK, uuid))
        expect(uuid in response, "the new image", response)


def _uncached(reads: Reads) -> Reads:
    """Return the same reads with an ignored parameter that makes each URL different, so that no cache serves them.

    In a busy zone, commits have that effect.
    """
    end = (b"&" if b"?" in reads.requests[0] else b"?") + b"deleted=%d HTTP/"
    numbered = zip(range(_UNCACHED_URLS), itertools.cycle(reads.requests))
    return replace(reads, requests=[request.replace(b" HTTP/", end % number) for number, request in numbered])


def _sender_of(reads: Reads) -> Callable[[Http], Awaitable[None]]:
    """Return a function that sends the next of these reads, and checks its response."""
    requests = itertools.cycle(reversed(reads.requests))  # a warm-up must not cache those with which wrk begins

    async def send(connection: Http) -> None:
        response = await connection.request(next(requests))
        expect(response.count(reads.mark) == reads.marks, "the images", response)

    return send


async def gateway(cluster: Cluster) -> System[Http]:
    """Create the images that reads use, and return the cluster's gateway as a System that includes the peers."""
    zone = cluster.zones[ZONE]
    requests = Requests(cluster.wiring.listen(f"images-{GATEWAY}"), {"X-Auth-Token": zone.token})

    async def settle() -> None:
        async with ImagesApi(zone) as api:

            async def is_drained() -> bool:
                return not (await peers.status_of(api))["queue_depth"]

            await until(is_drained, DRAINED_MAX_S, POLL_S)

    await requests.create_images()
    await settle()
    processes = list(cluster.processes.values())
    reads = requests.reads
    uncached = {load.GET_UNCACHED: _uncached(reads[load.GET]), load.LIST_UNCACHED: _uncached(reads[load.LIST])}
    works = requests.works | {work: _sender_of(work_reads) for work, work_reads in uncached.items()}
    return System(NAME, commit(), processes, requests.connect, works, settle, requests.server, reads | uncached)
