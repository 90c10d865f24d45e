"""Scrub and digests of a group's database, also beside a release that has neither."""

import contextlib
import itertools
import random
from functools import partial
from types import SimpleNamespace

import lmdb
import msgspec
import pytest

from raftreg.storage.view import DamagedRecord, View
from tests.harness.gateway import until
from zonegw.database import schema
from zonegw.database.store import TABLES, DamagedTable
from zonegw.errors import DiskDamaged
from zonegw.group import state
from zonegw.group.scrub import Pass
from zonegw.group.store import Rows


class ReleasedHead(msgspec.Struct, array_like=True):
    """The head of 922449c."""

    format: int
    applied: int
    commit: bytes
    counts: list[int]
    partial: bytes
    parts: int


def as_released(view):
    view.put(state.HEAD, msgspec.msgpack.encode(msgspec.msgpack.decode(view.get(state.HEAD), type=ReleasedHead)))


@pytest.fixture
def view(tmp_path):
    with lmdb.open(str(tmp_path), sync=False) as env:
        database = env.open_db()
        with env.begin(write=True) as txn:
            yield View(txn, database)
            txn.drop(database, delete=False)


def commit(view, chance):
    rows = {bytes([chance.randrange(9)]): chance.choice([None, b"", chance.randbytes(9)]) for _ in range(5)}
    tables = {chance.choice([TABLES[0], TABLES[-1]]): rows}
    for entry in state.entries(state.read_head(view).commit, chance.randbytes(8), tables, [], part_bytes=30):
        state.apply(view, state.applied_index(view) + 1, entry)


def scrub(view, between=lambda: None):
    one = Pass()
    view.watch = one.watch
    while not one.step(view, 2, 1000):
        between()
    view.watch = None
    return one.findings


def snapshot(view):
    return list(state.checked_rows(view, iter([list(view.scan(b"", state.PARTS))])))


def test_a_scrub_under_writes_makes_the_digest_that_an_older_release_has_dropped(view):
    chance = random.Random(1)
    for _ in range(60):
        commit(view, chance)
        if chance.random() < 0.5:
            as_released(view)
            commit(view, chance)
            assert state.read_head(view).digest is None
        assert snapshot(view)
        assert scrub(view, lambda: commit(view, chance)) == []
        assert state.read_head(view).digest == sum(state.checksum(row) for _, row in view.scan(b"\x01", state.PARTS))


@pytest.mark.parametrize(
    "damage",
    [
        lambda view, key, row: view.put(key, row + b"!"),
        lambda view, key, row: view.put(key, b""),
        lambda view, key, row: view.delete(key),
        lambda view, key, row: view.put(key, state.with_checksum(key, b"an earlier value")),
        lambda view, key, row: view.put(key + b"x", state.with_checksum(key + b"x", b"deleted long ago")),
    ],
)
def test_scrubs_and_snapshots_find_changed_lost_and_outdated_rows(view, damage):
    commit(view, random.Random(1))
    assert scrub(view) == []
    damage(view, *next(view.scan(b"\x01", state.PARTS)))
    assert scrub(view)
    with pytest.raises(DamagedRecord):
        snapshot(view)


@pytest.mark.release
async def test_a_gateway_that_lost_a_row_before_its_upgrade_is_outvoted_after_its_first_scrub(three):
    image, ended = await three["a"].create(), []
    a, c = (three.gateway(name).replica for name in "ac")
    await c.caught_up()
    await until(lambda: c.integrity.status()["scrub"]["finished"], "the scrub after the start")
    c.raft.damage._end_process = ended.append
    as_released(c.view())
    c.view().delete(next(c.view().scan(state.CODES["overlay"], state.PARTS))[0])
    await three["a"].create()
    a.raft.digests._period_s, a.raft.digests._begin_at, index = 0.1, 0, a.raft.applied
    await until(lambda: a.raft.digests.compared_index >= index, "a and b to agree")
    assert (c.raft.damage.found, a.raft.digests.mismatches) == (None, 0)
    c.integrity.scrub()
    await until(lambda: bool(ended), "c to stop")
    assert "a majority of the voters has" in ended[0]
    assert "`zonegw rejoin`" in ended[0]
    await three.crash("c")
    assert await three["b"].status("GET", image["self"]) == 200


@pytest.mark.parametrize("has_peers", [True, False])
def test_a_flipped_bit_in_any_key_hides_no_row(tmp_path, has_peers):
    """Flips each bit of some keys in the database's file, so that the row keeps its place in the tree."""
    table = schema.CATALOGUE
    keys = sorted(random.Random(number).randbytes(16) for number in range(300))
    with lmdb.open(str(tmp_path), sync=False) as env, env.begin(write=True) as txn:
        written = View(txn, env.open_db(txn=txn))
        rows = {TABLES[0]: {b"first": b""}, table.name: dict.fromkeys(keys, b"\x80"), TABLES[-1]: {b"last": b""}}
        for entry in state.entries(b"", b"commit", rows, []):
            state.apply(written, 1, entry)
    content = (tmp_path / "data.mdb").read_bytes()

    def damaged(name):
        if has_peers:
            raise DiskDamaged(name)

    def right_or_error(read, expected):
        with contextlib.suppress(DiskDamaged, DamagedTable):
            assert read() == expected

    for key, bit in itertools.product((keys[0], keys[100], keys[-1]), range(17 * 8)):
        flipped = bytearray(content)
        flipped[content.index(state.CODES[table.name] + key) + bit // 8] ^= 1 << bit % 8
        (tmp_path / "data.mdb").write_bytes(flipped)
        with lmdb.open(str(tmp_path), readonly=True, lock=False) as env, env.begin() as txn:
            read = Rows(SimpleNamespace(view=partial(View, txn, env.open_db(txn=txn)), damaged=damaged))
            for wanted in keys[:3] + keys[90:110] + keys[-3:]:
                right_or_error(partial(read.get, table, wanted), b"\x80")
            for (start, end), reverse in itertools.product(((0, 299), (100, 101), (95, 105), (299, 300)), (0, 1)):
                found = read.scan(table, keys[start], [*keys, None][end], reverse=reverse)
                right_or_error(partial(sorted, found), [(wanted, b"\x80") for wanted in keys[start:end]])
