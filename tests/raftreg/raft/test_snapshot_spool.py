"""A spool is read while it is still being written, and what a generation left behind goes without a trace."""

from __future__ import annotations

import time
from contextlib import closing
from pathlib import Path

import pytest

from raftreg.config import Limits
from raftreg.raft.snapshot_spool import Spool, SpoolKeeper, SpoolReader
from raftreg.storage.identity import initialise
from raftreg.storage.snapshot_file import Malformed, copy_to_spool
from raftreg.storage.store import Store


@pytest.fixture
def store(tmp_path: Path) -> Store:
    initialise(tmp_path, cluster_id="test", peer="a", peers="a")
    store = Store(tmp_path, map_size_bytes=1 << 26)
    store.put_log(1, 1, b"x")
    store.put_log(2, 1, b"y")
    for number in range(500):
        store.view().put(b"key%06d" % number, bytes(100))
    store.commit()
    return store


def snapshot(store: Store, path: Path) -> bytes:
    reader = store.begin_read()
    copy_to_spool(reader, 2, path, 1000, 60.0)
    reader.close()
    return path.read_bytes()


def take_all(reader: SpoolReader) -> list[tuple[int, bool]]:
    taken = []
    while (following := reader.take()) is not None:
        taken.append((following[0][1], following[1]))
        if following[1]:
            break
    return taken


def test_chunks_are_taken_as_they_are_written_and_the_last_is_known_as_the_last(store: Store, tmp_path: Path) -> None:
    content = snapshot(store, tmp_path / "whole")
    spool = Spool(tmp_path / "growing", 0.0)
    taken: list[tuple[int, bool]] = []
    reader: SpoolReader | None = None
    for written in range(0, len(content) + 4096, 4096):
        spool.path.write_bytes(content[:written])
        spool.read_header()
        if spool.index and reader is None:
            reader = SpoolReader(spool)
        if reader is not None:
            taken += take_all(reader)
    assert reader is not None
    assert spool.index == 2
    assert not any(last for _, last in taken)
    spool.complete = True
    taken += take_all(reader)
    assert [sequence for sequence, _ in taken] == list(range(len(taken)))
    assert [last for _, last in taken] == [False] * (len(taken) - 1) + [True]
    reader.close()
    with closing(SpoolReader(spool, 7)) as reader:
        assert take_all(reader)[0] == (7, False)
    store.close()


def test_a_spool_that_ends_early_is_not_taken_for_complete(store: Store, tmp_path: Path) -> None:
    content = snapshot(store, tmp_path / "whole")
    spool = Spool(tmp_path / "short", 0.0, complete=True)
    spool.path.write_bytes(content[: len(content) // 2])
    with pytest.raises(Malformed, match="ends before"), closing(SpoolReader(spool)) as reader:
        take_all(reader)
    store.close()


@pytest.mark.parametrize(("rows_max", "whole_rows_max", "steps"), [(100, 0, 5), (100, 1000, 1), (100, 250, 4)])
def test_an_old_generation_is_deleted_in_steps_until_the_rest_may_be_dropped_at_once(
    store: Store, rows_max: int, whole_rows_max: int, steps: int
) -> None:
    store.begin_install()
    store.install_rows([(b"a", b"b")])
    store.flip_generation()
    store.commit()
    before = store.used_bytes()
    taken = 0
    while store.reclaim(rows_max, whole_rows_max):
        store.commit()
        taken += 1
        assert taken < 100
    assert taken == steps
    assert store.abandoned_generations == 0
    assert store.used_bytes() < before
    assert store.view().get(b"a") == b"b"
    store.close()


def keeper_of(store, **options):
    return SpoolKeeper(store, Limits(), applied_index=lambda _view: 2, on_end=lambda: None, **options)


def request_copy(keeper):
    assert keeper.ready(1) is None
    keeper.after_commit()


def test_a_start_deletes_the_spool_that_a_crash_has_left_but_no_directory(store, tmp_path):
    (tmp_path / "spool" / "lost+found").mkdir(parents=True)
    (tmp_path / "spool" / "2-crashed").write_bytes(b"partial")
    keeper_of(store, threaded=False)
    assert [path.name for path in (tmp_path / "spool").iterdir()] == ["lost+found"]
    store.close()


def test_a_copy_begins_only_when_the_disk_has_space_for_it_beside_the_reserve(store, monkeypatch):
    needed_bytes = store.used_bytes() + Limits().disk_reserve_bytes
    for free_bytes, is_copied in ((needed_bytes - 1, False), (needed_bytes, True)):
        monkeypatch.setattr(store, "free_disk_bytes", lambda free_bytes=free_bytes: free_bytes)
        with closing(keeper_of(store, threaded=False)) as keeper:
            request_copy(keeper)
            assert (keeper.ready(1) is not None) == is_copied
            assert ("the disk lacks" in (keeper.problem.text or "")) != is_copied
    store.close()


def test_a_copying_process_that_fails_is_reported_and_leaves_no_file(store, tmp_path):
    with closing(keeper_of(store, threaded=True, copy_module="no_such_module")) as keeper:
        request_copy(keeper)
        while keeper.problem.text is None:
            keeper.follow(in_use=True)
            time.sleep(0.01)
        assert "the copying process ended early" in keeper.problem.text
        assert keeper.ready(1) is None
        assert keeper.damage is None
    assert list((tmp_path / "spool").iterdir()) == []
    store.close()
