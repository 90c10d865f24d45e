"""What is skipped as a hole is zeros, and large runs of zeros are skipped."""

import os

import pytest
from hypothesis import given
from hypothesis import strategies as st

from zonegw.config.limits import MIB, Limits
from zonegw.errors import DataUnavailable
from zonegw.stores.disk import Disk, File
from zonegw.stores.sparse import data_runs

LENGTHS = st.sampled_from([0, 1, 4095, 4096, 4097, 16_384, 20_480, 65_536, 69_632, 200_001])


@given(st.lists(st.tuples(LENGTHS, LENGTHS), max_size=5), LENGTHS)
def test_runs_hold_all_data_in_order_and_no_long_gap(parts, offset):
    piece, copy = b"".join(bytes(zeros) + b"x" * data for zeros, data in parts), b""
    for start, end in data_runs(piece, offset):
        assert b"x" in piece[start:end]
        assert bytes(20_480) not in piece[start:end]
        copy += bytes(start - len(copy)) + piece[start:end]
    assert copy.ljust(len(piece), b"\0") == piece


async def test_a_file_lists_what_lies_between_its_holes_but_not_what_was_cut_off(tmp_path):
    with (path := tmp_path / "disk").open("wb") as written:
        written.truncate(10 * MIB)
        for start in (2 * MIB, 6 * MIB):
            os.pwrite(written.fileno(), b"x" * 2 * MIB, start)
        if os.lseek(written.fileno(), 0, os.SEEK_HOLE) > 0:
            pytest.skip("this file system shows no holes")
    file = File(path, Disk("test", Limits()))
    assert [one async for one in file.extents(0, 10 * MIB)] == [(2 * MIB, 4 * MIB), (6 * MIB, 8 * MIB)]
    assert [one async for one in file.extents(3 * MIB, 7 * MIB)] == [(3 * MIB, 4 * MIB), (6 * MIB, 7 * MIB)]
    with pytest.raises(DataUnavailable, match="too short"):
        await anext(file.extents(0, 10 * MIB + 1))
