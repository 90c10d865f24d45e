"""What is skipped as a hole is zeros, and large runs of zeros are skipped."""

from hypothesis import given
from hypothesis import strategies as st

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
