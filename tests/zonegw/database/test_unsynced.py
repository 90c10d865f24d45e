"""Refetchable transactions are shown at once and committed together; all others are shown after their commit."""

import asyncio
import random
from contextlib import closing

import pytest

from tests.harness.gateway import until
from tests.harness.seeds import SEED
from zonegw.config.limits import Limits
from zonegw.database import local_store, schema, unsynced
from zonegw.database.local_store import LocalStore


@pytest.fixture
def store(tmp_path):
    with closing(LocalStore(tmp_path, Limits())) as store:
        store.commits = []
        store.on_commit(store.commits.append)
        yield store


def put(store, key, table="catalogue", **options):
    with store.transaction(**options) as txn:
        txn.put(table, key, b"value")


def is_shown(store, key, table="catalogue"):
    return store.committed().get(table, key) is not None


async def test_rows_are_shown_at_once_with_their_callbacks_and_share_a_later_commit(store, monkeypatch):
    monkeypatch.setattr(local_store, "UNSYNCED_MAX_S", 0.2)
    versions, seen = [store.version()], []
    for key in (b"1", b"2", b"3"):
        with store.transaction(refetchable=True) as txn:
            txn.put("catalogue", key, b"value")
            txn.after_commit(lambda key=key: seen.append(is_shown(store, key)))
        assert store.version() not in versions
        versions.append(store.version())
    assert (seen, store.commits) == ([True] * 3, [])
    await until(lambda: bool(store.commits), "a commit")
    assert (len(store.commits), store.committed().count("catalogue")) == (1, 3)


async def test_rows_stay_visible_but_do_not_reveal_another_write_before_its_commit(store):
    put(store, b"first", refetchable=True)
    put(store, b"own")
    put(store, b"built on own", refetchable=True)
    assert [is_shown(store, key) for key in (b"first", b"own", b"built on own")] == [True, False, False]
    await store.durable()
    assert store.committed().count("catalogue") == 3


async def test_a_change_of_a_table_about_data_and_too_many_rows_wait_for_their_commit(store):
    put(store, b"key", "garbage", refetchable=True)
    assert not is_shown(store, b"key", "garbage")
    await store.durable()
    with store.transaction(refetchable=True) as txn:
        txn.put_keys("listing", [b"%d" % number for number in range(unsynced._ROWS_MAX + 1)])
    assert not is_shown(store, b"0", "listing")


@pytest.mark.parametrize("end", ["crash", "durable", "stop"])
async def test_only_a_crash_undoes_them(tmp_path, end):
    store = LocalStore(tmp_path, Limits())
    put(store, b"key", refetchable=True)
    if end == "durable":
        await store.durable()
    store.close(commit=end == "stop")
    with closing(LocalStore(tmp_path, Limits())) as store:
        assert is_shown(store, b"key") == (end != "crash")


@pytest.mark.parametrize("table", [schema.LISTING, schema.WITHDRAWALS], ids=repr)
async def test_clients_read_the_same_rows_as_after_a_commit(store, table):
    chance = random.Random(SEED)
    keys = [bytes([number]) for number in range(1, 30)]
    for step in range(300):
        with store.transaction(refetchable=True) as txn:
            for key in chance.sample(keys, 3):
                chance.choice(
                    [
                        lambda key: txn.put(table, key, chance.randbytes(2)),
                        lambda key: txn.put_keys(schema.LISTING, iter([key])),
                        lambda key: txn.delete(table, key),
                    ]
                )(key)
        start, end, reverse = chance.choice([b"", *keys]), chance.choice([None, *keys]), chance.random() < 0.5
        shown, written = store.committed(), store.read()
        assert list(shown.scan(table, start, end, reverse=reverse)) == list(
            written.scan(table, start, end, reverse=reverse)
        )
        assert [shown.get(table, key) for key in keys] == [written.get(table, key) for key in keys]
        assert shown.count(table.name) == written.count(table.name)
        if step % 20 == 0:
            await store.durable()
        await asyncio.sleep(0)
