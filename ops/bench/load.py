"""A turn of load, the same for every system: clients that send the next request when they have an answer."""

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
from ops.measure.connections import C, WrongAnswer
from ops.measure.driver import Answers, drive, lasting
from ops.measure.latencies import quantiles_ms
from ops.measure.stream_client import Server

BATCH = 100
LISTED = 20
# Images or keys that exist before the first turn. Reads take them in turn.
STORED = 200
# Each connection has been used before the measurement begins.
WARM_UP_S = 0.15
# A server that needs longer for the last answers of a turn hangs.
ANSWER_MAX_S = 30.0
# As long as a UUID. Requests are encoded once, and this is replaced in each.
BLANK_UUID = "00000000-0000-4000-8000-000000000000"

Client = Callable[[], Awaitable[None]]


class Missing(Exception):
    """A system to compare with can't be installed or started. The message is the reason."""


@dataclass(frozen=True)
class Work:
    """What clients repeat. `key` names it on the command line. One request is `operations` operations."""

    key: str
    name: str
    operations: int = 1


CREATE, CREATE_BATCH = Work("create", "create"), Work("batch", f"create in batches of {BATCH}", BATCH)
ID, READ = Work("id", "ID"), Work("read", "linearizable read")
INDEXED_CREATE = Work("indexed-create", "create, with equal work for etcd")
SLOW_CREATE = Work("slow-create", "create, with 2 ms for each sync")
LARGE_PUT = Work("large-put", "put of a whole backup's metadata")
KEYED_ID = Work("keyed-id", "ID with an idempotency key")
SHARED_IDS = Work("shared-id", "ID, tasks that share one client")
GET, LIST, POST = Work("get", "GET"), Work("list", f"list of {LISTED}"), Work("post", "POST")
GET_UNCACHED, LIST_UNCACHED = Work("get-uncached", "uncached GET"), Work("list-uncached", f"uncached list of {LISTED}")
DRAIN = Work("drain", "drain after an outage")
UPLOAD, DOWNLOAD = Work("upload", "uploaded MiB"), Work("download", "downloaded MiB")


@dataclass(frozen=True)
class Reads:
    """Requests in plain HTTP that can be repeated in any order. A right answer contains `mark`, `marks` times."""

    address: str
    requests: Sequence[bytes]
    mark: bytes
    marks: int = 1


async def _nothing() -> None:
    return


@dataclass(frozen=True)
class System(Generic[C]):
    """Running servers. Each of `requests` sends one request and checks the answer.

    `settle` waits for work that the servers do after they have answered. Its processor time counts.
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
        """Clients with a connection each, unless the work is `shared`."""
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
    """One measurement. Latencies are those of requests; `cpu_us` is per operation; `load_cores` is the generator's."""

    per_s: float
    p50_ms: float
    p99_ms: float
    cpu_us: float
    memory_mib: float
    load_cores: float
    errors: int = 0
    first_error: str = ""


async def answers_of(clients: Sequence[Client], work: Iterable[int], timeout_s: float) -> Answers:
    """Send a request for each item of `work`. A lost connection is an error that ends the load."""
    answers = Answers(counted=(WrongAnswer,))

    def ask(client: Client, _number: int) -> Awaitable[bool]:
        return answers.record(client())

    try:
        await asyncio.wait_for(drive([partial(ask, client) for client in clients], work), timeout_s)
    except TimeoutError:
        answers.failed(TimeoutError(f"requests were not answered after {timeout_s:.0f} s"))
    except ConnectionError as error:
        answers.failed(error)
    return answers


async def answers_for(clients: Sequence[Client], seconds: float) -> Answers:
    return await answers_of(clients, lasting(seconds), seconds + ANSWER_MAX_S)


async def turn(system: System[C], work: Work, count: int, seconds: float) -> Turn:
    """Measure `count` clients for `seconds`. Errors of the warm-up count too."""
    async with system.clients(work, count) as clients:
        warm_up = await answers_for(clients, WARM_UP_S)
        await system.settle()
        servers_s, own_s, began = cpu_s(system.processes), time.process_time(), time.perf_counter()
        answers = await answers_for(clients, seconds)
        took_s, own_s = time.perf_counter() - began, time.process_time() - own_s
        await system.settle()
        servers_s, memory = cpu_s(system.processes) - servers_s, memory_bytes(system.processes)
    operations = len(answers.took) * work.operations
    return Turn(
        per_s=operations / took_s, **quantiles_ms(answers.took), cpu_us=1e6 * servers_s / max(1, operations),
        memory_mib=memory / 2**20, load_cores=own_s / took_s,
        errors=warm_up.errors + answers.errors, first_error=[*warm_up.failures, *answers.failures, ""][0],
    )  # fmt: skip


def new_uuid() -> bytes:
    """A random UUID as ASCII, in a third of the time that the module `uuid` needs."""
    digits = os.urandom(15).hex()
    return f"{digits[:8]}-{digits[8:12]}-4{digits[12:15]}-8{digits[15:18]}-{digits[18:]}".encode()


class Numbers:
    """The numbers that a system has issued in one turn."""

    def __init__(self) -> None:
        self._seen: set[int] = set()

    def add(self, number: int) -> None:
        """Raises WrongAnswer for a number that was issued before."""
        if number in self._seen:
            raise WrongAnswer(f"number {number} was issued twice")
        self._seen.add(number)

    def clear(self) -> None:
        self._seen.clear()


# -- what the servers use, from /proc; 0 on other systems than Linux ----------------------------------------------


def cpu_s(processes: Iterable[Process]) -> float:
    """Processor seconds of these processes and of all their descendants, also of those that have ended."""
    return process_trees.cpu_s(_pids(processes))


def memory_bytes(processes: Iterable[Process]) -> int:
    """Memory of these processes and their descendants. Shared pages count once, and mapped files don't count."""
    return process_trees.memory_bytes(_pids(processes))


def _pids(processes: Iterable[Process]) -> list[int]:
    return [process.identity.pid for process in processes if process.identity]
