"""Uploads that are mostly empty, as volumes are."""

import hashlib
import random

import pytest

from tests.harness.dedup.simulated_store import KEY, Disk, pieces, read
from tests.harness.seeds import SEED
from zonegw.blobs.dedup import layout, writer
from zonegw.blobs.dedup.pack_store import PackStore


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(SEED, SEED + 8))
async def test_bytes_digests_and_chunks_do_not_depend_on_how_the_zeros_arrive(tmp_path, monkeypatch, seed):
    monkeypatch.setattr(writer, "_BATCH_MAX_BYTES", 100_000)
    draw, lists = random.Random(seed), set()
    data = b"".join(draw.randbytes(draw.choice([0, 1, 30_000])) + bytes(draw.randrange(600_000)) for _ in range(5))
    for piece_bytes in (len(data), 1 << 16, draw.randrange(1000, 200_000)):
        store, description = PackStore.at(Disk(draw)), layout.Description(KEY, "fra", "s")
        written = await writer.write(store, tmp_path, description, [], pieces(data, piece_bytes))
        assert written[:3] == (len(data), hashlib.md5(data).hexdigest(), hashlib.sha512(data).hexdigest())
        assert await read(store, KEY) == data
        lists.add(description.chunks_blake3)
    assert len(lists) == 1
