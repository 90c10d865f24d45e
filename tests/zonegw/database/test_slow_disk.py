"""A disk that holds a commit holds no read, and nothing is acknowledged or shown before the disk has it."""

import asyncio
import random
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest

from tests.harness.gateway import WAIT_S, Zone, until
from zonegw.config.limits import Limits
from zonegw.database import local_store
from zonegw.database.local_store import LocalStore
from zonegw.database.store import Txn, u64


@contextmanager
def held(store: LocalStore) -> Iterator[threading.Event]:
    """Commits don't end during the block. The event says that one has begun."""
    begun, released, write_out = threading.Event(), threading.Event(), store._write_out

    def slowly() -> Any:
        result = write_out()  # LMDB has the rows by now, and still nobody may see them
        begun.set()
        assert released.wait(WAIT_S), "the event loop waits for the disk"
        return result

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(local_store, "COMMIT_WAIT_MAX_S", 0.001)
        patch.setattr(store, "_write_out", slowly)
        try:
            yield begun
        finally:
            released.set()


async def test_clients_read_while_the_disk_holds_a_commit_and_further_writes_arrive(zone: Zone) -> None:
    image, gateway = await zone.create(name="old"), zone.gateway
    with held(gateway.machine.store) as begun:
        renaming = asyncio.create_task(zone.rename(image, "renamed"))
        await until(begun.is_set, "a commit")
        creating = asyncio.create_task(zone.create(name="new"))
        await until(lambda: gateway.queue.depth(gateway.store.read()) == 3, "the second write")
        assert (await zone.get(image["self"]))["name"] == "old"
        assert await zone.names() == ["old"]
        assert not renaming.done()
        assert not creating.done()
    assert await renaming == 200
    await creating
    assert await zone.names() == ["new", "renamed"]


async def test_each_write_is_durable_and_called_back_with_its_own_commit(store: LocalStore) -> None:
    seen: list[int] = []

    def write(key: bytes) -> asyncio.Future[None]:
        with store.transaction() as txn:
            txn.put("queue", key, b"v")
            txn.after_commit(lambda: seen.append(store.committed().count("queue")))
        return store.durable()

    with held(store) as begun:
        first = write(b"first")
        await until(begun.is_set, "a commit")
        also_first, pausing, second = store.durable(), asyncio.create_task(store.pause()), write(b"second")
        for _ in range(10):
            await asyncio.sleep(0)
        assert not any(waiting.done() for waiting in (first, also_first, pausing, second))
    await asyncio.gather(first, also_first, pausing, second)
    assert seen == [1, 2]


@pytest.mark.parametrize("commit", [True, False], ids=["stop", "crash"])
async def test_a_store_can_be_closed_during_a_commit(tmp_path: Path, commit: bool) -> None:
    store = LocalStore(tmp_path, Limits())
    with held(store) as begun:
        for key in (b"first", b"second"):
            with store.transaction() as txn:
                txn.put("queue", key, b"v")
            await until(begun.is_set, "a commit")
    store.close(commit=commit)
    store = LocalStore(tmp_path, Limits())
    assert [key for key, _ in store.read().scan("queue")] == [b"first", b"second"][: 1 + commit]
    store.close()


@pytest.mark.parametrize("seed", range(3))
async def test_use_cases_see_the_same_rows_whether_the_disk_is_slow_or_not(store: LocalStore, seed: int) -> None:
    chance = random.Random(seed)
    rows: dict[bytes, bytes] = {}

    def check(txn: Txn, expected: dict[bytes, bytes]) -> None:
        assert list(txn.scan("queue")) == sorted(expected.items())
        assert txn.count("queue") == len(expected)

    def use_case(*, fails: bool) -> None:
        nonlocal rows
        changed = dict(rows)
        with suppress(InterruptedError), store.transaction(grows=True) as txn:
            for key in (u64(chance.randrange(12)) for _ in range(4)):
                if chance.random() < 0.4:
                    assert txn.delete("queue", key) == (changed.pop(key, None) is not None)
                else:
                    changed[key] = chance.randbytes(4)
                    txn.put("queue", key, changed[key])
            check(txn, changed)
            if fails:
                raise InterruptedError
            rows = changed
        check(store.read(), rows)

    for _ in range(5):
        before = rows
        with held(store) as begun:
            for fails in (False, True, False):
                use_case(fails=fails)
            await until(begun.is_set, "a commit")
            for fails in (True, False, False):
                use_case(fails=fails)
            check(store.committed(), before)
        await store.durable()
        check(store.committed(), rows)
