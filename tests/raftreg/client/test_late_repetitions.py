"""A write of the client that arrives a second time does not undo what was written in between."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest

from raftreg.client.client import Client
from raftreg.client.endpoints import Endpoint
from raftreg.client.requests import Attempt, Document
from raftreg.protocol import wire
from tests.harness.registry import free_ports, registry

Write = Callable[[Client, int], Awaitable[Any]]
WAIT_S = 60.0


class Recording(Client):
    """Keeps the last request that succeeded."""

    last: tuple[Attempt, Endpoint]

    async def once(self, attempt: Attempt, endpoint: Endpoint, timeout_s: float) -> Document:
        answer = await super().once(attempt, endpoint, timeout_s)
        self.last = attempt, endpoint
        return answer


@pytest.fixture
async def client(tmp_path: Path) -> AsyncIterator[Recording]:
    async with registry(tmp_path, api_tls=False) as cluster, Recording([cluster.url("a")], deadline_s=WAIT_S) as client:
        yield client


def addresses() -> tuple[str, str]:
    raft, api = free_ports(2)
    return f"127.0.0.1:{raft}", f"http://127.0.0.1:{api}"


WRITES: dict[str, Write] = {
    "quota": lambda client, n: client.set_quota("p", images_max=n),
    "endpoint": lambda client, n: client.register_zone("z", endpoint=f"https://z{n}"),
    "capabilities": lambda client, n: client.register_zone("z", capabilities={"n": n}),
    "metadef": lambda client, n: client.set_metadef("n", {"description": str(n)}),
    "any PUT": lambda client, n: client.request("PUT", "projects/p", body={"bytes_max": n}),
}


@pytest.mark.slow
@pytest.mark.parametrize("kind", WRITES)
async def test_a_late_repetition_does_not_undo_a_later_write(client: Recording, kind: str) -> None:
    async def state() -> list[Any]:
        return [await client.project("p"), await client.zones(), await client.metadefs()]

    await WRITES[kind](client, 1)
    late = client.last
    await WRITES[kind](client, 2)
    before = await state()
    await client.once(*late, WAIT_S)
    assert await state() == before


async def test_a_late_repetition_does_not_undo_a_later_change_of_the_voters(client: Recording) -> None:
    first, second, third = addresses(), addresses(), addresses()
    await client.add_voter("b", *first)
    added = client.last
    await client.move_voter("b", *second)
    moved = client.last
    await client.remove_voter("b")
    removed = client.last
    await client.add_voter("b", *third)
    for late in (added, moved, removed):
        await client.once(*late, WAIT_S)
        assert (await client.voters())["b"]["raft"] == third[0]


async def test_a_gateway_registers_without_keys_which_its_clock_could_make_invalid(client: Recording) -> None:
    await client.register_zone("z")
    assert wire.HEADER_KEY not in client.last[0].headers
    await client.register_gateway("z", "z-1", "https://z-1")
    assert wire.HEADER_KEY not in client.last[0].headers
