"""What releases have written to disk is read by this one: stores of peers and gateways, logs, backups.

The fixtures and their origin: `tests.formats.freeze`. A refusal's wording is among what a digest covers, so a log
that is replayed to another digest may just have been refused in other words: these are part of the format too.
"""

from __future__ import annotations

import json
import lzma
import shutil
import tomllib
from contextlib import closing
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any

import lmdb
import msgpack
import pytest

from chaos.checkout import ROOT
from raftreg.archive.directory import Directory
from raftreg.backup import create as backup
from raftreg.backup.file import Backup
from raftreg.config import load
from raftreg.offline import check as offline_check
from raftreg.offline import init as cluster_init
from raftreg.offline import recovery
from raftreg.state import commands, first_release, levels, machine, queries
from raftreg.state.encoding import indexes, tables
from raftreg.state.encoding.tables import read_head, unpack
from raftreg.state.history import archived, archiving, image_history
from raftreg.state.images import listing
from raftreg.storage.store import Store
from raftreg.stored_peer import Configured
from raftreg.upgraded_store import UpgradedStore
from tests.formats import freeze, make
from tests.harness.gateway import running
from tests.harness.registry import registry
from tests.harness.state_life import Life, a_state
from zonegw.database.store import TABLES

RELEASES = sorted(file.parent for file in make.HERE.glob("*/expected.json"))
WITH_ARCHIVE = [one for one in RELEASES if json.loads((one / "expected.json").read_text())["peer"]["level"] >= 4]
# The first release has rules of its own: see test_first_release.py.
HISTORIES = sorted(file for file in make.HERE.glob("*/histories.msgpack.xz") if file.parent != freeze.FIRST)
# Fixtures hold staged data, which a gateway would delete a week after they were made.
HOURS_OF_A_CENTURY = 100 * 365 * 24
# Indexes, caches, and tables that have rows after a fault only.
UNUSED_TABLES = {"folded", "parked_images", "renumbered", "quarantine", "tokens", "tokens_due", "garbage_copies"}


@pytest.fixture(params=RELEASES, ids=lambda release: release.name)
def release(request: pytest.FixtureRequest) -> Path:
    directory: Path = request.param
    return directory


def expected(release: Path) -> dict[str, Any]:
    document: dict[str, Any] = json.loads((release / "expected.json").read_text())
    return document


def unpacked(release: Path, directory: Path) -> Path:
    """The data directory of the release's peer."""
    make.unpack_store(release / "peer.tar.xz", directory / "a" / "store")
    return directory / "a"


def test_the_store_of_a_peer_is_opened_whole_and_as_it_was_written(release: Path, tmp_path: Path) -> None:
    data_dir = unpacked(release, tmp_path)
    report = offline_check.check(data_dir)
    assert report.findings == []
    found = make.found_in(data_dir)
    wanted = expected(release)["peer"]
    # A later release may count more.
    found["counts"] = {name: found["counts"][name] for name in wanted["counts"]}
    assert found == wanted
    store = Store(data_dir, map_size_bytes=make.MAP_SIZE_BYTES)
    assert machine.recompute_digest(store.view()) == wanted["digest"]
    assert store.positions()
    assert store.recovered() is not None
    store.close()


@pytest.mark.slow
def test_the_state_migrates_to_the_highest_level_with_a_crash_in_every_step(release, tmp_path, monkeypatch):
    def shown(view):
        images = queries.state_chunk(view, 0, 1000)[0]
        lists = [listing.list_images(view, sort=sort, limit=1000) for sort in listing.SORT_KEYS]
        return images, lists, [image_history.page(view, image, 0) for image in images]

    def step():
        life = Life(store.view(), validate=False)
        life.ok({"op": "raise_level", "level": min(queries.level(life.view) + 1, tables.FEATURE_LEVEL)})
        return life.digest()

    monkeypatch.setattr(levels, "MIGRATION_ROWS_MAX", 8)
    opened = partial(UpgradedStore, unpacked(release, tmp_path), map_size_bytes=make.MAP_SIZE_BYTES, sync=False)
    store = opened()
    before = shown(store.view())
    for _ in range(100):
        lost = step()
        store.close()
        store = opened()
        assert step() == lost
        store.commit()
        machine.validate_state(store.view())
        assert shown(store.view()) == before
        if queries.level(store.view()) == tables.FEATURE_LEVEL:
            break
    assert queries.level(store.view()) == tables.FEATURE_LEVEL
    store.close()


def test_the_log_is_replayed_to_the_digest_that_was_written_down(release: Path, tmp_path: Path) -> None:
    wanted = expected(release)["peer"]
    store = Store(unpacked(release, tmp_path), map_size_bytes=make.MAP_SIZE_BYTES, read_only=True)
    assert store.load_log()[0][1] == 1, "the log is there from its beginning"
    entries = make.entries(store)
    store.close()
    with a_state(tmp_path) as view:
        if not release.name.startswith("0.1.0"):  # as a new peer does; those are from between the two releases
            first_release.record_rules(view)
        for index, (payload, _) in enumerate(entries, 2):
            if index <= wanted["applied"]:
                machine.apply(view, index, payload)
        machine.validate_state(view)
        assert (machine.digest(view), read_head(view).level) == (wanted["digest"], wanted["level"])
        assert queries.counts(view).items() >= wanted["counts"].items()


@pytest.mark.slow
@pytest.mark.parametrize("file", HISTORIES, ids=lambda file: file.parent.name)
def test_random_entries_lead_to_the_digests_that_the_release_reached(file: Path, tmp_path: Path) -> None:
    for number, entries in enumerate(msgpack.unpackb(lzma.decompress(file.read_bytes()))):
        with a_state(tmp_path, str(number)) as view:
            for index, (entry, digest) in enumerate(entries, 1):
                machine.apply(view, index, entry)
                assert machine.digest(view).startswith(digest), (number, index, msgpack.unpackb(entry))
            machine.validate_state(view)


@pytest.mark.slow
async def test_a_peer_goes_on_from_the_store(release: Path, tmp_path: Path) -> None:
    wanted = expected(release)["peer"]
    async with registry(tmp_path, limits=make.LIMITS) as cluster:
        await cluster.stop("a")
        shutil.rmtree(cluster.configs["a"].data_dir / "store")
        make.unpack_store(release / "peer.tar.xz", cluster.configs["a"].data_dir / "store")
        await cluster.start("a")
        await cluster.leader()
        async with cluster.client() as client:
            for number, uuid, name in wanted["images"]:
                image = await client.get_image(number)
                assert (image["uuid"], image["name"]) == (uuid, name)
            assert (await client.create_image())["number"] == wanted["counts"]["next_id"]
            assert (await client.status())["epoch"] == wanted["epoch"]


@pytest.mark.parametrize("release", WITH_ARCHIVE, ids=lambda one: one.name)
def test_the_archive_is_read_from_the_store_and_from_the_backup(release, tmp_path):
    stored = Directory(unpacked(release, tmp_path))
    with closing(Store(tmp_path / "a", map_size_bytes=make.MAP_SIZE_BYTES, read_only=True)) as store:
        (listed,) = archived.files(store.view())
        (number,) = (one for one in range(1, 10) if archived.serial_of(store.view(), one))
    with Backup(release / "registry.backup") as saved:
        list(chain(saved.rows(), saved.log()))
        assert list(saved.archived()) == [(listed.name, stored.read(listed.name))]
    record = archiving.Record(*unpack(stored.record(listed.name, number)))
    assert (record.tombstone["name"], [act[2] for act in record.acts]) == ("archived", ["created", "deleted"])


def test_a_backup_is_read_and_restored(release: Path, tmp_path: Path) -> None:
    wanted = expected(release)
    label, rows = backup.verify(release / "registry.backup")
    assert (label.revision, label.log_last) == (wanted["backup"]["revision"], wanted["backup"]["log_last"])
    assert rows == sum(wanted["peer"]["rows"].values())
    peer = cluster_init.PlannedPeer("a", "127.0.0.1:9", "127.0.0.1:10")
    cluster_init.initialise(tmp_path / "registry", cluster_init.Plan([peer]), offline=True)
    data_dir = tmp_path / "registry" / "a"
    shutil.rmtree(data_dir / "store")
    configured = Configured(data_dir / "raftreg.toml", load(data_dir))
    identity = recovery.from_backup(configured, release / "registry.backup", epoch=None, id_floor=None, now_us=1)
    assert identity.epoch == wanted["peer"]["epoch"] + recovery.EPOCH_STEP
    restored = make.found_in(data_dir)
    assert (restored["digest"], restored["images"]) == (wanted["peer"]["digest"], wanted["peer"]["images"])


@pytest.mark.slow
async def test_a_gateway_goes_on_from_its_store(release: Path, tmp_path: Path) -> None:
    """On another machine, so its numbers are sealed; what it had acknowledged is shown, and still to be drained."""
    make.unpack_store(release / "gateway.tar.xz", tmp_path / "data" / "store")
    async with running(tmp_path, staged_keep_h=HOURS_OF_A_CENTURY) as zone:
        assert await make.found_by(zone) == expected(release)["gateway"]


# -- the fixtures themselves --------------------------------------------------------------------------------------


def test_no_fixture_has_changed() -> None:
    """If a change breaks a fixture, write a migration. New tables and fields need no fixture before their release."""
    found = [line for release in RELEASES for line in freeze.sums(release)]
    assert sorted(found) == sorted(freeze.SUMS.read_text().splitlines(keepends=True))


def test_the_version_is_not_that_of_an_earlier_release(release: Path) -> None:
    label, _ = backup.verify(release / "registry.backup")
    assert tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"] != label.release


@pytest.mark.slow
async def test_the_fixtures_of_the_next_release_will_have_every_kind_of_row_and_entry(tmp_path: Path) -> None:
    """When this fails because a table, an index or a command of the registry is new, add it to `make.fill`."""
    wanted = (await make.make(tmp_path, tmp_path))["peer"]
    prefixes = {bytes((code,)).hex() for code in tables.DIGESTED} | {
        prefix.hex() for prefix in (tables.HEAD, tables.UUIDS, tables.KEYS_BY_AGE)
    }
    rare = {tables.MIGRATION.hex(), tables.CLOCK_JUMPS.hex()}  # during a migration, and after a jump of the clock
    assert set(wanted["rows"]) == (prefixes - rare) | {f"{code:x}" for code in indexes.PREFIXES}
    assert set(wanted["ops"]) == commands.OPS
    make.unpack_store(tmp_path / "gateway.tar.xz", tmp_path / "store")
    assert set(TABLES) - tables_with_rows(tmp_path / "store") <= UNUSED_TABLES, "add a row in `make.make_gateway`"


def tables_with_rows(directory: Path) -> set[str]:
    with lmdb.open(str(directory), max_dbs=len(TABLES), readonly=True) as env, env.begin() as txn:
        return {name for name in TABLES if txn.stat(env.open_db(name.encode(), txn, create=False))["entries"]}
