"""A registry below feature level 8 is refused unchanged, and its migration loses no acknowledged write."""

import asyncio
import json
import lzma
import shutil
from contextlib import closing

import msgpack
import pytest

from chaos.fuzz.apply import outcome
from raftreg import config
from raftreg import main as serving
from raftreg.cli.main import main
from raftreg.migrations import newest_log, rows
from raftreg.migrations import store as migration
from raftreg.migrations.newest_log import LogEnd
from raftreg.migrations.old_rules import Replay
from raftreg.offline import check, recovery, voter_change
from raftreg.state import machine, queries
from raftreg.state.encoding.tables import ZONES, prefix_end, read_head
from raftreg.state.limits import EPOCH_IDS_SKIPPED
from raftreg.state.zones import revocations
from raftreg.storage.errors import StoreError
from raftreg.storage.store import Store
from tests.formats import make
from tests.formats.freeze import FIRST, HERE, unpack
from tests.formats.site import data_of
from tests.harness.gateway import running
from tests.harness.registry import Registry, registry, until
from tests.harness.release_archives import replace_stores
from tests.harness.state_life import a_state

LATEST = HERE / "3cf2a91d"
EXPECTED = {file.parent: json.loads(file.read_text())["peer"] for file in sorted(HERE.glob("*/expected.json"))}
OUTDATED = [release for release, peer in EXPECTED.items() if peer["level"] < 8]
OLD_LOGS = msgpack.unpackb(lzma.decompress((LATEST / "old_logs.msgpack.xz").read_bytes()))
# The registry computes these from the other fields, by today's rules.
DERIVED = ("replication", "backup_of", "revision")
FALSE_ALARM = "a scrub found that row I:0000000000000001: 1 rows of its listing indexes are missing"


def raftreg(*arguments):
    return main([str(argument) for argument in arguments])


def stopped(tmp_path, stores):
    """Return a registry that doesn't run, with these stores by the name of their peer."""
    cluster = Registry(tmp_path / "cluster", "".join(stores), make.LIMITS, True, 8)
    for name, stored in stores.items():
        shutil.rmtree(cluster.directory / name / "store")
        stored.rename(cluster.directory / name / "store")
    return cluster


def with_store_of(release, tmp_path):
    make.unpack_store(release / "peer.tar.xz", tmp_path / "store")
    return stopped(tmp_path, {"a": tmp_path / "store"}).directory / "a"


def killed_stores(name, tmp_path):
    site = unpack(LATEST / f"{name}.tar.xz", tmp_path / "site")
    return {peer: site / "registry" / peer / "store" for peer in "abc"}


def contents(directory):
    return {file: file.read_bytes() for file in directory.rglob("*") if file.is_file() and "lock" not in file.name}


def without_derived(images):
    return [{name: value for name, value in image.items() if name not in DERIVED} for image in images]


async def assert_acknowledged_writes(cluster, tmp_path):
    """Check that all peers have what the killed registry had acknowledged, and return the next ID."""
    acknowledged = json.loads((tmp_path / "site/acknowledged.json").read_text())
    await cluster.leader()

    async def all_have_caught_up():
        return len({machine.digest(peer.store.view()) for peer in cluster.peers.values()}) == 1

    await until(all_have_caught_up)
    async with cluster.client() as client:
        assert (await client.list_images(limit=100))["images"] == acknowledged["images"]
        assert (await client.status())["voters"]["names"] == ["a", "b", "c"]
        first, _ = await client.allocate_ids()
    return first - acknowledged["last_id"] - 1


# -- one store ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("release", OUTDATED, ids=lambda release: release.name)
def test_an_outdated_store_is_refused_unchanged_and_the_message_names_the_command(release, tmp_path, capsys):
    peer = with_store_of(release, tmp_path)
    before = contents(peer)
    with pytest.raises(StoreError, match=f"raftreg migrate {peer}"):
        asyncio.run(serving.running(config.load(peer)).__aenter__())
    for command in (("config", "check", peer), ("backup", "create", tmp_path / "backup", "--config", peer)):
        assert raftreg(*command) != 0
        assert "raftreg migrate" in capsys.readouterr().err
    assert raftreg("verify", "--offline", peer) == 0
    assert "raftreg migrate" in capsys.readouterr().out
    assert contents(peer) == before


@pytest.mark.parametrize("release", OUTDATED, ids=lambda release: release.name)
def test_a_migrated_store_has_all_that_was_counted(release, tmp_path):
    peer = with_store_of(release, tmp_path)
    assert raftreg("migrate", peer) == 0
    assert check.check(peer).findings == []
    found = make.found_in(peer)
    wanted = EXPECTED[release]
    assert (found["level"], found["images"]) == (8, wanted["images"])
    assert found["counts"].items() >= wanted["counts"].items()
    with closing(Store(peer, map_size_bytes=make.MAP_SIZE_BYTES)) as store:
        assert revocations.count_revocations(store.view()) == wanted["rows"].get("56", 0)


@pytest.mark.parametrize(("release", "is_false"), [(FIRST, True), (HERE / "922449c", True), (FIRST, False)])
def test_only_a_false_alarm_about_corruption_is_cleared(release, is_false, tmp_path):
    peer = with_store_of(release, tmp_path)
    with closing(Store(peer, map_size_bytes=make.MAP_SIZE_BYTES)) as store:
        store.put_damage(FALSE_ALARM if is_false else "its digest differs")
        store.commit()
    assert (check.check(peer).findings == []) == is_false
    assert (raftreg("migrate", peer) == 0) == is_false
    assert (check.check(peer).findings == []) == is_false


def test_corrupt_rows_are_not_migrated(tmp_path, capsys):
    peer = with_store_of(FIRST, tmp_path)
    with closing(Store(peer, map_size_bytes=make.MAP_SIZE_BYTES)) as store:
        store.view().delete_range(ZONES, prefix_end(ZONES))
        store.commit()
    before = contents(peer / "store")
    assert raftreg("verify", "--offline", peer) != 0
    assert raftreg("migrate", peer) != 0
    assert "not those that its digest was made of" in capsys.readouterr().err
    assert contents(peer / "store") == before


# -- the unapplied log --------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("old", OLD_LOGS, ids=lambda old: f"level {old['level']}")
def test_unapplied_entries_get_the_outcomes_and_ids_of_their_own_level(old, tmp_path, monkeypatch):
    monkeypatch.setattr(rows, "_BATCH_IMAGES", 2)
    with a_state(tmp_path, level=None) as view:
        for key, value in old["rows"]:
            view.put(key, value)
        replay = Replay.of(view, old["log"])
        rows.convert(view)
        machine.validate_state(view)
        for entry, wanted in zip(old["log"], old["outcomes"], strict=True):
            (result,) = replay.apply(view, machine.applied_index(view) + 1, entry)
            assert [outcome(result), read_head(view).next_id] == wanted, (msgpack.unpackb(entry), result)
        machine.validate_state(view)
        assert without_derived(queries.state_chunk(view, 0, 1000)[0]) == without_derived(old["images"])


@pytest.mark.slow
@pytest.mark.parametrize(
    "release", [one for one in OUTDATED if (one / "histories.msgpack.xz").exists()], ids=lambda one: one.name
)
def test_random_entries_of_an_old_release_lead_to_a_valid_state(release, tmp_path, caplog):
    for number, history in enumerate(msgpack.unpackb(lzma.decompress((release / "histories.msgpack.xz").read_bytes()))):
        with a_state(tmp_path, str(number), level=None) as view:
            replay = Replay.of(view, [entry for entry, _ in history])
            rows.convert(view)
            for index, (entry, _) in enumerate(history, 1):
                replay.apply(view, index, entry)
            machine.validate_state(view)
    assert "defect" not in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize(("name", "skipped_ids"), [("killed", 0), ("unraised", EPOCH_IDS_SKIPPED)])
async def test_killed_peers_keep_every_write_and_their_zone_drains_its_queue(name, skipped_ids, tmp_path):
    async with registry(tmp_path, "abc") as cluster:
        await replace_stores(cluster, killed_stores(name, tmp_path))
        assert await assert_acknowledged_writes(cluster, tmp_path) == skipped_ids
        (tmp_path / "site/fra/zonegw.toml").unlink()
        async with running(tmp_path / "site/fra", registry=cluster) as zone, cluster.client() as client:
            await zone.drained()
            (pending,) = (await client.list_images(name="pending"))["images"]
            assert await zone.data({"self": f"/v2/images/{pending['uuid']}"}) == data_of("pending")


# -- several voters -----------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("positions", "chosen"),
    [
        ({"a": LogEnd(1, 2, 7), "b": LogEnd(1, 2, 9), "c": LogEnd(1, 2, 9)}, "b"),
        ({"a": LogEnd(1, 2, 9), "b": LogEnd(1, 3, 7), "c": None}, "b"),
        ({"a": LogEnd(1, 9, 9), "b": LogEnd(1, 9, 9), "c": LogEnd(3, 1, 2)}, "c"),
    ],
)
def test_the_most_advanced_log_of_a_majority_is_chosen(positions, chosen):
    typed = newest_log.as_options(positions).split()[1::2]
    assert newest_log.choose("abc", dict(map(newest_log.parse_position, typed))) == chosen


def test_a_mistyped_position_is_refused():
    text = newest_log.position_text("b", LogEnd(1, 2, 16))
    for index in range(len(text)):
        for typed in ("", "7", "c", text[index] * 2):
            if typed != text[index]:
                with pytest.raises(StoreError, match="mistyped"):
                    newest_log.parse_position(text[:index] + typed + text[index + 1 :])


def test_a_directory_without_a_peer_is_named(tmp_path, capsys):
    assert raftreg("migrate", tmp_path / "typo") == 1
    assert "typo has no raftreg.toml" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("positions", "message"),
    [
        ({"a": LogEnd(1, 1, 9), "b": LogEnd(1, 1, 9)}, "on the machines of c too"),
        ({"a": LogEnd(1, 1, 9), "b": None, "c": None}, "raftreg recover"),
        ({"a": None, "b": None, "c": None, "d": None}, "d is not one of the voters"),
    ],
)
def test_no_log_is_chosen_that_may_lack_a_write(positions, message):
    with pytest.raises(StoreError, match=message):
        newest_log.choose("abc", positions)


@pytest.mark.slow
async def test_voters_on_several_machines_follow_the_printed_steps(tmp_path, capsys):
    cluster = stopped(tmp_path, killed_stores("unraised", tmp_path))
    (cluster.directory / "ca.key").unlink()
    (cluster.directory / "a/store/data.wal").unlink()  # so a lacks acknowledged writes
    before = contents(cluster.directory)

    async def on(name, *arguments):
        status = await asyncio.to_thread(raftreg, *arguments, cluster.directory / name)
        printed = capsys.readouterr()
        return status, printed.out + printed.err

    positions = []
    for name in "abc":
        status, printed = await on(name, "migrate")
        assert status != 0
        positions += printed.partition("Known so far:")[2].split()
    assert positions[:2] == ["--position", "a=lost"]
    status, printed = await on("c", "migrate", *positions)
    assert (status, "raftreg migrate DIR-OF-b" in printed) == (1, True)
    stale = newest_log.position_text("b", LogEnd(1, 1, 99))
    status, printed = await on("b", "migrate", *positions[:3], stale, *positions[4:])
    assert (status, "may have run since" in printed) == (1, True)
    assert contents(cluster.directory) == before

    status, printed = await on("b", "migrate", *positions)
    assert status == 0
    for name in "ac":
        (line,) = (line for line in printed.splitlines() if f"on the machine of {name}" in line)
        (cluster.directory / name / "store").rename(tmp_path / name)
        assert (await on(name, "peer", "rewrite", *line.partition(f"DIR-OF-{name}")[2].split()))[0] == 0
    try:
        for name in "abc":
            await cluster.start(name)
        assert await assert_acknowledged_writes(cluster, tmp_path) == EPOCH_IDS_SKIPPED
    finally:
        await cluster.stop_all()


class Crash(BaseException):
    """Ends a command at once, as a kill does."""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("owner", "step", "calls"),
    [
        (rows, "_count_retired_zones", 0),
        (machine, "apply", 20),
        (migration, "_scrub", 0),
        (Store, "commit", 0),
        (recovery, "move_aside", 0),
        (recovery, "move_aside", 1),
        (voter_change, "_make_store", 0),
        (voter_change, "_make_store", 1),
        (voter_change, "change_store", 0),
        *((voter_change, "rewrite", calls) for calls in range(4)),
    ],
    ids=lambda value: getattr(value, "__name__", value),
)
async def test_a_migration_is_completed_by_repeating_it_after_a_crash(owner, step, calls, tmp_path, monkeypatch):
    cluster = stopped(tmp_path, killed_stores("unraised", tmp_path))
    genuine = getattr(owner, step)
    left = iter(range(calls))

    def crashing(*arguments, **options):
        if next(left, None) is None:
            raise Crash
        return genuine(*arguments, **options)

    with monkeypatch.context() as patch:
        patch.setattr(owner, step, crashing)
        with pytest.raises(Crash):
            await asyncio.to_thread(raftreg, "migrate", cluster.directory)
    assert await asyncio.to_thread(raftreg, "migrate", cluster.directory) == 0
    try:
        for name in "abc":
            await cluster.start(name)
        assert await assert_acknowledged_writes(cluster, tmp_path) == EPOCH_IDS_SKIPPED
    finally:
        await cluster.stop_all()


@pytest.mark.slow
async def test_a_lone_survivor_is_migrated_by_its_recovery(tmp_path):
    cluster = stopped(tmp_path, killed_stores("unraised", tmp_path))
    peer = cluster.directory / "b"
    assert await asyncio.to_thread(raftreg, "recover", "--from-survivor", peer, "--yes") == 0
    acknowledged = json.loads((tmp_path / "site/acknowledged.json").read_text())
    wanted = sorted([image["number"], image["uuid"], image["name"]] for image in acknowledged["images"])
    assert make.found_in(peer)["images"] == wanted
    assert check.check(peer).findings == []
