"""A registry of 32406e3 keeps the rules of that release until its level is raised, and then has those of today."""

import lzma
import shutil
from contextlib import closing

import msgpack
import pytest

from chaos.checkout import ROOT
from chaos.simulation.state import Life, a_state
from raftreg.offline import check
from raftreg.state import first_release, levels, machine
from raftreg.state.encoding import index_definitions, tables
from raftreg.state.encoding.index_definitions import DATA_KEYS
from raftreg.state.encoding.tables import Rules, read_head
from raftreg.storage.errors import StoreError
from raftreg.storage.store import Store
from raftreg.upgraded_store import UpgradedStore
from tests.formats import make
from tests.formats.freeze import FIRST, HERE
from tests.formats.site import data_of, site, source_of
from tests.harness.registry import registry
from tests.harness.state_life import location, uuid_of

SECOND = HERE / "922449c"
GAP = "a scrub found that row I:0000000000000001: 1 rows of its listing indexes are missing"
SURPLUS = "a scrub found that row L:136b3100: it cannot be read: KeyError(19)"


def opened(directory, kind=UpgradedStore):
    return closing(kind(directory, map_size_bytes=make.MAP_SIZE_BYTES))


def rows_of(view, prefix=DATA_KEYS.prefix):
    return [key for key, _ in view.scan(prefix, tables.prefix_end(prefix))]


def marked(release, directory, reason, *, without=DATA_KEYS.prefix):
    make.unpack_store(release / "peer.tar.xz", directory / "store")
    with opened(directory, Store) as store:
        for key in rows_of(store.view(), without):
            store.view().delete(key)
        if reason == SURPLUS:
            first_release.index_data_keys(store.view(), b"", 100)
        store.put_damage(reason)
        store.commit()


@pytest.mark.slow
def test_random_entries_lead_to_the_digests_that_the_release_reached(tmp_path):
    for number, history in enumerate(msgpack.unpackb(lzma.decompress((FIRST / "histories.msgpack.xz").read_bytes()))):
        with a_state(tmp_path, str(number)) as view:
            first_release.record_rules(view, Rules.FIRST)
            for index, (entry, digest) in enumerate(history, 1):
                machine.apply(view, index, entry)
                assert machine.digest(view).startswith(digest), msgpack.unpackb(entry)
            assert rows_of(view) == []


@pytest.mark.parametrize(("release", "reason"), [(FIRST, GAP), (FIRST, SURPLUS), (SECOND, GAP)])
def test_a_store_that_was_marked_for_the_index_of_data_keys_comes_back(release, reason, tmp_path, monkeypatch):
    marked(release, tmp_path, reason)
    assert check.check(tmp_path).findings == []
    with monkeypatch.context() as patch, pytest.raises(ZeroDivisionError):  # noqa: PT012
        patch.setattr(Store, "commit", lambda _: 1 / 0)  # the process ends before its only commit
        opened(tmp_path)
    with opened(tmp_path):
        pass
    with opened(tmp_path, Store) as store:
        machine.validate_state(store.view())
        assert bool(rows_of(store.view())) == (release == SECOND)


@pytest.mark.parametrize(
    ("reason", "without"),
    [(GAP, index_definitions.INDEXES[0].prefix), (GAP, tables.ZONES), ("its digest differs", DATA_KEYS.prefix)],
)
def test_real_damage_is_still_refused(reason, without, tmp_path):
    marked(FIRST, tmp_path, reason, without=without)
    with pytest.raises(StoreError, match="stopped for good"):
        opened(tmp_path)
    assert "stopped for good" in check.check(tmp_path).findings[0]


@pytest.mark.parametrize(("release", "rules"), [(FIRST, Rules.FIRST), (SECOND, Rules.LATER)])
def test_a_snapshot_without_the_index_is_taken_over(release, rules, tmp_path):
    make.unpack_store(release / "peer.tar.xz", tmp_path / "store")
    with opened(tmp_path, Store) as store:
        rows = [row for row in store.view().scan(b"\x00", b"\xff") if not row[0].startswith(DATA_KEYS.prefix)]
    with opened(tmp_path) as store:
        store.begin_install()
        store.install_rows(rows)
        store.flip_generation()
        assert read_head(store.view()).rules is rules
        machine.validate_state(store.view())


def test_raising_the_level_builds_the_index_in_steps_between_writes_and_restarts(tmp_path, monkeypatch):
    monkeypatch.setattr(levels, "MIGRATION_ROWS_MAX", 2)
    make.unpack_store(FIRST / "peer.tar.xz", tmp_path / "store")
    for step in range(3):
        with opened(tmp_path) as store:
            life = Life(store.view())
            change = {"add_locations": [location(f"step {step}")], "remove_locations": ["k1", f"step {step - 1}"]}
            life.ok({"op": "update_image", "image": {"number": 1}, **change})
            assert life.ok({"op": "raise_level", "level": 2})["more"] == (step < 2)
            store.commit()
    with opened(tmp_path) as store:
        taking = {"op": "create_image", "uuid": uuid_of("new"), "attributes": {}, "locations": [location("step 2")]}
        assert Life(store.view()).refused(taking)["code"] == "data_key_taken"


async def test_answers_and_idempotency_keys_hold_across_the_raise(tmp_path):
    async with registry(tmp_path, limits=make.LIMITS, level=1) as cluster, cluster.client() as client:
        await cluster.stop("a")
        shutil.rmtree(cluster.configs["a"].data_dir / "store")
        make.unpack_store(FIRST / "peer.tar.xz", cluster.configs["a"].data_dir / "store")
        await cluster.start("a")
        await cluster.leader()
        await client.heartbeat("ams", "ams-1", level=tables.FEATURE_LEVEL)
        answers = []
        for rules in (Rules.FIRST, Rules.LATER):
            answers.append((await client.allocate_ids(key="once"), await client.images_with_data(["k1", "k2"])))
            assert read_head(cluster.peers["a"].store.view()).rules is rules
            await client.raise_level()
        assert answers[0] == answers[1]
        assert [owner and owner["number"] for owner in answers[0][1]] == [1, None]


@pytest.mark.needs("git")
@pytest.mark.release
async def test_peers_of_both_releases_agree_whichever_leads_and_one_can_go_back(tmp_path):
    old = source_of(FIRST.name, tmp_path / "source") or pytest.skip(f"the history of this checkout lacks {FIRST.name}")
    async with site(tmp_path / "site", old, "abc") as mixed, mixed.client() as client:
        images = []

        async def restart(name, source):
            mixed.stop(name)
            mixed.source = source
            await mixed.start(name)

        async def write_and_compare(leader):
            await client.transfer_leadership(leader)
            images.append(await mixed.upload(str(len(images))))
            await mixed.drained()
            await client.update_image(images[-1]["id"], {"min_ram": 1})
            mixed.run("raftreg", "verify", "--scrub")

        await restart("a", ROOT)
        await write_and_compare("b")
        await restart("fra", ROOT)
        await write_and_compare("a")
        async with mixed.client() as misled:
            misled.endpoints.preferred = next(one for one in misled.endpoints if one.url == mixed.urls["b"])
            assert await misled.allocate_ids()
        await restart("a", old)
        await write_and_compare("a")
        mixed.stop("a")
        mixed.source = ROOT
        await mixed.until("b", lambda status: status["leader"] in ("b", "c"))
        mixed.run("raftreg", "rejoin", "--replace", "registry/a")
        await mixed.start("a")
        for command in ("status", "peer list", "level show"):
            mixed.run("raftreg", *command.split())
        for name in "bc":
            await restart(name, ROOT)
        await client.transfer_leadership("a")
        await mixed.until("a", lambda status: all(member["level"] for member in status["level"]["members"]))
        assert await client.raise_level() == tables.FEATURE_LEVEL
        await write_and_compare("a")
        for image in images:
            assert (await mixed.ask("fra", "GET", image["file"])).encode() == data_of(image["name"])
