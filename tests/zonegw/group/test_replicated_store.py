"""The store of a group against that of a single gateway, and what the log does with entries of former leaders."""

import asyncio
import contextlib
import random
from pathlib import Path
from typing import Any

import lmdb
import pytest

from raftreg.storage.view import UnknownLevel
from tests.harness.database.group_log import Log, log
from zonegw.config.limits import Limits
from zonegw.database import schema
from zonegw.database.local_store import LocalStore
from zonegw.database.store import TABLES, Txn
from zonegw.errors import NotLeader, OutcomeUnknown
from zonegw.group import state
from zonegw.group.store import ReplicatedStore, Rows

__all__ = ["log"]  # a fixture

NEIGHBOURS = (TABLES[1], TABLES[2], TABLES[-1], schema.DELETED_MANIFESTS, schema.DEFERRED_PACKS)
KEYS = [b"\x00", b"a", b"a\x00", b"ab", b"b", b"\xff", b"\xff\xff"]


def leader(log: Log, directory: Path) -> ReplicatedStore:
    return ReplicatedStore(log, directory, Limits(), leads=True)


def seen(txn: Txn, chance: random.Random) -> list[Any]:
    """All that can be read, and some ranges."""
    found: list[Any] = []
    for table in NEIGHBOURS:
        start, end = chance.choice([b"", *KEYS]), chance.choice([None, *KEYS])
        found += [txn.count(schema.LOCATIONS[table][0]), [txn.get(table, key) for key in KEYS], list(txn.scan(table))]
        found += [list(txn.scan(table, start, end, reverse=reverse)) for reverse in (False, True)]
    return found


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(5))
async def test_use_cases_read_the_same_as_at_a_single_gateway(log: Log, tmp_path: Path, seed: int) -> None:
    chance, replicated = random.Random(seed), leader(log, tmp_path)
    with contextlib.closing(LocalStore(tmp_path / "single", Limits(), sync=False)) as single:
        with single.transaction() as txn:
            txn.delete(schema.FORMAT)  # the only row that a group lacks
        states = [seen(single.read(), random.Random(0))]
        for step in range(300):
            results = []
            for store in (single, replicated):
                own, result = random.Random(f"{seed} {step}"), []
                with contextlib.suppress(ZeroDivisionError), store.transaction() as txn:
                    for _ in range(own.randrange(4)):
                        table, key = own.choice(NEIGHBOURS), own.choice(KEYS)
                        if own.random() < 0.5:
                            txn.put(table, key, own.randbytes(own.randrange(3)))
                        else:
                            result.append([txn.delete(table, key)])
                    result.append(seen(txn, own))
                    _ = 1 / own.randrange(5)  # every fifth one fails
                results.append([result, seen(store.read(), own)])
            assert results[0] == results[1]
            if replicated.written == len(states):
                states.append(seen(single.read(), random.Random(0)))
            if chance.random() < 0.4:
                replicated.propose()
            if log.waiting and chance.random() < 0.3:
                log.commit_one()
            assert seen(replicated.committed(), random.Random(0)) == states[replicated.acknowledged]
    assert replicated.acknowledged > 100


@pytest.mark.slow
async def test_nothing_is_acknowledged_or_called_back_before_its_entry_is_applied(log: Log, tmp_path: Path) -> None:
    store, called = leader(log, tmp_path), asyncio.Event()
    with store.transaction() as txn:
        txn.put("queue", b"k", bytes(3 * state.PART_BYTES_MAX))
        txn.after_commit(called.set)
    store.propose()
    durable = store.durable()
    assert len(log.waiting) == 4
    while log.waiting:
        assert (durable.done(), called.is_set(), store.committed().get("queue", b"k")) == (False, False, None)
        log.commit_one()
    assert (durable.done(), called.is_set()) == (True, True)
    assert store.committed().get("queue", b"k") == bytes(3 * state.PART_BYTES_MAX)
    assert not list(log.view().scan(state.PARTS, b"\xff\xff"))


async def test_the_end_of_leadership_drops_what_is_not_committed(log: Log, tmp_path: Path) -> None:
    store = leader(log, tmp_path)
    with store.transaction() as txn:
        txn.put("queue", b"k", b"v")
    durable = store.durable()
    store.end()
    for waiting in (durable, store.durable()):
        with pytest.raises(OutcomeUnknown):
            await waiting
    assert (store.read().get("queue", b"k"), store.read().count("queue")) == (None, 0)
    with pytest.raises(NotLeader), store.transaction():
        pass


async def test_an_entry_that_was_computed_on_another_state_is_skipped(log: Log, tmp_path: Path) -> None:
    former, present = leader(log, tmp_path), leader(log, tmp_path)
    for store, key in ((present, b"first"), (former, b"stale"), (former, b"after it")):
        with store.transaction() as txn:
            txn.put("queue", key, b"")
        store.propose()
    durable = former.durable()
    while log.waiting:
        log.commit_one()
    assert [key for key, _ in Rows(log).scan("queue")] == [b"first"]
    assert isinstance(durable.exception(), OutcomeUnknown)


def test_the_parts_of_a_commit_whose_last_one_never_came_have_no_effect(log: Log) -> None:
    counts = [0] * len(TABLES)
    *begun, late = state.entries(b"", b"old", {"queue": {b"old": bytes(100)}}, counts, 30)
    first, *rest = state.entries(b"", b"new", {"queue": {b"new": bytes(40)}}, counts, 30)
    for payload in (*begun, None, first):
        assert log.apply(payload) == []
    assert log.apply(late) is None
    for payload in rest:
        log.apply(payload)
    assert [key for key, _ in log.view().scan(b"\x01", b"\xff\xff")] == [state.CODES["queue"] + b"new"]


@pytest.mark.parametrize("key", [b"", bytes(state.KEY_BYTES_MAX + 1)])
async def test_a_key_that_lmdb_would_refuse_never_gets_into_the_log(log: Log, tmp_path: Path, key: bytes) -> None:
    store = leader(log, tmp_path)
    with pytest.raises(lmdb.BadValsizeError), store.transaction() as txn:
        txn.put("queue", key, b"")
    with store.transaction() as txn:
        txn.put("queue", bytes(state.KEY_BYTES_MAX), b"")
    store.propose()
    log.commit_one()
    assert store.committed().count("queue") == 1


def test_the_state_of_a_newer_release_is_refused(log: Log) -> None:
    state.write_head(log.view(), state.Head(format=state.FORMAT + 1))
    with pytest.raises(UnknownLevel, match="run a newer release"):
        state.read_head(log.view())
