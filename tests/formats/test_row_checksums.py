"""The rows of each release's database get checksums at feature level 9, and lose them again for release 0.6.0."""

import asyncio
import subprocess
import sys
from contextlib import closing
from types import SimpleNamespace

import lmdb
import pytest

from raftreg.model.feature_levels import FEATURE_LEVEL_MIN
from tests.formats import make
from tests.formats.freeze import HERE
from tests.harness.gateway import PROMPT, running, settings, until
from tests.harness.group import group
from tests.harness.registry import registry
from tests.harness.release_gateways import PREVIOUS, release_gateway, source_or_skip
from zonegw.database import local_store, schema
from zonegw.database.checksums import CODES, is_intact
from zonegw.database.local_txn import ALL_ROWS, FORMAT_KEY, NO_ROWS
from zonegw.gateway.machine import open_store
from zonegw.migrations import row_checksums


@pytest.fixture(autouse=True)
def _prompt(monkeypatch):
    monkeypatch.setattr(row_checksums, "PERIOD_S", 0.02)


def rows(txn):
    """Return the values by coded key, without the rows of the format."""
    found = {CODES[table.name] + key: value for table in schema.STORED for key, value in txn.scan(table)}
    return {key: value for key, value in found.items() if not key.startswith(FORMAT_KEY)}


def stored_rows(directory):
    with lmdb.open(str(directory), max_dbs=64, readonly=True) as env, env.begin() as raw:
        tables = {code: env.open_db(name.encode(), raw, create=False) for name, code in CODES.items()}
        return {code + key: row for code, table in tables.items() for key, row in raw.cursor(table)}


async def convert_with_crashes(config, wanted, expected):
    """Take each step twice, and lose the first. After each, the rows must read as `expected`."""
    is_done = False
    while not is_done:
        for is_lost in (True, False):
            store = open_store(config, sync=False)
            with store.converting() as txn:
                row_checksums.step(txn, wanted)
            assert rows(store.read()) == rows(store.committed()) == expected
            assert store.scrub.describe_problems() == []
            is_done = store.checked_below == wanted
            store.close(commit=not is_lost)
        with local_store.reading(store.directory) as txn:
            assert rows(txn) == expected


@pytest.mark.slow
@pytest.mark.parametrize("archive", sorted(HERE.glob("*/gateway.tar.xz")), ids=lambda file: file.parent.name)
async def test_a_crash_at_each_step_in_either_direction_changes_no_row(archive, tmp_path, monkeypatch):
    monkeypatch.setattr(row_checksums, "STEP_ROWS", 20)
    directory = tmp_path / "data/store"
    make.unpack_store(archive, directory)
    config = settings(tmp_path)
    with closing(open_store(config, sync=False)) as store:
        expected = rows(store.read())
    before = stored_rows(directory)

    await convert_with_crashes(config, ALL_ROWS, expected)
    assert {key for key, row in stored_rows(directory).items() if not is_intact(key, row)} == {FORMAT_KEY}
    await convert_with_crashes(config, NO_ROWS, expected)
    assert stored_rows(directory) == before


@pytest.mark.slow
@pytest.mark.needs("git")
async def test_the_previous_release_runs_on_the_database_until_the_level_rises(tmp_path, monkeypatch):
    monkeypatch.setattr(row_checksums, "STEP_ROWS", 5)
    previous = source_or_skip(PREVIOUS, tmp_path / "source")
    fra = SimpleNamespace(file=lambda name: tmp_path / name / "zonegw.toml")
    async with registry(tmp_path, level=FEATURE_LEVEL_MIN) as cluster, cluster.client() as client:
        async with running(tmp_path / "fra", registry=cluster, **PROMPT) as zone:
            image = await zone.create_active(b"data", name="first")
            await zone.drained()
            await until(lambda: zone.gateway.store.checked_below == NO_ROWS, "the format of the previous release")
        async with release_gateway(fra, "fra", previous) as old:
            assert await old.until_answered(image["file"]) == b"data"

        async with running(tmp_path / "fra", registry=cluster, **PROMPT) as zone:
            await zone.drained()
            await cluster.peers["a"].proposer.propose(
                [{"op": "raise_level", "actor": {"certificate": "operator"}, "level": row_checksums.LEVEL}]
            )
            store = zone.gateway.store
            await until(lambda: store.checked_below != NO_ROWS, "the conversion to begin")
            names = ["first"]
            while store.checked_below != ALL_ROWS:
                names.append((await zone.create(name=f"meanwhile {len(names)}"))["name"])
                assert sorted(await zone.names("?limit=1000")) == sorted(names)
                monkeypatch.setattr(row_checksums, "STEP_ROWS", 5 * len(names))
            await zone.drained()
            assert len((await client.list_images())["images"]) == len(names)

    stored = stored_rows(tmp_path / "fra/data/store")
    assert {key for key, row in stored.items() if not is_intact(key, row)} == {FORMAT_KEY}
    command = [sys.executable, "-c", "import sys, zonegw.cli.main; sys.exit(zonegw.cli.main.main())"]
    command += ["serve", "--config", fra.file("fra")]
    refusal = await asyncio.to_thread(
        subprocess.run, command, cwd=previous, capture_output=True, text=True, timeout=120
    )
    assert "was written by a newer release" in refusal.stderr


@pytest.mark.slow
async def test_each_gateway_of_a_group_converts_its_own_database(tmp_path):
    async with registry(tmp_path) as cluster, group(tmp_path / "fra", "ab", registry=cluster, **PROMPT) as zone:
        stores = [zone.gateway(name).machine.store for name in "ab"]
        await until(lambda: all(store.checked_below == ALL_ROWS for store in stores), "checksums at both")
