"""Archiving in apply, and the files, without a peer."""

from contextlib import closing, suppress
from random import Random
from uuid import UUID

import pytest

from ops.bench.archive import archive_all
from raftreg.archive import file
from raftreg.archive.directory import Directory
from raftreg.migrations import rows
from raftreg.state import queries
from raftreg.state.context import Context
from raftreg.state.encoding.tables import unpack
from raftreg.state.history import archived, archiving, image_history
from raftreg.state.servers.standing import standing_of
from raftreg.storage.store import Store
from tests.formats import make
from tests.harness.state_life import Gateway, Life, a_state, create, delete, imported, location, uuid_of

COMPACT = {"op": "compact_changes", "floor": 1000}
ADD = {"op": "add_archive_file", "digest": bytes(16), "size": 1}


@pytest.fixture
def life(tmp_path):
    with a_state(tmp_path, "store") as view:
        life = Life(view)
        life.do({"op": "register_zone", "zone": "fra"})
        yield life


def due(life, until_us):
    return [one.number for one in archiving.find_due(life.view, 0, until_us)[0]]


def test_deletions_are_archived_and_their_numbers_and_uuids_stay_taken(life, tmp_path):
    gateway, directory = Gateway(life), Directory(tmp_path)
    gateway.open()
    gateway.grant(5)
    gateway.send(create("a", number=1))
    gateway.send(create("b", number=2))
    life.do(delete(1), delete(2), COMPACT)
    refs = [{"number": number, "uuid": uuid_of(alias)} for number in (1, 2, 3) for alias in "abc"]
    commands = [{"op": "delete_image", "image": ref} for ref in (*refs, {"number": 1}, {"uuid": uuid_of("b")})]

    def answers():
        codes = [result["error"]["code"] for result in life.do(*commands, create("a"), imported("b"))]
        return codes, queries.deletion_statuses(life.view, refs), gateway.send(create("c", number=2))

    before = answers()
    archive_all(life, directory)
    assert queries.counts(life.view)["tombstones"] == 0
    assert answers() == before
    records = [archiving.Record(*unpack(directory.record(directory.names()[0], number))) for number in (1, 2)]
    assert [one.tombstone["name"] for one in records] == ["a", "b"]
    assert [[act[2] for act in one.acts] for one in records] == [["created", "deleted"]] * 2
    assert "ok" in gateway.send(create("c", number=3))


@pytest.mark.parametrize("release", ["32406e3", "922449c"])
def test_what_a_release_stored_of_deleted_images_moves_to_the_archive(tmp_path, release):
    make.unpack_store(make.HERE / release / "peer.tar.xz", tmp_path / "store")
    with closing(Store(tmp_path, map_size_bytes=make.MAP_SIZE_BYTES)) as store:
        rows.convert(store.view())
        life, directory = Life(store.view(), validate=False), Directory(tmp_path)
        life.now_us = queries.counts(life.view)["time_us"]
        while life.ok(COMPACT)["more"]:
            pass
        deleted = [queries.get_image(life.view, {"number": number}) for number in due(life, life.now_us)]
        before = {one["number"]: (one["uuid"], image_history.page(life.view, one, 0)[0]) for one in deleted}
        life.validate = True
        archive_all(life, directory)
        assert archived.totals(life.view).images == len(before) > 0
    for number, expected in before.items():
        tombstone, acts = unpack(directory.record(directory.names()[0], number))
        assert (tombstone["uuid"], [image_history.StoredAct._make(act)._asdict() for act in acts]) == expected


def test_a_tombstone_stays_for_its_holders_its_import_and_the_changefeed(life):
    life.do(create("held", locations=[location("k")]), imported("glance", locations=[]), create("late"))
    life.do(delete(1), delete(2), COMPACT, delete(3), ADD, {"op": "archive_images", "serial": 1, "numbers": [1, 2, 3]})
    assert (due(life, life.now_us), archived.totals(life.view).images) == ([], 0)
    life.now_us += 1000
    finish = {"op": "finish_import", "zone": "fra", "uuid": uuid_of("glance")}
    life.do({"op": "confirm_deletions", "zone": "fra", "numbers": [1]}, finish, COMPACT)
    assert (due(life, life.now_us - 1), due(life, life.now_us)) == ([2, 3], [1, 2, 3])


def test_rows_leave_only_for_a_listed_file_that_was_made_of_them_and_it_lasts_as_their_histories(life, tmp_path):
    move = {"op": "archive_images", "serial": 1, "numbers": [1]}
    expire = {"op": "expire_archive", "serials": [1, 2], "history_keep_s": 10}
    life.do(create("a"), delete(1), COMPACT, ADD, move | {"checksums": [7]}, expire, move)
    assert archived.totals(life.view) == (1, 1, 0)
    life.now_us += 9_000_000
    archive_all(life, Directory(tmp_path))
    life.do(expire)
    assert archived.totals(life.view) == (2, 1, 1)
    life.now_us += 1_000_000
    life.do(expire)
    assert archived.files(life.view) == []
    assert life.refused(create("a"))["code"] == "uuid_taken"
    # That is how a gateway checks the UUID that a client has chosen.
    standings = [standing_of(life.view, "fra", {"uuid": uuid_of(name)})["standing"] for name in ("a", "new")]
    assert standings == ["deleted", "unknown"]


@pytest.mark.parametrize("bits", [128, 20])
def test_every_archived_uuid_is_found_and_takes_at_most_64_bytes(life, bits):
    life.do(ADD)
    chance, ctx = Random(1), Context(life.view)
    uuids = [str(UUID(int=one)) for one in {0, 2**128 - 1, *(2 * chance.getrandbits(bits - 1) for _ in range(3000))}]
    chance.shuffle(uuids)
    for number, uuid in enumerate(uuids, 1 << 42):
        archived.record_archived(ctx, 1 + number % 3, number, uuid, number + 1)
    for number, uuid in enumerate(uuids, 1 << 42):
        assert archived.by_uuid(life.view, uuid) == (number, uuid, number + 1)
        assert archived.serial_of(life.view, number) == 1 + number % 3
        assert archived.by_uuid(life.view, uuid[:-1] + "1") is None
    stat = life.view.txn.stat(life.view.db)
    assert (stat["leaf_pages"] + stat["overflow_pages"]) * stat["psize"] <= 64 * len(uuids)


def test_a_damaged_file_gives_the_right_record_or_an_error(tmp_path, monkeypatch):
    monkeypatch.setattr(file, "_BLOCK_BYTES", 20)
    writer, path, records = file.Writer(), tmp_path / "file", {n: b"record %d" % n for n in range(2, 16, 2)}
    writer.add(archiving.DueImage(number, record, 0) for number, record in records.items())
    path.write_bytes(data := writer.finish())
    assert [file.record_in(path, number) for number in range(17)] == [records.get(number) for number in range(17)]
    for at in range(len(data)):
        for damaged in (data[:at], data[:at] + bytes((data[at] ^ 0x41,)) + data[at + 1 :]):
            path.unlink()
            path.write_bytes(damaged)
            with suppress(OSError):
                assert file.record_in(path, 8) == records[8]
