"""The checksums of the rows in a gateway's own database: what reads and the scrub detect, correct and repair."""

import random
import sys
from contextlib import closing, suppress

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.harness.flipped_bits import flip, offsets_of
from tests.harness.seeds import SEED
from zonegw.config.limits import Limits
from zonegw.database import local_scrub, schema
from zonegw.database.checksums import corrected, with_checksum
from zonegw.database.local_store import LocalStore
from zonegw.database.quarantine import Quarantine
from zonegw.database.store import DamagedRow, DamagedTable


@given(st.binary(min_size=1, max_size=40), st.binary(max_size=200), st.data())
def test_one_flipped_bit_is_corrected_and_two_are_not(key, value, data):
    stored = bytearray(key + with_checksum(b"\x01" + key, value))
    bits = data.draw(st.sets(st.integers(0, 8 * len(stored) - 1), min_size=1, max_size=2))
    for bit in bits:
        stored[bit // 8] ^= 1 << bit % 8
    original = corrected(b"\x01" + stored[: len(key)], bytes(stored[len(key) :]))
    assert original == ((b"\x01" + key, value) if len(bits) == 1 else None)


def scrub(store):
    store.scrub.begin_pass()
    while not store.scrub.step():
        pass


@pytest.mark.parametrize("table", [schema.LISTING, schema.OVERLAY, schema.WITHDRAWALS], ids=repr)
def test_a_flipped_key_hides_no_row_and_is_repaired(tmp_path, table):
    """The keys fill several pages. Those that also lead to a page are corrupt there too, which can't be repaired."""
    print(f"repeat with SEED={SEED}")
    chance = random.Random(SEED)
    keys = sorted(chance.randbytes(60) for _ in range(200))
    repairs = 0
    for attempt, victim in enumerate(chance.sample(keys, 15)):
        with closing(LocalStore(tmp_path / str(attempt), Limits(), sync=False)) as store:
            with store.transaction() as txn:
                for key in keys:
                    txn.put(table, key, b"")
            file = store.directory / "data.mdb"
            bit = chance.randrange(16)
            offsets = offsets_of(file, victim)
            for offset in offsets:
                flip(file, 8 * offset + bit)
            read = store.committed()
            for position, key in enumerate(keys):
                with suppress(DamagedTable):
                    assert read.get(table, key) == b""
                for reverse in (False, True):
                    with suppress(DamagedTable):
                        assert list(read.scan(table, key, key + b"\x00", reverse=reverse)) == [(keys[position], b"")]
            scrub(store)
            if not store.scrub.describe_problems():
                assert [key for key, _ in store.committed().scan(table)] == keys
                repairs += 1
    assert repairs >= 10


def test_writes_during_a_pass_raise_no_false_alarm(store, monkeypatch):
    monkeypatch.setattr(local_scrub, "STEP_ROWS", 2)
    print(f"repeat with SEED={SEED}")
    chance = random.Random(SEED)
    passes = 0
    while passes < 10:
        keys = [bytes((chance.randrange(1, 60),)) for _ in range(4)]
        with suppress(InterruptedError), store.transaction() as txn:
            txn.put(schema.LISTING, keys[0], b"")
            txn.put_keys(schema.LISTING, keys[:2] * 2)
            txn.append(schema.LISTING, [(keys[2], b"")])
            for key in chance.sample(range(1, 60), 5):
                txn.delete(schema.LISTING, bytes((key,)))
            if chance.random() < 0.3:
                raise InterruptedError
        if store.scrub.step():
            assert store.scrub.describe_problems() == []
            store.scrub.begin_pass()
            passes += 1


def overwrite(store, old, new):
    file = store.directory / "data.mdb"
    with file.open("r+b") as opened:
        for offset in offsets_of(file, old):
            opened.seek(offset)
            opened.write(new)


def test_a_row_beyond_correction_stays_unusable_after_its_return_from_the_quarantine(store):
    with store.transaction() as txn:
        txn.put_row(schema.GARBAGE, b"key", {"store": "the right one"})
    overwrite(store, b"right", b"wrong")
    quarantine = Quarantine(store, Limits(), lambda: 0)
    for _ in range(2):
        assert list(quarantine.readable(schema.GARBAGE, dict)) == []
        assert quarantine.put_back() == 1


def test_a_row_of_meta_beyond_correction_is_named_until_it_is_replaced(store):
    with store.transaction() as txn:
        txn.put(schema.HIGHEST_POSITION, b"", b"is right")
    overwrite(store, b"right", b"wrong")
    with pytest.raises(DamagedRow, match=r"queue\.highest"):
        store.read().get(schema.HIGHEST_POSITION)
    scrub(store)
    assert "queue.highest" in store.scrub.describe_problems()[0]
    with store.transaction() as txn:
        txn.put(schema.HIGHEST_POSITION, b"", b"new")
    scrub(store)
    assert store.scrub.describe_problems() == []


def test_a_table_whose_name_is_corrupt_does_not_begin_empty(tmp_path):
    with closing(LocalStore(tmp_path, Limits())) as store:
        pass
    overwrite(store, b"overlay", b"overlax")
    with pytest.raises(DamagedTable, match="the table overlay"):
        LocalStore(tmp_path, Limits())


@pytest.mark.skipif(sys.maxsize < 1 << 32, reason="the offset is that of a 64-bit machine")
def test_a_corrupt_header_does_not_undo_the_last_commit(tmp_path):
    with closing(LocalStore(tmp_path, Limits())) as store:
        page_bytes = store.env.stat()["psize"]
    for page in range(2):
        flip(tmp_path / "data.mdb", 8 * (page * page_bytes + 144 + 3))
        with pytest.raises(DamagedTable, match="headers"):
            LocalStore(tmp_path, Limits())
        flip(tmp_path / "data.mdb", 8 * (page * page_bytes + 144 + 3))
