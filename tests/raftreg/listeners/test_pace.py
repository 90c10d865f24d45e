"""Transfers that are too slow end, and those that are slow but legal go on. Time is that of a clock in the test."""

from __future__ import annotations

import asyncio
import gc
from collections.abc import Iterator
from pathlib import Path

import pytest

from raftreg.credentials import certificates
from raftreg.listeners.pace import incoming, outgoing

IDLE_S, RATE = 60.0, 1000


class SteppedLoop(asyncio.SelectorEventLoop):
    """Its time advances only when a test says so."""

    now = 0.0

    def time(self) -> float:
        return self.now


@pytest.fixture
def loop() -> Iterator[SteppedLoop]:
    loop = SteppedLoop()
    yield loop
    loop.close()


def transferred(loop: SteppedLoop, pieces: list[tuple[float, int]]) -> int:
    """How many bytes come through, of pieces given as (seconds before it, size)."""

    async def read() -> bytes:
        pause_s, size = pieces.pop(0) if pieces else (0.0, 0)
        loop.now += pause_s
        await asyncio.sleep(0)  # a time limit that is over cancels the read here
        await asyncio.sleep(0)
        return bytes(size)

    async def total() -> int:
        received = 0
        try:
            async for piece in incoming(read, IDLE_S, RATE):
                received += len(piece)
                loop.now += 3600  # our own disk is slow, which costs the sender nothing
        except TimeoutError:
            pass
        return received

    return loop.run_until_complete(total())


def test_a_link_of_64_kbit_s_with_pauses_transfers_any_size(loop: SteppedLoop) -> None:
    minute = [(8.0, 8 * 8000)] * 5 + [(20.0, 8000)]
    assert transferred(loop, minute * 100) == 100 * (5 * 8 * 8000 + 8000)


def test_a_sender_that_drips_ends_when_its_pauses_exceed_the_limit(loop: SteppedLoop) -> None:
    assert transferred(loop, [(20.0, 1)] * 100) == 3


def test_a_large_first_piece_gives_no_credit_for_a_longer_pause(loop: SteppedLoop) -> None:
    assert transferred(loop, [(0.0, 10_000_000), (IDLE_S + 1, 1)]) == 10_000_000


@pytest.mark.parametrize("closes", [1, 2])
@pytest.mark.parametrize("with_tls", [False, True])
async def test_an_answer_to_a_client_that_has_gone_is_no_error_of_the_time_limit(
    tmp_path: Path, with_tls: bool, closes: int
) -> None:
    files = certificates.issue(certificates.create_authority("test"), certificates.Subject("a", "peer"), tmp_path)
    serving, dialling = certificates.server_context(files), certificates.client_context(files)
    listener = await asyncio.start_server(
        lambda _reader, writer: writer.close(), "127.0.0.1", 0, ssl=serving if with_tls else None
    )
    async with listener:
        address = listener.sockets[0].getsockname()
        reader, writer = await asyncio.open_connection(*address, ssl=dialling if with_tls else None)
        await reader.read()
        for _ in range(closes):
            writer.close()
        await writer.wait_closed()
    async with outgoing(writer.transport, IDLE_S, RATE):
        pass


async def test_an_answer_leaves_no_reference_cycle() -> None:
    gc.collect()
    gc.disable()
    try:
        async with outgoing(None, IDLE_S, RATE):
            pass
        gc.set_debug(gc.DEBUG_SAVEALL)
        gc.collect()
        assert not [one for one in gc.garbage if isinstance(one, asyncio.Timeout)]
    finally:
        gc.set_debug(0)
        gc.garbage.clear()
        gc.enable()
