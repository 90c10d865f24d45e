"""Large bodies of one caller leave time to others."""

import asyncio
from collections.abc import Callable

import pytest

from raftreg.listeners.decoding import BODIES_AT_ONCE, Decoding

LARGE = bytes(100_000)


async def test_large_bodies_of_one_caller_are_decoded_one_after_the_other() -> None:
    decoding = Decoding()
    order: list[str] = []

    def decode(name: str) -> Callable[[bytes], int]:
        def run(body: bytes) -> int:
            order.append(name)
            return len(body)

        return run

    async def one(caller: str, name: str, body: bytes = LARGE) -> None:
        assert await decoding.decode(caller, body, decode(name)) == len(body)

    await asyncio.gather(one("a", "a1"), one("a", "a2"), one("a", "a3"), one("b", "b1"), one("a", "small", b"{}"))
    assert order[:3] == ["a1", "b1", "small"]
    assert order[3:] == ["a2", "a3"]


async def test_a_body_that_can_not_be_decoded_does_not_block_the_next_one() -> None:
    decoding = Decoding()
    for _ in range(2):
        with pytest.raises(UnicodeDecodeError):
            await decoding.decode("a", b"\xff" * 100_000, bytes.decode)
    assert await decoding.decode("a", LARGE, len) == len(LARGE)


async def test_one_iteration_decodes_few_bodies_of_many_callers_and_a_cancelled_one_blocks_none():
    decoding = Decoding()
    requests = [asyncio.create_task(decoding.decode(f"zone{number}", LARGE, len)) for number in range(20)]
    await asyncio.sleep(0)
    assert sum(request.done() for request in requests) == BODIES_AT_ONCE
    requests.pop().cancel()
    assert await asyncio.gather(*requests, decoding.decode("zone19", LARGE, len)) == [len(LARGE)] * 20
