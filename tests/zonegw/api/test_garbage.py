"""Cycles of objects that keep image data are freed after a bounded amount of data, however few objects they have."""

import asyncio
import gc
import platform
import subprocess
import sys
import tracemalloc
import weakref
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest

from raftreg.listeners import gc_tuning
from tests.harness.gateway import FORMATS, running, until
from zonegw.config.inspection import InspectionRules
from zonegw.data.inspection import Inspection

MIB = 1 << 20
TAKEN_MAX_BYTES = 8 * MIB
ROUNDS = 30
# What was taken since the last search, the copies made of it, and what the last round still uses.
KEPT_MAX_BYTES = 4 * TAKEN_MAX_BYTES


@pytest.fixture(autouse=True)
def no_search_by_python(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setattr(gc_tuning, "TAKEN_MAX_BYTES", TAKEN_MAX_BYTES)
    gc.disable()
    gc.freeze()  # what earlier tests have left would make each search slow
    yield
    tracemalloc.stop()
    gc.unfreeze()
    gc.enable()


@pytest.mark.release
async def test_uploads_that_are_cut_off_keep_a_bounded_amount_of_memory(tmp_path: Path) -> None:
    async with running(tmp_path) as zone:
        image = await zone.create(name="n", **FORMATS)
        async with zone.ask("GET", image["self"]) as answer:
            url, token = answer.url, answer.request_info.headers["X-Auth-Token"]
        head = (
            f"PUT {image['self']}/file HTTP/1.1\r\nHost: x\r\nX-Auth-Token: {token}\r\n"
            f"Content-Type: application/octet-stream\r\nContent-Length: {9 * MIB}\r\n\r\n"
        )
        transfer = zone.gateway.activity.transfer
        tracemalloc.start()
        for _ in range(ROUNDS):
            _, writer = await asyncio.open_connection(url.host, url.port)
            writer.write(head.encode() + bytes(4 * MIB))
            await until(lambda: transfer(image["id"]) is not None, "the beginning of the upload")
            writer.close()
            await writer.wait_closed()
            await until(lambda: transfer(image["id"]) is None, "the end of the upload")
        assert tracemalloc.get_traced_memory()[0] < KEPT_MAX_BYTES


@pytest.mark.slow
async def test_inspections_keep_a_bounded_amount_of_memory() -> None:
    async def data() -> AsyncIterator[bytes]:
        for _ in range(4):
            yield bytes(MIB)

    tracemalloc.start()
    for _ in range(10 * ROUNDS):
        async for _ in Inspection(InspectionRules(), FORMATS).inspect_stream(data()):
            pass
    assert tracemalloc.get_traced_memory()[0] < KEPT_MAX_BYTES


async def test_cycles_are_freed_again_and_again_in_a_process_that_takes_no_data(monkeypatch):
    monkeypatch.setattr(gc_tuning, "_PERIOD_MIN_S", 0.01)
    monkeypatch.setattr(gc_tuning, "_CPU_SHARE_MAX", 0.5)
    gc_tuning.collect_periodically(0.01)
    for _ in range(2):
        cycle = asyncio.Event()
        cycle.itself = cycle
        reference = weakref.ref(cycle)
        del cycle
        await until(lambda reference=reference: reference() is None, "the garbage collection")


FRAGMENT_THE_HEAP = """
import asyncio
from raftreg.listeners import gc_tuning

def resident_kib():
    return int(open("/proc/self/status").read().partition("RssAnon:")[2].split()[0])

async def main():
    pairs = [(b"b" * size, b"k" * (size // 64)) for size in [64 << 10] * 512]
    kept = [small for _, small in pairs]
    del pairs
    before = resident_kib()
    gc_tuning.collect_periodically(0)
    await asyncio.sleep(0.01)
    print((before - resident_kib()) << 10)

asyncio.run(main())
"""


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="other C libraries manage their heap differently")
def test_buffers_that_were_freed_between_live_objects_return_to_the_operating_system():
    released_bytes = int(subprocess.check_output([sys.executable, "-c", FRAGMENT_THE_HEAP]))
    assert released_bytes > 16 * MIB
