"""The requests of a server's backups, copies and restores stay level as its store ages, at a bounded cost in bytes."""

import random
from contextlib import closing
from itertools import islice
from statistics import fmean

import pytest

from ops.bench.dedup import ageing
from ops.bench.dedup.nights import KEPT, CountingStore, Zone
from tests.harness.dedup.corruption import with_flips
from tests.harness.dedup.simulated_store import listed, pieces, read
from tests.harness.dedup.simulated_zone import Inline
from zonegw.blobs.dedup import chunks, fragments, writer
from zonegw.blobs.dedup.assembly import NotAsListed
from zonegw.blobs.dedup.layout import Description
from zonegw.blobs.dedup.pack_store import PackStore
from zonegw.blobs.dedup.trust import Trust

DISK_BYTES = 4 << 20


@pytest.fixture(autouse=True)
def small_packs(monkeypatch):
    monkeypatch.setattr(chunks, "_THREADS", Inline())
    monkeypatch.setattr(writer, "PACK_BYTES", 128 << 10)


def disks():
    """Yield a disk for each night. A night changes a few bytes at six random places, and so about 2 % of the chunks."""
    rng = random.Random(1)
    disk = bytearray(rng.randbytes(DISK_BYTES))
    while True:
        yield [bytes(disk)]
        for _ in range(6):
            offset = rng.randrange(DISK_BYTES - 8)
            disk[offset : offset + 8] = rng.randbytes(8)


def store_nothing_again(monkeypatch):
    """Make backups reuse every chunk, as those of release 0.5.0 do."""
    monkeypatch.setattr(fragments, "_STORED_AGAIN_PART", 0)


@pytest.mark.slow
async def test_old_backups_and_restores_need_at_most_twice_the_requests_of_the_first_week(tmp_path):
    costs = await ageing.run_nights(tmp_path, disks(), 90)
    rows = ageing.compare("test", costs)
    assert [row for row in rows if row.limit and row.ratio > row.limit] == []
    first_week = costs[1:8]
    aged = costs[-35:]
    assert fmean(cost.fetched_bytes for cost in aged) < 1.2 * fmean(cost.fetched_bytes for cost in first_week)
    assert all(cost.fetched_bytes < 0.06 * DISK_BYTES for cost in aged)
    assert fmean(cost.total.written_bytes for cost in aged) < 2 * 0.2 * DISK_BYTES
    assert max(cost.other.stored_bytes for cost in aged) < 2.5 * DISK_BYTES


@pytest.mark.release
async def test_an_aged_store_improves_over_several_nights_and_then_stores_no_unchanged_chunk_again(
    tmp_path, monkeypatch
):
    restores = {}
    with closing(Zone("fra", tmp_path)) as zone:
        with monkeypatch.context() as patch:
            store_nothing_again(patch)
            for night, disk in enumerate(islice(disks(), 61)):
                await zone.back_up(disk)
                if night in (4, 60):
                    restores[night] = (await zone.restore(disk)).requests.total()
        for _ in range(10 + KEPT):
            await zone.back_up(disk)
        assert (await zone.restore(disk)).requests.total() < 2 * restores[4] < restores[60]
    section_bytes = fragments._SECTION_PACKS * writer.PACK_BYTES
    assert max(night.backup.written_bytes for night in zone.nights[61:]) < DISK_BYTES / 8 + section_bytes
    assert [night.backup.requests["PUT"] for night in zone.nights[-KEPT:]] == [1] * KEPT
    assert zone.nights[-1].stored_bytes < 1.5 * DISK_BYTES


class Series:
    """Images in one store, of which each has the previous one as its parent. Nothing is deleted."""

    def __init__(self, directory):
        self.directory = directory
        self.store = CountingStore()
        self.keys = []

    async def write(self, body, server="one", parents=None, note_checkpoint=None):
        key = f"{len(self.keys) + 1:032x}"
        parents = self.keys[-1:] if parents is None else parents
        self.keys.append(key)
        description = Description(key, "fra", "s", server=server)
        options = writer.Options(trust=TrustingAll(), note_checkpoint=note_checkpoint)
        return await writer.write(PackStore.at(self.store), self.directory, description, parents, body, options)


class TrustingAll(Trust):
    """The trust of a store that was scrubbed just now."""

    def __init__(self):
        pass

    def covers(self, key):
        return True

    def suspects(self, pack):
        return False


async def fragmented(tmp_path, monkeypatch, server="one"):
    """Return a series of twelve images that have stored nothing again, and the data of the last."""
    series = Series(tmp_path)
    nights = disks()
    with monkeypatch.context() as patch:
        store_nothing_again(patch)
        for _ in range(12):
            (data,) = next(nights)
            await series.write(pieces(data, DISK_BYTES), server)
    return series, data


@pytest.mark.parametrize(("server", "is_stored_again"), [(None, True), ("new", False)])
async def test_a_build_merges_the_fragments_of_earlier_builds_and_a_new_server_shares_them(
    tmp_path, monkeypatch, server, is_stored_again
):
    series, data = await fragmented(tmp_path, monkeypatch, server=None)
    written = await series.write(pieces(data, DISK_BYTES), server)
    assert (written.stored_bytes > DISK_BYTES / 10) == is_stored_again


async def test_a_corrupt_fragment_fails_a_copy_by_lists_and_an_upload_stores_it_intact(tmp_path, monkeypatch):
    series, data = await fragmented(tmp_path, monkeypatch)
    parent = series.keys[-1]
    monkeypatch.setattr(fragments, "_UPLOADS_MAX", 1)
    monkeypatch.setattr(fragments, "_STORED_AGAIN_PART", 1)
    (name,) = (name for name in series.store.objects if name.startswith(parent) and name.endswith(".pack"))
    series.store.objects[name] = with_flips(series.store.objects[name], [0])
    with pytest.raises(NotAsListed, match="has lost a chunk"):
        await series.write(listed(data, tmp_path), parents=[parent])
    await series.write(pieces(data, DISK_BYTES), parents=[parent])
    assert await read(PackStore.at(series.store), series.keys[-1]) == data


async def test_a_resumed_copy_reuses_the_fragments_that_its_checkpoint_has_stored_again(tmp_path, monkeypatch):
    series, data = await fragmented(tmp_path, monkeypatch)
    parent = series.keys[-1]
    monkeypatch.setattr(writer, "CHECKPOINT_BYTES", 1)
    checkpoints = []

    async def note_checkpoint(key, _uploads):
        checkpoints.append(key)

    first = await series.write(listed(data, tmp_path), note_checkpoint=note_checkpoint)
    resumed = await series.write(listed(data, tmp_path), parents=[parent, checkpoints[-1]])
    assert resumed.stored_bytes < first.stored_bytes / 2
    assert await read(PackStore.at(series.store), series.keys[-1]) == data


@pytest.mark.release
async def test_full_packs_of_unchanged_data_are_not_stored_again_with_the_fragments_beside_them(tmp_path, monkeypatch):
    monkeypatch.setattr(writer, "PACK_BYTES", 1 << 20)
    unchanged = random.Random(2).randbytes(DISK_BYTES // 2)
    series = Series(tmp_path)
    for (changing,) in islice(disks(), 70):
        written = await series.write(pieces(unchanged + changing, DISK_BYTES))
    assert bytes.fromhex(series.keys[0]) in written.uploads
