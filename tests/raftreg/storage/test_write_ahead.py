"""The write-ahead file gives back what was acknowledged, tells a torn write from corruption, and notices a loss."""

import hashlib
import random
import shutil
from contextlib import closing

import lmdb
import msgpack
import pytest

from raftreg.storage import write_ahead
from raftreg.storage.directories import move_aside
from raftreg.storage.errors import StoreError
from raftreg.storage.identity import DATA, IDENTITY, WRITE_AHEAD, initialise, read_identity
from raftreg.storage.records import LogEntry, unseal
from raftreg.storage.store import Store
from raftreg.storage.write_ahead import SECTOR_BYTES, Mark, Record, WriteAheadFile, read_file, replay
from tests.harness.seeds import SEED

SIZE_BYTES = 64 << 10
MAP_BYTES = 1 << 26


@pytest.fixture
def file(tmp_path):
    (tmp_path / DATA).touch()
    with closing(WriteAheadFile(tmp_path, SIZE_BYTES, sync=False)) as file:
        yield file


def any_record(chance):
    size = chance.choice([0, 1, 470, 475, 480, 3000, 3880, 9000])
    return Record([LogEntry(chance.randbytes(size), chance.randrange(1 << 40), 3)], {b"row": chance.randbytes(4)})


def rounds(file, directory, chance, count=60):
    """Append records in several rounds. Yields the mark, the round's records, and the file before and after each."""
    mark, records = file.begin_round(), []
    for _ in range(count):
        record, before = any_record(chance), read_file(directory)
        if chance.random() < 0.1 or not file.append(record):
            assert read_file(directory) == before
            mark, records = file.begin_round(), []
            assert replay(before, mark) == ([], None), "records of earlier rounds are not replayed"
            continue
        records = [*records, record]
        yield mark, records, before, read_file(directory)


def changed_sectors(before, after):
    starts = range(0, SIZE_BYTES, SECTOR_BYTES)
    return [start for start in starts if before[start : start + SECTOR_BYTES] != after[start : start + SECTOR_BYTES]]


def with_sectors(content, other, starts):
    mixed = bytearray(content)
    for start in starts:
        mixed[start : start + SECTOR_BYTES] = other[start : start + SECTOR_BYTES]
    return bytes(mixed)


def test_a_torn_record_is_dropped_and_is_no_loss(file, tmp_path):
    chance = random.Random(SEED)
    for mark, records, before, after in rounds(file, tmp_path, chance):
        assert replay(after, mark) == (records, None)
        written = changed_sectors(before, after)
        arrived = chance.sample(written, chance.randrange(len(written)))
        assert replay(with_sectors(before, after, arrived), mark) == (records[:-1], None)


def test_a_flipped_bit_or_a_blank_sector_is_a_loss_even_in_the_last_record(file, tmp_path):
    chance = random.Random(SEED)
    for mark, records, before, after in rounds(file, tmp_path, chance):
        start = chance.choice(changed_sectors(before, after))
        flipped = bytearray(after)
        flipped[start + chance.randrange(SECTOR_BYTES)] ^= 1 << chance.randrange(8)
        for damaged in (bytes(flipped), with_sectors(after, bytes(SIZE_BYTES), [start]), after[: start + 100]):
            found = replay(damaged, mark)
            assert found.loss is not None
            assert found.records == records[:-1]


def test_a_write_that_the_disk_has_dropped_is_a_loss_if_a_record_follows(file, tmp_path):
    mark, contents = file.begin_round(), [read_file(tmp_path)]
    records = [Record([LogEntry(b"x" * 2000, index, 1)], {}) for index in (1, 2, 3)]
    for record in records:
        file.append(record)
        contents.append(read_file(tmp_path))
    for start in changed_sectors(contents[1], contents[2]):
        found = replay(with_sectors(contents[3], contents[1], [start]), mark)
        assert found.records == records[:1]
        assert "lacks a record" in found.loss


def test_the_file_does_not_fit_a_checkpoint_before_its_round(file, tmp_path):
    older = file.begin_round()
    file.begin_round()  # this checkpoint may hold entries that no record has
    file.append(Record([], {}))
    assert "newer than data.mdb" in replay(read_file(tmp_path), older).loss


def test_the_format_is_that_of_the_first_release_with_the_file(tmp_path, monkeypatch):
    monkeypatch.setattr(write_ahead.secrets, "token_bytes", lambda _size: b"file id!")
    (tmp_path / DATA).touch()
    with closing(WriteAheadFile(tmp_path, 8192, sync=False)) as file:
        assert file.begin_round() == Mark(b"file id!", 8192, 0, 2)
        file.append(Record([LogEntry(b"command" * 100, 7, 3)], {b"commit_index": b"\x06"}))
    assert hashlib.sha256(read_file(tmp_path)).hexdigest()[:16] == "bc430172c125aa99"


# -- in a store ---------------------------------------------------------------------------------------------------


def opened(directory, **options):
    return closing(Store(directory, map_size_bytes=MAP_BYTES, sync=False, **options))


def run(store):
    """Begin as a peer does."""
    store.commit()
    store.begin_write_ahead()


def acknowledge(store, *indexes):
    for index in indexes:
        store.put_log(index, 2, b"entry %d" % index)
        store.put_hard_state(2, "a")
        store.put_commit_index(index - 1)
        assert store.write_ahead()


def killed(directory, **identity):
    """Make a store with the entries 1 and 2 in LMDB, and 3 and 4 in the file. Returns the file of the first entry."""
    initialise(directory, cluster_id="test", **{"peer": "b", "peers": "abc", **identity})
    with opened(directory) as store:
        run(store)
        acknowledge(store, 1)
        old = read_file(store.path)
        acknowledge(store, 2)
        store.commit()
        acknowledge(store, 3, 4)
        store.put_log(5, 2, b"never durable")
    return old


def indexes(entries):
    return [entry.log_index for entry in entries]


def stored_format(directory):
    with lmdb.open(str(directory / "store"), max_dbs=4, readonly=True) as env:
        meta = env.open_db(b"meta", create=False)
        with env.begin() as txn:
            return msgpack.unpackb(unseal(IDENTITY, txn.get(IDENTITY, db=meta)))["format"]


@pytest.mark.parametrize("read_only", [True, False])
def test_a_killed_peers_store_shows_all_acknowledged_entries_and_opening_it_changes_no_file(tmp_path, read_only):
    killed(tmp_path)
    before = [(tmp_path / "store" / name).read_bytes() for name in (DATA, WRITE_AHEAD)]
    with opened(tmp_path, read_only=read_only) as store:
        assert indexes(store.load_log()) == [1, 2, 3, 4]
        assert indexes(store.log_after(1)) == [2, 3, 4]
        assert indexes(store.log_back_from(3)) == [3, 2, 1]
        assert store.last_log_entry() == (b"entry 4", 4, 2)
        assert (store.hard_state(), store.commit_index(), store.recovering()) == ((2, "a"), 3, False)
    assert [(tmp_path / "store" / name).read_bytes() for name in (DATA, WRITE_AHEAD)] == before


def test_a_store_has_a_format_that_earlier_releases_refuse_until_lmdb_holds_everything(tmp_path):
    killed(tmp_path)
    assert stored_format(tmp_path) == 2
    assert read_identity(tmp_path).peer == "b"
    with opened(tmp_path) as store:
        run(store)
        acknowledge(store, 5)
        store.end_write_ahead()
        store.commit()
    assert stored_format(tmp_path) == 1
    (tmp_path / "store" / WRITE_AHEAD).unlink()
    with opened(tmp_path) as store:
        assert (indexes(store.load_log()), store.recovering()) == ([1, 2, 3, 4, 5], False)


@pytest.mark.parametrize(
    ("mishap", "loss"), [("missing", "is missing"), ("old", "is older than"), ("foreign", "is not the one")]
)
def test_a_voter_with_a_missing_old_or_foreign_file_must_recover_and_remembers_that(tmp_path, mishap, loss):
    old, file = killed(tmp_path / "b"), tmp_path / "b" / "store" / WRITE_AHEAD
    killed(tmp_path / "c", peer="c")
    file.unlink()
    if mishap != "missing":
        file.write_bytes(old if mishap == "old" else read_file(tmp_path / "c" / "store"))
    for read_only in (True, False):
        with opened(tmp_path / "b", read_only=read_only) as store:
            assert loss in store.loss
            assert (indexes(store.load_log()), store.recovering()) == ([1, 2], True)
    with opened(tmp_path / "b") as store:
        run(store)
    with opened(tmp_path / "b") as store:
        assert (store.loss, store.recovering()) == (None, True)


def test_an_observer_without_its_file_just_catches_up(tmp_path):
    killed(tmp_path, peer="o", observer=True)
    (tmp_path / "store" / WRITE_AHEAD).unlink()
    with opened(tmp_path) as store:
        assert (indexes(store.load_log()), store.recovering()) == ([1, 2], False)


@pytest.mark.parametrize(
    "change",
    [
        lambda store: store.delete_log(4, 4),
        lambda store: store.put_members(b"members"),
        lambda store: store.put_recovered(2, 4),
        lambda store: store.put_recovering(False),
        lambda store: store.begin_install(),
        lambda store: store.put_log(5, 2, bytes(write_ahead.FILE_BYTES)),
    ],
    ids=["truncation", "members", "recovered", "recovering", "snapshot", "large entry"],
)
def test_other_changes_need_a_checkpoint(tmp_path, change):
    killed(tmp_path)
    with opened(tmp_path) as store:
        run(store)
        change(store)
        assert not store.write_ahead()
        store.commit()
        assert store.write_ahead()


def test_a_file_that_cannot_be_written_is_named(tmp_path):
    initialise(tmp_path, cluster_id="test", peer="b", peers="abc")
    (tmp_path / "store" / WRITE_AHEAD).symlink_to("/nowhere/data.wal")
    with opened(tmp_path) as store, pytest.raises(StoreError, match=r"data\.wal can't be written"):
        run(store)


def test_a_store_that_is_moved_aside_within_its_disk_keeps_its_file(tmp_path):
    killed(tmp_path / "disk")
    (tmp_path / "store").symlink_to(tmp_path / "disk" / "store")
    aside = move_aside(tmp_path / "store" / DATA, "old", WRITE_AHEAD)
    assert not (tmp_path / "store" / WRITE_AHEAD).exists()
    shutil.copytree(aside, tmp_path / "again" / "store")
    with opened(tmp_path / "again") as store:
        assert (indexes(store.load_log()), store.loss) == ([1, 2, 3, 4], None)
