"""One turn of load, the same for every system: each client sends its next request when it has a response."""

from __future__ import annotations

import asyncio
import contextlib
import os
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Generic

from chaos.cluster import process_trees
from chaos.cluster.processes import Process
from ops.measure.connections import C, WrongResponse
from ops.measure.driver import Responses, drive, lasting
from ops.measure.latencies import quantiles_ms
from ops.measure.stream_client import Server

BATCH = 100
LISTED = 20
# Images or keys that exist before the first turn. Reads take them in turn.
STORED = 200
# Each connection has been used before the measurement begins.
WARM_UP_S = 0.15
# A server that needs longer for the last responses of a turn hangs.
ANSWER_MAX_S = 30.0
# As long as a UUID. Requests are encoded once, and this is replaced in each.
BLANK_UUID = "00000000-0000-4000-8000-000000000000"

Client = Callable[[], Awaitable[None]]


class Missing(Exception):
    """A system to compare with can't be installed or started. The message is the reason."""


@dataclass(frozen=True)
class Work:
    """An operation that clients repeat. `key` names it on the command line. One request is `operations` operations."""

    key: str
    name: str
    operations: int = 1


CREATE = Work("create", "create")
CREATE_BATCH = Work("batch", f"create in batches of {BATCH}", BATCH)
ID = Work("id", "ID")
READ = Work("read", "linearizable read")
INDEXED_CREATE = Work("indexed-create", "create, with equal work for etcd")
SLOW_CREATE = Work("slow-create", "create, with 2 ms for each sync")
LARGE_PUT = Work("large-put", "put of a whole backup's metadata")
KEYED_ID = Work("keyed-id", "ID with an idempotency key")
SHARED_IDS = Work("shared-id", "ID, tasks that share one client")
SHARED_CREATES = Work("shared-create", "create, tasks that share one client")
GET = Work("get", "GET")
LIST = Work("list", f"list of {LISTED}")
POST = Work("post", "POST")
POST_CHOSEN = Work("post-chosen", "POST with a chosen UUID")
GET_UNCACHED = Work("get-uncached", "uncached GET")
LIST_UNCACHED = Work("list-uncached", f"uncached list of {LISTED}")
DRAIN = Work("drain", "drain after an outage")
UPLOAD = Work("upload", "uploaded MiB")
DOWNLOAD = Work("download", "downloaded MiB")


@dataclass(frozen=True)
class Reads:
    """Plain HTTP requests that can be repeated in any order.

    A correct response contains `mark` exactly `marks` times.
    """

    address: str
    requests: Sequence[bytes]
    mark: bytes
    marks: int = 1


async def _nothing() -> None:
    return


@dataclass(frozen=True)
class System(Generic[C]):
    """The running servers of one system under test. Each of `requests` sends one request and checks the response.

    `settle` waits for work that the servers do after they have responded. Its CPU time counts.
    """

    name: str
    version: str
    processes: Sequence[Process]
    connect: Callable[[int], Awaitable[list[C]]]
    requests: Mapping[Work, Callable[[C], Awaitable[None]]]
    settle: Callable[[], Awaitable[None]] = _nothing
    images: Server | None = None  # its Images API
    reads: Mapping[Work, Reads] = field(default_factory=dict)  # those of `requests` that wrk can send
    # Works in which all tasks use one client of a library.
    shared: Mapping[Work, Callable[[], contextlib.AbstractAsyncContextManager[Client]]] = field(default_factory=dict)

    @contextlib.asynccontextmanager
    async def clients(self, work: Work, count: int) -> AsyncIterator[list[Client]]:
        """Yield `count` clients for a work. Each has its own connection, unless the work is `shared`."""
        if work in self.shared:
            async with self.shared[work]() as client:
                yield [client] * count
            return
        connections = await self.connect(count)
        try:
            yield [partial(self.requests[work], connection) for connection in connections]
        finally:
            for connection in connections:
                connection.close()


@dataclass(frozen=True)
class Turn:
    """The result of one measurement. Latencies are per request, and `cpu_us` is per operation.

    `load_cores` is the CPU use of the load generator.
    """

    per_s: float
    p50_ms: float
    p99_ms: float
    cpu_us: float
    memory_mib: float
    load_cores: float
    errors: int = 0
    first_error: str = ""


async def send_all(clients: Sequence[Client], work: Iterable[int], timeout_s: float) -> Responses:
    """Send a request for each item of `work`. A lost connection is an error that ends the load."""
    responses = Responses(counted=(WrongResponse,))

    def send(client: Client, _number: int) -> Awaitable[bool]:
        return responses.record(client())

    try:
        await asyncio.wait_for(drive([partial(send, client) for client in clients], work), timeout_s)
    except TimeoutError:
        responses.record_failure(TimeoutError(f"requests were not answered after {timeout_s:.0f} s"))
    except ConnectionError as error:
        responses.record_failure(error)
    return responses


async def send_for(clients: Sequence[Client], seconds: float) -> Responses:
    return await send_all(clients, lasting(seconds), seconds + ANSWER_MAX_S)


async def turn(system: System[C], work: Work, count: int, seconds: float) -> Turn:
    """Measure `count` clients for `seconds`. Errors of the warm-up count too."""
    async with system.clients(work, count) as clients:
        warm_up = await send_for(clients, WARM_UP_S)
        await system.settle()
        servers_s = cpu_s(system.processes)
        own_s = time.process_time()
        began = time.perf_counter()
        responses = await send_for(clients, seconds)
        took_s = time.perf_counter() - began
        own_s = time.process_time() - own_s
        await system.settle()
        servers_s = cpu_s(system.processes) - servers_s
        memory = memory_bytes(system.processes)
    operations = len(responses.took) * work.operations
    return Turn(
        per_s=operations / took_s, **quantiles_ms(responses.took), cpu_us=1e6 * servers_s / max(1, operations),
        memory_mib=memory / 2**20, load_cores=own_s / took_s,
        errors=warm_up.errors + responses.errors, first_error=[*warm_up.failures, *responses.failures, ""][0],
    )  # fmt: skip


def new_uuid() -> bytes:
    """Return a random UUID as ASCII, in a third of the time that the module `uuid` needs."""
    digits = os.urandom(15).hex()
    return f"{digits[:8]}-{digits[8:12]}-4{digits[12:15]}-8{digits[15:18]}-{digits[18:]}".encode()


class Numbers:
    """The numbers that a system has issued in one turn."""

    def __init__(self) -> None:
        self._seen: set[int] = set()

    def add(self, number: int) -> None:
        """Record a number. Raises WrongResponse if it was issued before."""
        if number in self._seen:
            raise WrongResponse(f"number {number} was issued twice")
        self._seen.add(number)

    def clear(self) -> None:
        self._seen.clear()


# -- what the servers use, from /proc; 0 on other systems than Linux ----------------------------------------------


def cpu_s(processes: Iterable[Process]) -> float:
    """Return the CPU seconds of these processes and of all their descendants, including those that have ended."""
    return process_trees.cpu_s(_pids(processes))


def memory_bytes(processes: Iterable[Process]) -> int:
    """Return the memory of these processes and their descendants. Shared pages count once, and mapped files don't."""
    return process_trees.memory_bytes(_pids(processes))


def _pids(processes: Iterable[Process]) -> list[int]:
    return [process.identity.pid for process in processes if process.identity]
