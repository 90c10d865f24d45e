"""Block checksums, and the files in which a gateway keeps them."""

import random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.harness.stores.checksums import flip
from zonegw.blobs import checksum_files
from zonegw.blobs.checksum_files import PAGE_BLOCKS, ChecksumFiles, Content, decode_page
from zonegw.stores.checksums import BLOCK_BYTES, CHECKSUM_BYTES, Checksums, Corrupt, Recorder, read_blocks

DATA = random.Random(1).randbytes(3 * BLOCK_BYTES + 1)
CONTENT = Content(1 << 30, "sha512", "a" * 128)
TWO_PAGES = Checksums(bytes(range(16)), 0, DATA[: (PAGE_BLOCKS + 2) * CHECKSUM_BYTES])
offsets = st.integers(0, len(DATA)) | st.builds(
    lambda block, shift: min(max(0, block * BLOCK_BYTES + shift), len(DATA)), st.integers(0, 3), st.integers(-1, 1)
)
piece_sizes = st.sampled_from([10_007, BLOCK_BYTES, BLOCK_BYTES + 1, len(DATA)])


@settings(max_examples=150)
@given(st.tuples(offsets, offsets, offsets).map(sorted), offsets, st.booleans(), piece_sizes, piece_sizes)
async def test_a_range_is_right_or_ends_before_a_wrong_block(bounds, wrong_at, is_truncated, written, delivered):
    start, end, size = bounds
    stored = bytearray(DATA[:size])
    if is_truncated:
        del stored[wrong_at:]
    elif wrong_at < size:
        stored[wrong_at] ^= 1
    recorder = Recorder()
    for offset in range(0, size, written):
        recorder.update(DATA[offset : min(offset + written, size)])

    async def read(first, last, _chunk_bytes):
        for offset in range(first, min(last, len(stored)), delivered):
            yield bytes(stored[offset : min(offset + delivered, last)])

    async def checksums_of(block):
        secret, _, values = recorder.finish()
        return Checksums(secret, block, values[block * CHECKSUM_BYTES :][:CHECKSUM_BYTES])

    got = b""
    try:
        async for piece in read_blocks(read, size, checksums_of, start, end, 100_000):
            got += piece
    except Corrupt:
        assert wrong_at < size
        assert wrong_at // BLOCK_BYTES <= end // BLOCK_BYTES
        assert DATA[start:end].startswith(got)
    else:
        assert got == DATA[start:end]


def test_equal_blocks_do_not_pass_for_each_other_or_in_another_list():
    first, second = Recorder(), Recorder()
    for recorder in (first, second):
        recorder.update(bytes(2 * BLOCK_BYTES))
    values = bytes(first.finish().values + second.finish().values)
    assert len({values[offset:][:CHECKSUM_BYTES] for offset in range(0, len(values), CHECKSUM_BYTES)}) == 4


async def test_a_page_counts_only_intact_in_its_place_and_for_its_content(tmp_path):
    files = ChecksumFiles(tmp_path)
    await files.save("key", CONTENT, TWO_PAGES)
    first, second = [await files.page("key", number) for number in (0, 1)]
    assert decode_page(second, CONTENT, 1) == (TWO_PAGES.secret, PAGE_BLOCKS, TWO_PAGES.values[-2 * CHECKSUM_BYTES :])
    assert decode_page(first, CONTENT, 1) is None
    assert decode_page(first, CONTENT._replace(value="b" * 128), 0) is None
    assert decode_page(await files.page("other", 0), CONTENT, 0) is None
    for offset in range(len(first), len(first) + len(second)):
        flip(tmp_path / "key.sums", offset)
        assert decode_page(await files.page("key", 1), CONTENT, 1) is None
        flip(tmp_path / "key.sums", offset)


async def test_checksums_that_the_disk_refuses_stay_in_memory(tmp_path):
    (tmp_path / "checksums").touch()
    files = ChecksumFiles(tmp_path / "checksums")
    await files.save("key", CONTENT, TWO_PAGES)
    assert decode_page(await files.page("key", 1), CONTENT, 1).covers(PAGE_BLOCKS + 1)


@pytest.mark.parametrize(("unused_max_s", "left"), [(0, ["used.sums"]), (3600, ["unused.sums", "used.sums"])])
async def test_only_checksums_that_have_long_been_unused_are_removed(tmp_path, monkeypatch, unused_max_s, left):
    monkeypatch.setattr(checksum_files, "_UNUSED_MAX_S", unused_max_s)
    files = ChecksumFiles(tmp_path)
    for key in ("used", "unused"):
        await files.save(key, CONTENT, TWO_PAGES)
    await files.remove_unused("used".__eq__)
    assert sorted(file.name for file in tmp_path.iterdir()) == left
