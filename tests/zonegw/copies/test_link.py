"""Frames, lists of chunks and journals, with input that no working gateway sends and links that break anywhere."""

import asyncio
import io
import os
import random
import struct
import time
from types import SimpleNamespace

import pytest
import zstandard

from zonegw.blobs.data import Data
from zonegw.blobs.remote import chunk_lists, frames, ranges
from zonegw.blobs.remote.bandwidth import Bandwidth
from zonegw.blobs.remote.expected import Copy, Expected
from zonegw.blobs.remote.journal import KEEP_S, Journals
from zonegw.blobs.remote.link import Link
from zonegw.blobs.remote.pull import Pull
from zonegw.config.limits import Limits
from zonegw.database import running_clock
from zonegw.errors import BadRequest, DataUnavailable, ZoneDown

DATA = random.Random(0).randbytes(200_000) + bytes(200_000)
SOURCES = (Copy("fra", "key"), Copy("lon", "key"))
EXPECTED = Expected("image", len(DATA), None, None, SOURCES)
LIMITS = Limits(retry_delay_min_s=0.001, retry_delay_max_s=0.001)


def unpacked(stream):
    file = io.BytesIO(stream)

    async def read():
        return file.read(9973)

    return frames.unpacked(read, 60, 1)


def framed(frame):
    return struct.pack(">I", len(frame)) + frame


INVALID = {
    "cut off": frames.pack(b"data")[:-1],
    "changed": frames.pack(b"data").replace(b"data", b"dada"),
    "long": b"\xff" * 8,
    "empty": framed(b""),
    "large": framed(zstandard.compress(bytes(frames.FRAME_BYTES + 1))),
    "without a size": framed(zstandard.ZstdCompressor(write_content_size=False).compress(b"data")),
}


@pytest.mark.parametrize("kind", INVALID)
async def test_an_invalid_frame_is_refused(kind):
    with pytest.raises(DataUnavailable, match="invalid frame"):
        await anext(unpacked(INVALID[kind]))


def test_invalid_lists_are_refused():
    for rows in (b"", b"short", *(struct.pack(">32sI", b"", size) for size in (0, 101, 1 << 31))):
        with pytest.raises(DataUnavailable):
            chunk_lists.parse_list(rows, 100)
    for wanted in ([(-1, 5)], [(5, 5)], [(0, 101)], [(0, 10), (9, 20)]):
        with pytest.raises(BadRequest):
            ranges.check(wanted, 100)


class BreakingLink:
    def __init__(self, chance):
        self.chance, self.has_sent = chance, False

    def timeout(self, zone, configured_s):
        return asyncio.timeout(configured_s)

    def read(self, zone, key, offset):
        return self.read_ranges(zone, key, [(offset, len(DATA))])

    async def read_ranges(self, zone, key, wanted):
        async def read(start, end, step):
            for at in range(start, end, step):
                yield DATA[at : min(at + step, end)]

        async for piece in ranges.read(Data(len(DATA), read), wanted, self.chance.randint(10_000, 300_000)):
            async for part in unpacked(frames.pack(piece)):
                if self.has_sent and self.chance.random() < 0.3:
                    raise ZoneDown("the link is down")
                self.has_sent = True
                yield part


async def attempt(journals, chance, wanted):
    """The bytes that crossed the link."""
    journal = journals.open(EXPECTED, "store")
    pull = Pull(Link(BreakingLink(chance), {}, Bandwidth(0), LIMITS), SOURCES, len(DATA), bool, journal=journal)
    assert b"".join([piece async for piece in pull.read(wanted)]) == b"".join(DATA[a:b] for a, b in wanted)
    await journal.flush()
    return pull.received.total()


async def test_any_ranges_are_right_after_any_earlier_attempts_and_damage_of_the_journal(tmp_path):
    for seed in range(10):
        chance, journals = random.Random(seed), Journals(tmp_path / str(seed), LIMITS)
        for number in range(4):
            ends = sorted(chance.sample(range(len(DATA)), 2 * chance.randint(1, 8)))
            wanted = list(zip(ends[::2], ends[1::2], strict=True))
            await attempt(journals, chance, wanted)
            assert number or await attempt(journals, chance, wanted) == 0
            [file] = (tmp_path / str(seed)).iterdir()
            kept = bytearray(file.read_bytes())
            kept[chance.randrange(len(kept))] ^= chance.randrange(2)
            file.write_bytes(kept)


async def test_a_journal_expires_by_running_time_and_not_by_its_date(tmp_path, monkeypatch):
    journals = Journals(tmp_path, LIMITS)
    await attempt(journals, random.Random(0), [(0, len(DATA))])
    [file] = tmp_path.iterdir()
    os.utime(file, (600, 600))
    for _ in range(2):
        await journals.sweep(lambda *_: True)
    assert file.exists()
    later = time.monotonic() + KEEP_S
    monkeypatch.setattr(running_clock, "time", SimpleNamespace(monotonic=lambda: later))
    await journals.sweep(lambda *_: True)
    assert not file.exists()


async def test_journals_give_way_on_a_full_disk_and_go_with_their_images(tmp_path):
    chance, whole = random.Random(0), [(0, len(DATA))]
    roomy, full = Journals(tmp_path, LIMITS), Journals(tmp_path, Limits(disk_reserve_bytes=1 << 60))
    await attempt(full, chance, whole)
    assert not any(tmp_path.iterdir())
    for journals, is_wanted, stays in ((roomy, True, True), (roomy, False, False), (full, True, False)):
        await attempt(roomy, chance, whole)
        await journals.sweep(lambda *_, is_wanted=is_wanted: is_wanted)
        assert any(tmp_path.iterdir()) == stays
