"""The parts of uploads share a bounded amount of memory and disk, and wait for it in turns."""

import asyncio
import random
import tracemalloc

import pytest

from tests.harness.stores.streams import broken, pieces
from zonegw.config.limits import GIB, MIB, Limits
from zonegw.errors import BadRequest, StorageFull
from zonegw.stores.part_memory import PartMemory, new_part
from zonegw.stores.s3 import part_bytes


def without_disk(total):
    return PartMemory(Limits(s3_memory_max_bytes=total, s3_part_bytes=1, disk_reserve_bytes=1 << 60))


async def test_parts_beyond_the_memory_are_in_files_without_names(tmp_path):
    memory = PartMemory(Limits(s3_memory_max_bytes=2 * MIB, s3_part_bytes=MIB), tmp_path)
    data = random.Random(1).randbytes(MIB - 1)
    tracemalloc.start()
    parts = [await new_part(memory, pieces(data), MIB, "md5") for _ in range(20)]
    held_bytes = tracemalloc.get_traced_memory()[0]
    tracemalloc.stop()
    assert held_bytes < 6 * MIB  # with the files' buffers
    assert list(tmp_path.iterdir()) == []
    for part in parts:
        with part:
            for _ in range(2):
                assert b"".join([piece async for piece in part]) == data


async def test_without_a_disk_projects_take_turns_and_the_parts_of_one_keep_their_order():
    memory, served = without_disk(1), []

    async def upload(project, number):
        with await memory.part(project, 1, "md5"):
            served.append(number)
            await asyncio.sleep(0)

    await asyncio.gather(*(upload("busy", number) for number in range(300)), upload("other", "other"))
    assert served == [0, 1, "other", *range(2, 300)]


@pytest.mark.parametrize("seed", range(10))
async def test_the_bound_holds_and_no_room_is_lost_whenever_uploads_are_cancelled_or_fail(seed):
    memory, chance, held, sums = without_disk(10), random.Random(seed), [], []

    async def upload(size):
        with await memory.part(chance.choice("abc"), size, "md5"):
            held.append(size)
            sums.append(sum(held))
            try:
                await asyncio.sleep(0)
            finally:
                held.remove(size)

    tasks = [asyncio.create_task(upload(chance.randrange(11))) for _ in range(60)]
    for task in chance.sample(tasks, 40):
        await asyncio.sleep(0)
        task.cancel()
    await asyncio.wait(tasks)
    assert max(sums) <= 10
    with pytest.raises(BadRequest):
        await new_part(memory, broken(b"x"), 10, "md5")
    await asyncio.wait_for(memory.part("a", 10, "md5"), 10)


async def test_a_part_that_can_never_fit_is_refused_with_advice():
    with pytest.raises(StorageFull, match="s3_memory_max_bytes"):
        await without_disk(10).part("a", 11, "md5")


async def test_an_upload_can_not_send_more_than_it_announces():
    async with without_disk(10).reserved("p", pieces(b"xx"), 1) as body:
        with pytest.raises(BadRequest, match="Size mismatch"):
            await anext(body)


@pytest.mark.slow
@pytest.mark.parametrize("size", [None, 1, 160_000 * MIB + 1, Limits().image_max_bytes])
def test_every_image_fits_into_parts_that_s3_accepts(size):
    sizes = [part_bytes(Limits(), index, size) for index in range(10_000)]
    assert sum(sizes) >= (size or Limits().image_max_bytes)
    assert 5 * MIB <= min(sizes) <= max(sizes) <= 5 * GIB
