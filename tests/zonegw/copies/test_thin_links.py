"""Frames and streams begin small after an outage, and grow with what the link carries."""

import asyncio
import io
import random

import pytest

from zonegw.blobs.remote import frames, streams
from zonegw.blobs.remote.bandwidth import POLL_S
from zonegw.blobs.remote.streams import Streams
from zonegw.errors import DataUnavailable, ZoneAway

DATA = random.Random(0).randbytes(4 << 20)


async def sent_frames():
    async def body():
        for start in range(0, len(DATA), 512 << 10):
            yield DATA[start : start + (512 << 10)]

    return b"".join([piece async for piece in frames.packed(body(), lambda _: None)])


async def usable_pieces(arrived):
    file = io.BytesIO(arrived)

    async def read():
        return file.read(65_536)

    pieces = []
    try:
        async for piece in frames.unpacked(read, 60, 1):
            pieces.append(piece)  # noqa: PERF401 - the pieces before an error count
    except DataUnavailable:
        pass
    return pieces


async def test_an_outage_loses_a_small_part_of_what_a_stream_has_carried():
    stream = await sent_frames()
    for arrived_bytes in (20_000, 100_000, 250_000, 1_000_000, 3_000_000):
        usable = b"".join(await usable_pieces(stream[:arrived_bytes]))
        assert DATA.startswith(usable)
        assert arrived_bytes - len(usable) < max(10_000, arrived_bytes / 15)


async def test_a_long_stream_has_frames_of_the_full_size():
    pieces = await usable_pieces(await sent_frames())
    assert b"".join(pieces) == DATA
    assert {len(piece) for piece in pieces[-12:]} == {frames.FRAME_BYTES}


class Transfer:
    """Reads one stream in the background. The test puts the stream's pieces, its error, or None into `pieces`."""

    def __init__(self, link, *, is_urgent=False, name=None):
        self.is_open = False
        self.pieces = asyncio.Queue()
        self.task = asyncio.create_task(self._read(link.in_turn(name or self, self._body(), lambda: is_urgent)))

    async def _body(self):
        self.is_open = True
        while (piece := await self.pieces.get()) is not None:
            if isinstance(piece, Exception):
                raise piece
            yield piece

    async def _read(self, stream):
        async for _ in stream:
            pass


async def count_open(transfers):
    for _ in range(3):
        await asyncio.sleep(POLL_S)
    return sum(transfer.is_open for transfer in transfers)


async def break_link(transfer):
    transfer.pieces.put_nowait(ZoneAway("zone fra can't send the data now"))
    with pytest.raises(ZoneAway):
        await transfer.task


async def finish(transfers):
    for transfer in transfers:
        transfer.pieces.put_nowait(None)
    await asyncio.gather(*(transfer.task for transfer in transfers))


async def test_streams_are_limited_only_after_an_outage_and_return_with_data_or_time():
    now = 0
    link = Streams(lambda: now)
    transfers = [Transfer(link) for _ in range(40)]
    assert await count_open(transfers) == 40
    await finish(transfers)

    await break_link(Transfer(link))
    transfers = [Transfer(link) for _ in range(8)]
    assert await count_open(transfers) == 1
    transfers[0].pieces.put_nowait(bytes(2 * streams.BYTES_PER_STREAM))
    assert await count_open(transfers) == 3
    now += streams.SECONDS_PER_STREAM
    assert await count_open(transfers) == 4
    await finish(transfers)


async def test_a_transfer_waits_neither_for_itself_nor_for_less_urgent_ones_nor_through_an_outage():
    link = Streams(lambda: 0)
    await break_link(Transfer(link))
    admitted = [Transfer(link, name="copy"), Transfer(link, name="copy"), Transfer(link, is_urgent=True)]
    waiting = [Transfer(link), Transfer(link, is_urgent=True)]
    assert (await count_open(admitted), await count_open(waiting)) == (3, 0)
    await break_link(admitted.pop(0))
    for transfer in waiting:
        with pytest.raises(ZoneAway):
            await transfer.task
    await finish(admitted)
