"""The terms of each release's database are rebuilt at feature level 9, and lists are right before and meanwhile."""

from contextlib import closing
from types import SimpleNamespace

import pytest

from raftreg.model.feature_levels import FEATURE_LEVEL_MIN
from tests.formats import make
from tests.formats.freeze import HERE
from tests.harness.gateway import PROMPT, running, settings, until
from tests.harness.group import group
from tests.harness.registry import registry
from tests.harness.release_gateways import PREVIOUS, release_gateway, source_or_skip
from zonegw.database import level, listing, schema, terms
from zonegw.database.catalogue import Catalogue
from zonegw.database.local_txn import NO_ROWS
from zonegw.gateway.machine import open_store
from zonegw.migrations import row_checksums, term_index

STALE = terms.scope("tag", "stale") + bytes(listing.TIE_BREAKER_BYTES)


@pytest.fixture(autouse=True)
def _small_steps(monkeypatch):
    monkeypatch.setattr(row_checksums, "PERIOD_S", 0.02)
    monkeypatch.setattr(term_index, "PERIOD_S", 0.02)
    monkeypatch.setattr(term_index, "STEP_KEYS", 2)
    monkeypatch.setattr(term_index, "STEP_IMAGES", 2)


def stored_terms(txn):
    prefixes = tuple(listing.with_unlisted([terms.PREFIX]))
    return {key for key, _ in txn.scan(schema.LISTING) if key.startswith(prefixes)}


def are_exact(txn):
    expected = {key for image in Catalogue().all(txn) for key in listing.term_keys(image, "fra")}
    return terms.is_complete(txn) and stored_terms(txn) == expected != set()


@pytest.mark.parametrize("archive", sorted(HERE.glob("*/gateway.tar.xz")), ids=lambda file: file.parent.name)
async def test_a_crash_at_each_step_changes_nothing_in_the_result(archive, tmp_path):
    make.unpack_store(archive, tmp_path / "data/store")
    config = settings(tmp_path)
    catalogue = Catalogue(zone="fra")
    with closing(open_store(config, sync=False)) as store, store.transaction() as txn:
        term_index.prepare(txn)
        assert not terms.is_complete(txn)
        assert not term_index.is_due(txn)
        txn.put_keys(schema.LISTING, listing.with_unlisted([STALE]))
        level.record(txn, terms.LEVEL)
    is_due = True
    while is_due:
        for is_lost in (True, False):
            store = open_store(config, sync=False)
            with store.transaction() as txn:
                term_index.step(txn, catalogue, "fra")
                is_due = term_index.is_due(txn)
            store.close(commit=not is_lost)
    with closing(open_store(config, sync=False)) as store:
        assert are_exact(store.read())


async def test_a_new_database_needs_no_rebuild_unless_the_level_falls(tmp_path, monkeypatch):
    monkeypatch.setattr(term_index, "is_due", lambda _txn: False)
    async with registry(tmp_path) as cluster, running(tmp_path / "fra", registry=cluster, **PROMPT) as zone:
        await zone.create(tags=["a"])
        await zone.drained()
        with zone.gateway.store.transaction() as txn:
            assert are_exact(txn)
            level.record(txn, FEATURE_LEVEL_MIN)
            level.record(txn, terms.LEVEL)
            assert not terms.is_complete(txn)


async def test_the_rebuild_waits_for_a_bulk_copy(tmp_path):
    with closing(open_store(settings(tmp_path), sync=False)) as store, store.transaction() as txn:
        txn.put(schema.BULK_COPY, b"", b"")
        term_index.prepare(txn)
        level.record(txn, terms.LEVEL)
        assert not term_index.is_due(txn)
        txn.delete(schema.BULK_COPY)
        assert term_index.is_due(txn)


@pytest.mark.slow
@pytest.mark.needs("git")
async def test_lists_include_what_the_previous_release_has_changed(tmp_path):
    previous = source_or_skip(PREVIOUS, tmp_path / "source")
    fra = SimpleNamespace(file=lambda name: tmp_path / name / "zonegw.toml")
    async with registry(tmp_path, level=FEATURE_LEVEL_MIN) as cluster, cluster.client() as client:
        async with running(tmp_path / "fra", registry=cluster, **PROMPT) as zone:
            deleted = await zone.create(name="deleted", tags=["a"])
            await zone.drained()
            await until(lambda: zone.gateway.store.checked_below == NO_ROWS, "the format of the previous release")
        async with release_gateway(fra, "fra", previous) as old:
            await client.delete_image(deleted["id"])
            added = await client.create_image(attributes={"name": "added", "visibility": "public"}, tags=["a"])
            await old.until_answered(f"/v2/images/{added['uuid']}")

        async with running(tmp_path / "fra", registry=cluster, **PROMPT) as zone:
            await zone.drained()
            names = ["added"]
            assert await zone.names("?tag=a") == names
            await cluster.peers["a"].proposer.propose(
                [{"op": "raise_level", "actor": {"certificate": "operator"}, "level": terms.LEVEL}]
            )
            store = zone.gateway.store
            await until(lambda: terms.progress(store.committed()), "the rebuild to begin")
            for number in range(5):
                names.append((await zone.create(name=f"meanwhile {number}", tags=["a"]))["name"])
                assert sorted(await zone.names("?tag=a")) == names
            await until(lambda: are_exact(store.committed()), "exact terms")
            assert sorted(await zone.names("?tag=a")) == names


@pytest.mark.slow
async def test_the_leader_of_a_group_rebuilds_the_terms_for_all_gateways(tmp_path):
    async with registry(tmp_path) as cluster, group(tmp_path / "fra", "ab", registry=cluster, **PROMPT) as zone:
        leader = await zone.leader()
        await zone[leader].create(name="tagged", tags=["a"])
        store = zone.gateway(leader).roles.current.store
        with store.transaction() as txn:
            for key in stored_terms(txn):
                txn.delete(schema.LISTING, key)
            txn.put_keys(schema.LISTING, [STALE])
            txn.delete(schema.TERM_INDEX)
        await store.durable()
        await until(lambda: all(are_exact(zone.gateway(name).replica.rows) for name in "ab"), "exact terms at both")
        assert [await zone[name].names("?tag=a") for name in "ab"] == [["tagged"], ["tagged"]]
