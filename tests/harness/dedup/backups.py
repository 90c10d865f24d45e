"""Daily backups in a gateway's deduplicating store, and the objects that they occupy."""

import random
from collections import Counter

import pytest

from raftreg.service.pacing import UNPACED
from tests.harness.gateway import until
from zonegw.blobs import scrub
from zonegw.blobs.dedup import upkeep, writer
from zonegw.blobs.dedup.pack_store import Copy
from zonegw.stores.filesystem import FilesystemStore

PLAIN = '[[stores]]\nname = "default"\ntype = "filesystem"\ndirectory = "images"\n'
STORE = f"{PLAIN}deduplicate = true\n"
SIZE = 600_000


@pytest.fixture(autouse=True)
def quick_and_small(monkeypatch):
    """Shorten the pauses of the scrub and of garbage collection, and make packs small."""
    monkeypatch.setattr(scrub, "POLL_S", 0.02)
    monkeypatch.setattr(upkeep, "POLL_S", 0.02)
    monkeypatch.setattr(upkeep, "_RETRY_S", 0.1)
    monkeypatch.setattr(upkeep, "_PACE", UNPACED)
    monkeypatch.setattr(writer, "PACK_BYTES", 250_000)


def day(number):
    """Return the data of a daily backup. Each day replaces a further tenth of the disk."""
    changed = number * SIZE // 10
    return random.Random(2).randbytes(SIZE)[:changed] + random.Random(1).randbytes(SIZE)[changed:]


async def back_up(zone, number):
    return await zone.create_active(day(number), name=f"day {number}", instance_uuid="server")


def objects(directory, pattern="*"):
    """Return the files in the data store of the gateway in `directory`."""
    return sorted(directory.glob(f"images/??/{pattern}"))


def size_of(directory):
    """Return the total size in bytes of the files that `objects` lists."""
    return sum(file.stat().st_size for file in objects(directory))


async def swept(role, images):
    """Wait until the store has `images` images and no garbage collection is due. Return the stored bytes."""
    wanted = {"dedup_images": images, "dedup_sweeps_due": 0}
    await until(
        lambda: wanted.items() <= role.blobs.upkeep.document().items(),
        "a sweep",
        lambda: role.blobs.upkeep.problem.text,
    )
    return role.blobs.upkeep.document()["dedup_stored_bytes"]


async def rotation(zone):
    """Upload four backups and delete the first three, checking the data and the stored size. Return the last."""
    images = [await back_up(zone, number) for number in range(4)]
    assert await swept(zone.gateway, 4) < 1.5 * SIZE
    for number in (1, 0, 2):
        assert await zone.data(images[number]) == day(number)
        assert await zone.status("DELETE", images[number]["self"]) == 204
    assert SIZE < await swept(zone.gateway, 1) < 1.1 * SIZE
    assert await zone.data(images[3], headers={"Range": "bytes=70001-400000"}) == day(3)[70_001:400_001]
    return images[3]


@pytest.fixture
def reads(monkeypatch):
    """Return a counter of the bytes read from each object. Its key "listings" counts full listings of the store."""
    counts = Counter()
    pieces = Copy.pieces
    names = FilesystemStore.names

    def counted(copy, start, end):
        counts[copy.name] += end - start
        return pieces(copy, start, end)

    def listed(store, prefix=""):
        counts["listings"] += not prefix
        return names(store, prefix)

    monkeypatch.setattr(Copy, "pieces", counted)
    monkeypatch.setattr(FilesystemStore, "names", listed)
    return counts
