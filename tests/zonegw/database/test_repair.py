"""Images lose their rows while others change: lists stay right, and the repair leaves exact indexes and sums."""

import random
from itertools import count
from uuid import UUID

import pytest

from tests.harness.database.catalogue import image
from tests.harness.database.group_log import log
from zonegw.database import listing, repair, schema, usage
from zonegw.database.catalogue import Catalogue, key_of
from zonegw.group.store import ReplicatedStore

__all__ = ["log"]  # a fixture

OWNERS = ("p", "q", None)


def is_repaired(txn):
    return not repair.is_due(txn) and not usage.is_recount_due(txn)


@pytest.mark.slow
@pytest.mark.parametrize(("seed", "in_group"), [*((seed, False) for seed in range(6)), (6, True), (7, True)])
def test_lists_are_right_during_a_repair_and_all_rows_after_it(store, log, tmp_path, monkeypatch, seed, in_group):
    if in_group:
        store = ReplicatedStore(log, tmp_path, store.limits, leads=True)
    monkeypatch.setattr(repair, "STEP_ENTRIES", 60)
    monkeypatch.setattr(usage, "STEP_IMAGES", 2)
    chance, catalogue, revisions, shown = random.Random(seed), Catalogue(zone="fra"), count(1), {}
    uuids = [str(UUID(int=chance.getrandbits(128))) for _ in range(12)]
    with store.transaction() as txn:
        for _ in range(400):
            uuid, action, revision = chance.choice(uuids), chance.random(), next(revisions)
            if action < 0.3:
                shown[uuid] = image(
                    revision, uuid=uuid, number=uuids.index(uuid) + 1, owner=chance.choice(OWNERS),
                    name=chance.choice("abc"), size=chance.randrange(100), listed_in=[chance.choice(["fra", "ams"])],
                    locations=[{"zone": "fra"}],
                )  # fmt: skip
                catalogue.put_bootstrapped(txn, shown[uuid])
            elif action < 0.42 and shown.pop(uuid, None):
                if action < 0.36:
                    catalogue.apply_change(txn, {"uuid": uuid, "deleted": True, "revision": revision})
                    txn.delete("overlay", key_of(uuid))
                elif action < 0.39:
                    catalogue.hide(txn, key_of(uuid))
                else:
                    txn.put("catalogue", key_of(uuid), b"\xc1")
                    catalogue.drop_corrupt(txn, schema.CATALOGUE, key_of(uuid))
            else:
                repair.step(txn, catalogue.get, "fra")
            scopes = listing.with_unlisted([listing.owner_scope("p")])
            listed = [uuid for _, uuid in catalogue.walk(txn, scopes, "name", reverse=False, after=None)]
            assert listed == [uuid for _, uuid in sorted((i["name"], u) for u, i in shown.items() if i["owner"] == "p")]
            if is_repaired(txn):
                assert_exact(txn, shown.values())
        for _ in range(100):
            repair.step(txn, catalogue.get, "fra")
        assert is_repaired(txn)
        assert_exact(txn, shown.values())


def assert_exact(txn, images):
    assert {key for key, _ in txn.scan("listing")} == {key for one in images for key in listing.keys(one, zone="fra")}
    for owner in filter(None, OWNERS):
        sizes = [one["size"] for one in images if one["owner"] == owner]
        assert usage.of(txn, owner) == usage.Usage(len(sizes), sum(sizes))


@pytest.mark.parametrize("values", [{}, {"name": None}, {"size": 5, "disk_format": "raw", "container_format": "bare"}])
def test_the_keys_for_all_indexes_are_those_for_each(values):
    one = image(created_at=3, updated_at=4, **values)
    assert listing.keys(one) == {key for sort in listing.SORT_CODES for key in listing.keys(one, [sort])}


def test_neither_the_drop_of_an_image_nor_a_step_reads_the_whole_index(store, monkeypatch):
    monkeypatch.setattr(repair, "STEP_ENTRIES", 50)
    catalogue, uuids = Catalogue(), [str(UUID(int=number)) for number in range(1, 41)]
    with store.transaction() as txn:
        for number, uuid in enumerate(uuids, 1):
            catalogue.put_bootstrapped(txn, image(uuid=uuid, number=number))
        entries, steps = txn.count("listing"), 0
        catalogue.drop_corrupt(txn, schema.CATALOGUE, key_of(uuids[0]))
        assert txn.count("listing") == entries
        while repair.is_due(txn):
            repair.step(txn, catalogue.get, "fra")
            steps += 1
        assert (steps, txn.count("listing")) == (entries // 50 + 1, entries * 39 // 40)
