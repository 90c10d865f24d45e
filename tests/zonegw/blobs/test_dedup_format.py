"""The format of deduplicated data: its documented layout, its chunks, and the detection of corruption."""

import json
import random
import struct
from contextlib import suppress

import pytest
import zstandard
from blake3 import blake3

from tests.harness.dedup.corruption import with_flips
from tests.harness.dedup.simulated_store import KEY, Disk, pieces, read
from tests.harness.dedup.simulated_zone import mixed_data, no_pause, small_and_repeatable
from tests.harness.seeds import SEED
from zonegw.blobs.dedup import chunks, layout, writer
from zonegw.blobs.dedup.full_pass import FullPass
from zonegw.blobs.dedup.maintained_store import MaintainedStore
from zonegw.blobs.dedup.pack_store import PackStore
from zonegw.blobs.dedup.sweep import Sweep
from zonegw.errors import DataUnavailable

__all__ = ["small_and_repeatable"]  # a fixture


async def stored(directory, data):
    disk = Disk(random.Random(SEED))
    await writer.write(PackStore.at(disk), directory, layout.Description(KEY, "fra", "s"), [], pieces(data))
    return disk


@pytest.mark.parametrize("data", [b"", b"\0", b"x", bytes(300_000), b"\xff" * 300_000, mixed_data()], ids=len)
async def test_a_reader_written_from_the_design_page_gets_the_image(tmp_path, data):
    disk = await stored(tmp_path, data)

    def slots(name):
        blob, found, at = disk.objects[name], [], 0
        length, number, digest, magic = struct.unpack("<II32s8s", blob[-48:])
        assert (number, digest, magic) == (1, blake3(blob[-48 - length : -40]).digest(), b"zonegwdd")
        description, rows = zstandard.decompress(blob[-48 - length : -48]).split(b"\n", 1)
        for digest, size, payload in struct.iter_unpack("<32sII", rows):
            found.append(blob[at : at + size] if payload == size else zstandard.decompress(blob[at : at + payload]))
            assert blake3(found[-1]).digest() == digest
            at += payload
        assert json.loads(description)["payloads_blake3"] == blake3(blob[:at]).hexdigest()
        return found

    image = b""
    for pack, first, count, size in struct.iter_unpack("<24sHHI", b"".join(slots(f"{KEY}.manifest"))):
        image += b"".join(slots(f"{pack.hex()}.0.pack")[first : first + count]) if any(pack) else bytes(size)
    assert image == data == await read(PackStore.at(disk), KEY)


async def test_no_change_of_an_object_gives_wrong_bytes_or_passes_a_check(tmp_path):
    rng, data = random.Random(SEED), mixed_data()
    disk = await stored(tmp_path, data)
    good = dict(disk.objects)
    for _ in range(40):
        name, other = rng.sample(sorted(good), 2)
        blob = good[name]
        at = len(blob) - 1 - rng.randrange(rng.choice([48, 300, len(blob)]))
        flipped = blob[:at] + bytes([blob[at] ^ 1 << rng.randrange(8)]) + blob[at + 1 :]
        disk.objects = good | {name: rng.choice([flipped, flipped, flipped, blob[:at], blob + b"\0", good[other]])}
        with suppress(DataUnavailable):
            assert await read(PackStore.at(disk), KEY) == data
        assert await PackStore.at(disk).verified_index(layout.id_of(name)) is None


@pytest.mark.parametrize(("zone", "name", "is_freed"), [("fra", "s", True), ("ams", "s", False), ("fra", "t", False)])
async def test_a_sweep_leaves_the_packs_of_others_who_use_its_bucket(tmp_path, store, zone, name, is_freed):
    disk = await stored(tmp_path, b"x")
    del disk.objects[f"{KEY}.manifest"]
    kept = MaintainedStore(store, PackStore.at(disk), tmp_path, zone, name)
    await FullPass(kept, Sweep(kept), no_pause, doubts_listing=False).run()
    assert (not disk.objects) == is_freed


async def test_a_later_format_is_refused_and_not_taken_for_damage(tmp_path, monkeypatch):
    with monkeypatch.context() as later:
        later.setattr(layout, "FORMAT", 2)
        pack_store = PackStore.at(await stored(tmp_path, b"x"))
    with pytest.raises(DataUnavailable, match=r"format 2.*upgrade"):
        await read(pack_store, KEY)
    assert not pack_store.suspects


def test_cuts_do_not_depend_on_how_the_data_arrive():
    def cuts(data, size):
        cutter = chunks.Cutter()
        batches = [[data[at : at + size]] for at in range(0, len(data), size)]
        return [chunk.size for batch in [*batches, []] for chunk in cutter.take(batch)]

    whole = cuts(data := mixed_data(), len(data))
    assert [cuts(data, size) for size in (999, 4096, 65_537)] == [whole] * 3
    assert cuts(data[whole[0] :], 5000) == whole[1:]


def test_chunks_that_are_cut_short_or_changed_are_damage_and_no_other_error():
    rng = random.Random(SEED)
    for _ in range(500):
        data = [rng.randbytes(rng.randint(1, 500)).hex().encode() for _ in range(rng.randint(1, 3))]
        payloads = [
            rng.choice([one, b"", one[: rng.randrange(len(one))], one[1:], with_flips(one, [rng.randrange(len(one))])])
            for one in map(chunks.compress, data)
        ]
        digests, sizes = [blake3(one).digest() for one in data], list(map(len, data))
        assert chunks.expand_all(digests, sizes, payloads) in (None, data)
        with suppress(chunks.Damaged):
            assert list(map(chunks.expand, digests, sizes, payloads)) == data
