"""Rows, keys, codecs and digests."""

from __future__ import annotations

import zlib
from pathlib import Path
from typing import Any

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftreg.state.encoding import index_definitions, indexes, tables
from raftreg.state.encoding.tables import Head, UnknownLevel, View
from raftreg.state.schema import IdempotencyRow
from tests.harness.state_life import a_state

NAMES = st.text(st.characters(exclude_characters="\x00", codec="utf-8"), max_size=255)
NUMBERS = st.integers(1, tables.NUMBER_MAX)

# Around the sizes at which msgpack changes its encoding.
LENGTHS = st.sampled_from([0, 15, 16, 31, 32, 255, 256, 65_535, 65_536])
EDGES = [sign * 2**bits + step for sign in (1, -1) for bits in (5, 7, 8, 15, 16, 31, 32, 53) for step in (-1, 0, 1)]
VALUES = st.recursive(
    st.one_of(
        st.none(), st.booleans(), st.integers(-(2**63), 2**64 - 1), st.sampled_from(EDGES), st.floats(), NAMES,
        st.binary(), LENGTHS.map(bytes), LENGTHS.map("x".__mul__), LENGTHS.map(lambda length: [0] * length),
        LENGTHS.map(lambda length: dict.fromkeys(map(str, range(length)))),
    ),
    lambda inner: st.lists(inner) | st.builds(IdempotencyRow, inner, inner, inner) | st.dictionaries(NAMES, inner),
    max_leaves=8,
)  # fmt: skip


@pytest.mark.slow
@given(VALUES)
def test_rows_have_the_bytes_that_every_release_writes(value: Any) -> None:
    """The digest covers them, so a peer whose library encoded a value otherwise would count as damaged."""
    assert tables.pack(value) == msgpack.packb(value)


@pytest.mark.parametrize("rest", ["\x00", "\x00\x00", "\x00\x01name"])
def test_a_text_that_is_looked_up_never_reaches_into_the_rows_of_a_shorter_one(rest: str) -> None:
    """Stored texts have no U+0000, but those of a query may."""
    assert not tables.scope_value("a" + rest).startswith(tables.scope_value("a"))


def test_a_scan_yields_rows_from_start_inclusive_to_end_exclusive_in_both_directions(tmp_path: Path) -> None:
    with a_state(tmp_path) as view:
        for key in (b"a", b"b", b"c", b"d"):
            view.put(key, key.upper())
        assert list(view.scan(b"b", b"d")) == [(b"b", b"B"), (b"c", b"C")]
        assert list(view.scan(b"b", b"d", reverse=True)) == [(b"c", b"C"), (b"b", b"B")]
        assert list(view.scan(b"bb", b"zz", reverse=True)) == [(b"d", b"D"), (b"c", b"C")]
        assert list(view.scan(b"e", b"zz")) == list(view.scan(b"0", b"a", reverse=True)) == []


def test_delete_says_whether_the_row_was_there(tmp_path: Path) -> None:
    with a_state(tmp_path) as view:
        view.put(b"a", b"1")
        assert view.delete(b"a") is True
        assert view.delete(b"a") is False
        assert view.get(b"a") is None


@given(st.lists(NUMBERS, min_size=2, max_size=2))
def test_keys_of_numbers_sort_as_the_numbers_do(numbers: list[int]) -> None:
    assert [tables.image_key(n) for n in sorted(numbers)] == sorted(tables.image_key(n) for n in numbers)


@given(NAMES, NAMES)
def test_short_names_sort_by_code_point(first: str, second: str) -> None:
    if max(len(first.encode()), len(second.encode())) <= index_definitions.TEXT_SORT_BYTES_MAX:
        values = index_definitions.text_sort_value(first), index_definitions.text_sort_value(second)
        assert (values[0] < values[1], values[0] == values[1]) == (first < second, first == second)


@given(NAMES, NAMES)
def test_different_scopes_never_share_a_prefix(first: str, second: str) -> None:
    if first != second:
        ours, other = tables.scope_value(first), tables.scope_value(second)
        assert not ours.startswith(other)
        assert not other.startswith(ours)


def test_index_keys_of_the_longest_values_fit_lmdb(tmp_path: Path) -> None:
    longest = "\U0001f4bf" * 255
    image: Any = {
        "number": tables.NUMBER_MAX, "created_at": 1 << 52, "name": longest, "owner": longest, "home_zone": "z" * 63,
        "visibility": "shared", "status": "deactivated", "tags": [longest], "disk_format": "qcow2",
        "container_format": "compressed", "size": tables.NUMBER_MAX, "updated_at": 1 << 52,
        "members": {longest: {"status": "accepted"}}, "listed_in": ["z" * 63],
        "locations": [{"zone": "z" * 63, "status": "active", "key": longest}],
    }  # fmt: skip
    with a_state(tmp_path) as view:
        keys = indexes.compact_keys(image | {"ownerless": True})
        assert {key[0] for key in keys} == set(indexes.PREFIXES)
        for key in keys:
            view.put(key, b"")
            assert indexes.number_in_key(key) == tables.NUMBER_MAX


def test_no_index_shares_its_prefix_with_a_table() -> None:
    assert len(set(indexes.PREFIXES)) == len(indexes.PREFIXES)
    assert tables.DIGESTED.isdisjoint(indexes.PREFIXES)


def test_an_image_is_not_in_an_index_of_a_scope_that_it_lacks() -> None:
    image: Any = {
        "number": 1, "created_at": 1, "name": None, "owner": None, "home_zone": None, "visibility": "public",
        "status": "queued", "tags": [], "members": {}, "locations": [], "disk_format": None, "container_format": None,
        "size": None, "updated_at": 1,
    }  # fmt: skip
    # Five indexes have all images, and `held_by` has those without an owner.
    assert bytes(sorted(key[0] for key in indexes.compact_keys(image))) == b"abcdeo"


def test_a_head_that_was_written_is_read_back(tmp_path: Path) -> None:
    with a_state(tmp_path) as view:
        head = tables.read_head(view)
        assert (head.applied, head.next_id, head.floor, head.revision) == (0, 1, 1, 0)
        numbers = [tables.FEATURE_LEVEL, 0, *range(2, len(tables.COUNTERS))]
        written = Head(7, 2**128 - 1, numbers)
        tables.write_head(view, written)
        again = tables.read_head(view)
        assert (again.applied, again.rows_digest) == (7, 2**128 - 1)
        assert again.counters() == numbers
        assert [getattr(again, name) for name in tables.COUNTERS] == again.counters()


def test_a_state_of_a_higher_level_is_refused_with_what_to_do(tmp_path: Path) -> None:
    """The fields after the level may differ in a higher level."""
    level = tables.FEATURE_LEVEL + 1
    with a_state(tmp_path) as view:
        packed = tables.pack([level, "something else"])
        view.put(tables.HEAD, zlib.crc32(packed).to_bytes(4, "big") + packed)
        with pytest.raises(UnknownLevel, match=f"start a release that supports feature level {level}"):
            tables.read_head(view)


def test_a_state_of_a_lower_level_is_refused_with_what_to_do(tmp_path: Path) -> None:
    with a_state(tmp_path) as view:
        head = tables.read_head(view)
        head.level = tables.FEATURE_LEVEL_MIN - 1
        tables.write_head(view, head)
        with pytest.raises(UnknownLevel, match="`raftreg level raise` with the previous release, or `raftreg migrate`"):
            tables.read_head(view)


def test_the_hash_of_a_row_distinguishes_key_and_value() -> None:
    assert tables.row_hash(b"ab", b"c") != tables.row_hash(b"a", b"bc")


def test_every_table_is_either_digested_or_derived() -> None:
    prefixes = {
        value for name, value in vars(tables).items() if name.isupper() and isinstance(value, bytes) and len(value) == 1
    }
    derived = {tables.UUIDS, tables.KEYS_BY_AGE, tables.HEAD}
    assert {bytes((code,)) for code in tables.DIGESTED} == prefixes - derived


def test_a_view_has_references_only() -> None:
    assert View.__slots__ == ("db", "env", "txn", "watch")
