"""The registry under load: requests in msgpack to the leader, with mutual TLS."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from collections.abc import AsyncIterator
from typing import Any, TypeVar

import msgspec

from chaos.checkout import commit
from chaos.cluster.cluster import Cluster
from ops.bench import load
from ops.bench.load import BATCH, BLANK_UUID, STORED, Numbers, System, new_uuid
from ops.measure.connections import Http, WrongResponse, connect, expect, http_request
from raftreg.client.arguments import NewImage
from raftreg.protocol import wire

NAME = "raftreg"
_BLANK = BLANK_UUID.encode()
IMAGE: NewImage = {
    "uuid": BLANK_UUID,
    "attributes": {"name": "bench image", "disk_format": "qcow2", "container_format": "bare", "owner": "bench"},
    "properties": {"os_type": "linux"},
}
T = TypeVar("T")


class _Created(msgspec.Struct):
    number: int


class _Result(msgspec.Struct):
    ok: _Created


class _Results(msgspec.Struct):
    results: list[_Result]


class _Ids(msgspec.Struct):
    first: int


def _request(method: str, path: str, body: Any = None, **headers: str) -> bytes:
    types = {"Accept": wire.MSGPACK} | ({} if body is None else {"Content-Type": wire.MSGPACK})
    return http_request(method, wire.PREFIX + path, types | headers, b"" if body is None else wire.pack(body))


def _decode(response: bytes, kind: type[T]) -> T:
    try:
        return msgspec.msgpack.decode(response, type=kind)
    except msgspec.DecodeError as error:
        raise WrongResponse(f"{error}: {response[:300]!r}") from None


_CREATE = _request("POST", "/images", IMAGE)
_BATCH = _request("POST", "/batch", {"operations": [{"op": "create_image", **IMAGE}] * BATCH}).split(_BLANK)
_ID = _request("POST", "/ids", {"count": 1})
_KEYED_ID = _request("POST", "/ids", {"count": 1}, **{wire.HEADER_KEY: BLANK_UUID})
_READ = _request("GET", f"/images/{BLANK_UUID}")


class _Requests:
    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._context = cluster.client_context()
        self._numbers = Numbers()
        self.stored = [new_uuid() for _ in range(STORED)]
        self._to_read = itertools.cycle(self.stored)

    async def connect(self, count: int) -> list[Http]:
        self._numbers.clear()
        leader = await asyncio.to_thread(self._cluster.wait_leader)
        return await connect(Http, self._cluster.wiring.listen(f"api-{leader}"), self._context, count)

    async def create(self, connection: Http, uuid: bytes | None = None) -> None:
        response = await connection.request(_CREATE.replace(_BLANK, uuid or new_uuid()))
        self._numbers.add(_decode(response, _Created).number)

    async def create_batch(self, connection: Http) -> None:
        response = await connection.request(b"".join([part + new_uuid() for part in _BATCH[:-1]]) + _BATCH[-1])
        results = _decode(response, _Results).results
        expect(len(results) == BATCH, "a result for each image", response)
        for result in results:
            self._numbers.add(result.ok.number)

    async def allocate(self, connection: Http) -> None:
        self._numbers.add(_decode(await connection.request(_ID), _Ids).first)

    async def allocate_with_key(self, connection: Http) -> None:
        self._numbers.add(_decode(await connection.request(_KEYED_ID.replace(_BLANK, new_uuid())), _Ids).first)

    @contextlib.asynccontextmanager
    async def sharing_ids(self) -> AsyncIterator[load.Client]:
        self._numbers.clear()
        async with self._cluster.client() as client:

            async def allocate() -> None:
                self._numbers.add((await client.allocate_ids())[0])

            yield allocate

    @contextlib.asynccontextmanager
    async def sharing_creates(self) -> AsyncIterator[load.Client]:
        self._numbers.clear()
        async with self._cluster.client() as client:

            async def create() -> None:
                image = await client.create_image(**IMAGE | {"uuid": new_uuid().decode()})
                self._numbers.add(image["number"])

            yield create

    async def read(self, connection: Http) -> None:
        uuid = next(self._to_read)
        response = await connection.request(_READ.replace(_BLANK, uuid))
        expect(uuid in response, "the image", response)


async def system(cluster: Cluster) -> System[Http]:
    """Create the images that reads use, and return the cluster's registry as a System."""
    requests = _Requests(cluster)
    (connection,) = await requests.connect(1)
    for uuid in requests.stored:
        await requests.create(connection, uuid)
    connection.close()
    works = {
        load.CREATE: requests.create, load.CREATE_BATCH: requests.create_batch, load.ID: requests.allocate,
        load.KEYED_ID: requests.allocate_with_key, load.READ: requests.read,
        load.INDEXED_CREATE: requests.create, load.SLOW_CREATE: requests.create,
    }  # fmt: skip
    processes = [cluster.processes[peer] for peer in cluster.peers]
    shared = {load.SHARED_IDS: requests.sharing_ids, load.SHARED_CREATES: requests.sharing_creates}
    return System(NAME, commit(), processes, requests.connect, works, shared=shared)


def term(cluster: Cluster) -> int:
    """Return the highest term of the peers. Every election raises it."""
    cluster.wait_leader()
    return max(int(status["term"]) for peer in cluster.peers if (status := cluster.query_peer(peer)))
