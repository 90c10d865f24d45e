"""What releases have written to disk is read by this one: stores of peers and gateways, logs, backups.

Those below feature level 8 are migrated on the way; `test_migration.py` has the details. The fixtures and their origin:
`tests.formats.freeze`.

A refusal's wording is among what a digest covers, so a log
that is replayed to another digest may just have been refused in other words: these are part of the format too.
"""

from __future__ import annotations

import json
import lzma
import shutil
import tomllib
from contextlib import closing
from itertools import chain
from pathlib import Path
from typing import Any

import lmdb
import msgpack
import pytest

from chaos.checkout import ROOT
from raftreg import stored_peer
from raftreg.archive.directory import Directory
from raftreg.backup import create as backup
from raftreg.backup.file import Backup
from raftreg.config import load
from raftreg.migrations import rows
from raftreg.migrations.old_rules import Replay
from raftreg.offline import check as offline_check
from raftreg.offline import init as cluster_init
from raftreg.offline import recovery
from raftreg.state import commands, machine
from raftreg.state.encoding import indexes, tables
from raftreg.state.encoding.tables import unpack
from raftreg.state.history import archived, archiving
from raftreg.state.limits import EPOCH_IDS_SKIPPED
from raftreg.storage.store import Store
from raftreg.stored_peer import Configured
from tests.formats import freeze, make
from tests.harness.gateway import running
from tests.harness.registry import registry
from tests.harness.release_archives import replace_stores
from tests.harness.state_life import a_state
from zonegw.database.store import TABLES

RELEASES = sorted(file.parent for file in make.HERE.glob("*/expected.json"))
WITH_ARCHIVE = [one for one in RELEASES if json.loads((one / "expected.json").read_text())["peer"]["level"] >= 4]
AT_LEVEL_8 = [one for one in RELEASES if json.loads((one / "expected.json").read_text())["peer"]["level"] >= 8]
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


@pytest.mark.parametrize("release", AT_LEVEL_8, ids=lambda one: one.name)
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


def apply_from_empty(view, payloads):
    """Apply a log of 0.6.0 from its beginning, and yield each digest. Its first entry raises the level from 1."""
    replay = Replay.of(view, payloads)
    rows.convert(view)
    for index, payload in enumerate(payloads, 2):
        (replay.apply if replay.level < 8 else machine.apply)(view, index, payload)
        yield machine.digest(view)
    machine.validate_state(view)


@pytest.mark.slow
def test_random_entries_lead_to_the_digests_that_the_previous_release_reached(tmp_path):
    """Peers of both releases apply the same log during an upgrade."""
    histories = msgpack.unpackb(lzma.decompress((make.HERE / "3cf2a91d/histories.msgpack.xz").read_bytes()))
    for number, entries in enumerate(histories):
        with a_state(tmp_path, str(number), level=None) as view:
            digests = apply_from_empty(view, [entry for entry, _ in entries])
            for (entry, wanted), digest in zip(entries, digests, strict=True):
                assert digest.startswith(wanted), (number, msgpack.unpackb(entry))


@pytest.mark.slow
async def test_a_peer_goes_on_from_the_store(release: Path, tmp_path: Path) -> None:
    wanted = expected(release)["peer"]
    async with registry(tmp_path, limits=make.LIMITS) as cluster:
        await replace_stores(cluster, {"a": unpacked(release, tmp_path) / "store"})
        await cluster.leader()
        async with cluster.client() as client:
            for number, uuid, name in wanted["images"]:
                image = await client.get_image(number)
                assert (image["uuid"], image["name"]) == (uuid, name)
            assert (await client.get_image(1))["members"]["p2"]["status"] == "accepted"
            skipped = (await client.create_image())["number"] - wanted["counts"]["next_id"]
            epochs = (await client.status())["epoch"] - wanted["epoch"]
            assert (skipped, epochs) == ((0, 0) if release in AT_LEVEL_8 else (EPOCH_IDS_SKIPPED, recovery.EPOCH_STEP))
            machine.validate_state(cluster.peers["a"].store.view())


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
    label, count = backup.verify(release / "registry.backup")
    assert (label.revision, label.log_last) == (wanted["backup"]["revision"], wanted["backup"]["log_last"])
    assert count == sum(wanted["peer"]["rows"].values())
    peer = cluster_init.PlannedPeer("a", "127.0.0.1:9", "127.0.0.1:10")
    cluster_init.initialise(tmp_path / "registry", cluster_init.Plan([peer]), offline=True)
    data_dir = tmp_path / "registry" / "a"
    shutil.rmtree(data_dir / "store")
    configured = Configured(data_dir / "raftreg.toml", load(data_dir))
    identity = recovery.from_backup(configured, release / "registry.backup", epoch=None, id_floor=None, now_us=1)
    assert identity.epoch == wanted["peer"]["epoch"] + recovery.EPOCH_STEP
    restored = make.found_in(data_dir)
    assert (restored["level"], restored["images"]) == (8, wanted["peer"]["images"])
    assert release not in AT_LEVEL_8 or restored["digest"] == wanted["peer"]["digest"]
    assert offline_check.check(data_dir).findings == []
    stored = stored_peer.read(configured)
    assert recovery.is_begun(stored, ["a"]), "an interrupted restore can be repeated"
    assert recovery.is_from(stored, label, None)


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
