"""Large bodies of one caller leave time to others."""

import asyncio
from collections.abc import Callable

import pytest

from raftreg.listeners.decoding import Decoding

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
        assert await decoding.decoded(caller, body, decode(name)) == len(body)

    await asyncio.gather(one("a", "a1"), one("a", "a2"), one("a", "a3"), one("b", "b1"), one("a", "small", b"{}"))
    assert order[:3] == ["a1", "b1", "small"]
    assert order[3:] == ["a2", "a3"]


async def test_a_body_that_can_not_be_decoded_does_not_block_the_next_one() -> None:
    decoding = Decoding()
    for _ in range(2):
        with pytest.raises(UnicodeDecodeError):
            await decoding.decoded("a", b"\xff" * 100_000, bytes.decode)
    assert await decoding.decoded("a", LARGE, len) == len(LARGE)
