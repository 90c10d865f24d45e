"""A disk that holds a commit holds no read, and nothing is acknowledged or shown before the disk has it."""

import asyncio
import math
import subprocess
import sys
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from contextlib import asynccontextmanager, closing
from itertools import groupby
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest
from aiohttp import web

from raftreg.client.client import Client
from tests.harness.gateway import FORMATS, WAIT_S, Zone, running, seed_block, until
from tests.harness.images_api.imports import job_is_over, method, stage, start
from tests.harness.keystone.scripted import Keystone, serving, status
from tests.harness.stores.streams import pieces
from zonegw.config.limits import Limits
from zonegw.database import local_store
from zonegw.database.local_store import EXIT_STORAGE, LocalStore
from zonegw.database.store import u64
from zonegw.errors import StorageFull
from zonegw.gateway import write_deadline
from zonegw.stores.interface import mint_key

BLOB = b"data" * 1000


class Disk:
    """Holds each commit of a store after LMDB has its rows, which still no client may see."""

    def __init__(self, store: LocalStore) -> None:
        self._write_out = store._write_out
        self._changed = threading.Condition()
        self._allowed: float = 0
        self.begun = self.finished = 0
        self.has_blocked = False
        store.on_commit(self._count)

    def _count(self, seconds: float) -> None:
        self.finished += 1

    def write_out(self, txn: Any) -> Any:
        result = self._write_out(txn)
        with self._changed:
            self.begun += 1
            if not self._changed.wait_for(lambda: self.begun <= self._allowed, WAIT_S):
                self.has_blocked, self._allowed = True, math.inf
        return result

    def allow(self, commits: float = math.inf) -> None:
        """Let so many commits end, counted from the first."""
        with self._changed:
            self._allowed = max(self._allowed, commits)
            self._changed.notify()

    async def holds(self) -> None:
        await until(lambda: self.begun > self.finished, "a commit")

    async def watch(self, work: Coroutine[Any, Any, object], look: Callable[[], Awaitable[Any]]) -> list[Any]:
        """What `look` finds during each commit until `work` is done, and after it, without repetitions."""
        task, seen = asyncio.create_task(work), []
        while True:
            await until(lambda: self.begun > self.finished or task.done(), "a commit, or the end")
            is_held, number = self.begun > self.finished, self.begun
            seen.append(await look())
            if not is_held:
                await task
                return [found for found, _ in groupby(seen)]
            self.allow(number)
            await until(lambda: self.finished >= number, "the end of the commit")  # noqa: B023


@asynccontextmanager
async def slow(store: LocalStore) -> AsyncIterator[Disk]:
    await store.ready()
    disk = Disk(store)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(local_store, "COMMIT_WAIT_MAX_S", 0)
        patch.setattr(local_store, "COMMIT_HEALTHY_MAX_S", math.inf)
        patch.setattr(write_deadline, "COMMIT_OVERDUE_S", math.inf)
        patch.setattr(write_deadline, "POLL_INTERVAL_S", 0.01)
        patch.setattr(store, "_write_out", disk.write_out)
        try:
            yield disk
        finally:
            disk.allow()
    assert not disk.has_blocked, "the event loop waited for the disk"


def put(store: LocalStore, key: bytes, then: Callable[[], None] = lambda: None) -> None:
    with store.transaction() as txn:
        txn.put("queue", key, b"v")
        txn.after_commit(then)


async def iterations() -> None:
    """Let all tasks run that can."""
    for _ in range(10):
        await asyncio.sleep(0)


async def hold(store: LocalStore, disk: Disk) -> None:
    """Begin a commit that the disk holds."""
    with store.transaction():
        pass
    await disk.holds()


async def send_writes(store: LocalStore, *requests: Coroutine[Any, Any, int]) -> list[asyncio.Task[int]]:
    """Begin the requests, and return when all of them wait for the commit that is held."""
    writer, arrived = store.writer, list[web.Request]()

    def counted(run: Any, *arguments: Any) -> Any:
        arrived.extend(argument for argument in arguments if isinstance(argument, web.Request))
        return writer(run, *arguments)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(store, "writer", counted)
        tasks = [asyncio.create_task(request) for request in requests]
        await until(lambda: len(arrived) == len(tasks), "the requests to arrive")
    return tasks


# A gateway.


@pytest.mark.slow
async def test_clients_read_while_writes_and_feed_changes_wait_for_the_disk(
    client: Client, fra: Zone, ams: Zone
) -> None:
    image = await fra.create_active(BLOB, name="own")
    far = await ams.create_active(BLOB, name="far")
    await ams.drained()
    await fra.drained()
    await fra.seen(far, status="active")
    gateway, heard = fra.gateway, [0]
    gateway.uplink.on_position(lambda position, _: heard.append(position[1]))
    async with slow(gateway.machine.store) as disk:
        writes: list[asyncio.Task[Any]] = [asyncio.create_task(fra.rename(image, "renamed"))]
        await disk.holds()
        cursor = gateway.status.cursor()
        writes.append(asyncio.create_task(fra.create_active(BLOB, name="new")))
        gateway.sync.drainer.wake()
        changed = await client.update_image(far["id"], {"name": "changed"}, force=True)
        await until(lambda: heard[-1] >= changed["revision"], "a heartbeat after the change")

        assert (await fra.get(image["self"]))["name"] == "own"
        assert sorted(await fra.names()) == await fra.names("?sort=name:asc,size:desc") == ["far", "own"]
        assert await fra.data(image) == await fra.data(far) == BLOB
        assert (await fra.get("/zonegw/v1/status"))["queue_depth"] == 0
        for path in (
            "/healthcheck", "/readyz", "/metrics", "/v1/images/detail", "/v1/shared-images/demo", "/v2/info/usage",
            "/v2/info/stores", "/v2/tasks", "/v2/cache", "/v2/metadefs/namespaces", "/zonegw/v1/parked",
        ):  # fmt: skip
            async with fra.ask("GET", path, user="root") as answer:
                assert (answer.status, answer.headers["X-Zonegw-Revision"]) == (200, cursor), path
        assert not any(write.done() for write in writes)
    await asyncio.gather(*writes)
    await fra.seen(far, name="changed")
    assert sorted(await fra.names()) == ["changed", "new", "renamed"]
    assert gateway.store.committed().count("cache") == 1


async def test_a_refusal_reveals_no_write_before_its_commit(zone: Zone, monkeypatch: pytest.MonkeyPatch) -> None:
    """Two creates of one UUID run before the same commit, so the second one meets the uncommitted first."""
    gateway, uuid, arrived = zone.gateway, str(uuid4()), list[object]()
    create, both = gateway.images.create, asyncio.Event()

    async def together(*arguments: Any) -> Any:
        arrived.append(arguments)
        if len(arrived) == 2:
            both.set()
        await both.wait()
        await asyncio.sleep(0)
        return await create(*arguments)

    monkeypatch.setattr(gateway.images, "create", together)

    async def create_and_read() -> None:
        assert await zone.status("POST", "/v2/images", json={"id": uuid}) in (201, 409)
        assert await zone.status("GET", f"/v2/images/{uuid}") == 200

    async def twice() -> None:
        await asyncio.gather(create_and_read(), create_and_read())

    async with slow(gateway.machine.store) as disk:
        assert await disk.watch(twice(), lambda: zone.status("GET", f"/v2/images/{uuid}")) == [404, 200]


async def test_an_upload_is_saving_until_the_image_is_active(zone: Zone) -> None:
    image = await zone.create(**FORMATS)

    async def look() -> Any:
        return (await zone.get(image["self"]))["status"]

    async with slow(zone.gateway.machine.store) as disk:
        seen = await disk.watch(zone.upload(image, BLOB), look)
    assert seen in (["saving", "active"], ["queued", "saving", "active"])  # another commit may come first


async def test_an_import_is_shown_as_far_as_it_is_committed(zone: Zone) -> None:
    image = await zone.create(**FORMATS)
    assert await stage(zone, image, BLOB) == 204

    async def importing() -> None:
        assert await start(zone, image, method("glance-direct")) == 202
        await until(lambda: job_is_over(zone, image), "the import to end")

    async def look() -> Any:
        shown, tasks = await zone.get(image["self"]), (await zone.get(f"{image['self']}/tasks"))["tasks"]
        return shown["status"], shown.get("os_glance_importing_to_stores"), *(task["status"] for task in tasks)

    async with slow(zone.gateway.machine.store) as disk:
        seen = await disk.watch(importing(), look)
    assert [found for found in seen if found != ("importing", "fra", "pending")] == [
        ("uploading", None), ("importing", "fra", "processing"), ("importing", "", "processing"),
        ("active", "", "processing"), ("active", "", "success"),
    ]  # fmt: skip


async def test_staged_data_are_shown_until_their_image_is_gone(zone: Zone) -> None:
    image = await zone.create(**FORMATS)
    assert await stage(zone, image, BLOB) == 204

    async def look() -> Any:
        return [shown["status"] for shown in (await zone.get("/v2/images"))["images"]]

    async with slow(zone.gateway.machine.store) as disk:
        assert await disk.watch(zone.status("DELETE", image["self"]), look) == [["uploading"], []]


async def test_a_new_token_of_keystone_waits_for_no_commit_and_is_remembered(tmp_path: Path) -> None:
    keystone = Keystone()
    keystone.tokens["new"] = ["reader"]
    async with serving(tmp_path, keystone) as zone:
        store = zone.gateway.machine.store
        async with slow(store) as disk:
            with store.transaction():
                pass
            await disk.holds()
            assert await status(zone, "new") == 200
        await store.durable()
        assert store.committed().count("tokens") == 1


async def test_a_gateway_whose_disk_hangs_is_not_healthy_and_takes_no_more_writes(zone: Zone) -> None:
    store = zone.gateway.machine.store
    async with slow(store) as disk:
        await hold(store, disk)
        (creating,) = await send_writes(store, zone.create())
        local_store.COMMIT_HEALTHY_MAX_S = 0  # `slow` restores it
        assert [await zone.status("GET", path) for path in ("/healthcheck", "/readyz", "/v2/images")] == [503, 503, 200]
        assert await zone.status("POST", "/v2/images", json={}) == 503
        assert "has not finished a commit" in (await zone.get("/zonegw/v1/status"))["errors"]["disk"]
        assert zone.gateway.status.figures()["errors"]["disk"]
    await creating
    assert await zone.status("GET", "/healthcheck") == 200


async def test_an_upload_whose_commit_hangs_has_an_unknown_outcome_and_keeps_its_data(zone: Zone) -> None:
    image = await zone.create(**FORMATS)
    store = zone.gateway.machine.store

    def is_active_on_disk() -> bool:
        with store.env.begin() as txn:
            found = zone.gateway.db.catalogue.get(
                local_store.LocalTxn(txn, store._shared, store.checked_below), image["id"]
            )
        return found is not None and found["status"] == "active"

    async with slow(store) as disk:
        uploading = asyncio.create_task(zone.status("PUT", image["file"], data=BLOB))
        await disk.holds()
        while not is_active_on_disk():
            held = disk.begun
            disk.allow(held)
            await until(lambda: disk.begun > held, "the next commit")  # noqa: B023
        write_deadline.COMMIT_OVERDUE_S = 0  # `slow` restores it
        assert await uploading == 504
    await zone.seen(image, status="active")
    assert await zone.rename(image, "later") == 200
    assert await zone.data(image) == BLOB
    assert store.committed().count("garbage") == 0


async def test_an_upload_that_a_hanging_commit_interrupts_is_discarded_and_can_be_repeated(zone: Zone) -> None:
    image = await zone.create(**FORMATS)
    store = zone.gateway.machine.store
    reader, writer = await asyncio.open_connection(*zone.gateway.address)
    head = (
        f"PUT {image['file']} HTTP/1.1\r\nHost: gateway\r\nX-Auth-Token: {zone.tokens['alice']}\r\n"
        "Content-Type: application/octet-stream\r\nTransfer-Encoding: chunked\r\n\r\n"
    )
    chunk = b"4\r\ndata\r\n"

    async def status_after(earlier: str) -> Any:
        async with asyncio.timeout(WAIT_S):
            while (shown := (await zone.get(image["self"]))["status"]) == earlier:
                await iterations()
        return shown

    with closing(writer):
        writer.write(head.encode() + chunk)
        assert await status_after("queued") == "saving"
        async with slow(store) as disk:
            await hold(store, disk)
            writer.write(chunk)
            write_deadline.COMMIT_OVERDUE_S = 0  # `slow` restores it
            assert b" 504 " in await reader.readline()
            # If the gateway discarded this chunk and kept the connection, the image could get data with a gap.
            writer.write(chunk)
            await zone.get("/v2/images")
        writer.write(b"0\r\n\r\n")
        assert await status_after("saving") == "queued"
    await zone.upload(image, BLOB)
    assert await zone.data(image) == BLOB


async def test_usage_changes_with_the_commit(zone: Zone) -> None:
    image = await zone.create(**FORMATS)
    assert await stage(zone, image, bytes(2 << 20)) == 204
    before = await zone.get("/v2/info/usage")
    async with slow(zone.gateway.machine.store) as disk:
        seen = await disk.watch(zone.status("DELETE", image["self"]), lambda: zone.get("/v2/info/usage"))
    assert [{row["usage"] for row in table["usage"].values()} for table in seen] == [{0, 1, 2}, {0}]
    assert seen[0] == before


async def test_a_repeated_write_that_changes_nothing_waits_for_the_commit_of_the_first(tmp_path: Path) -> None:
    seed_block(tmp_path, 1, 100)
    async with running(tmp_path) as zone:
        path = f"/v1/images/{zone.known(await zone.create(**FORMATS))['number']}/members"
        store, body = zone.gateway.machine.store, {"memberships": [{"member_id": "other"}]}
        async with slow(store) as disk:
            await hold(store, disk)
            puts = await send_writes(store, *(zone.status("PUT", path, json=body) for _ in range(2)))
            disk.allow(1)
            await until(lambda: disk.begun == 2, "their commit")
            assert (await zone.get(path), any(put.done() for put in puts)) == ({"members": []}, False)
        assert await asyncio.gather(*puts) == [204, 204]


@pytest.mark.slow
async def test_a_withdrawal_of_another_zone_is_answered_after_its_commit(fra: Zone, ams: Zone) -> None:
    key, store = mint_key(), fra.gateway.machine.store
    await ams.gateway.machine.blobs.link.client.write("fra", key, str(uuid4()), pieces(BLOB), None)

    async def look() -> tuple[int, bool]:
        await fra.get("/v2/images")  # an answer that was sent before has arrived by now
        return store.committed().count("deposits"), withdrawing.done()

    async with slow(store) as disk:
        withdrawing = asyncio.create_task(ams.gateway.machine.blobs.link.client.withdraw("fra", key))
        seen = await disk.watch(asyncio.wait([withdrawing]), look)
    assert (seen[0], (1, True) in seen, seen[-1]) == ((1, False), False, (0, True))


async def test_a_write_that_has_waited_for_the_retirement_of_its_zone_is_refused(zone: Zone) -> None:
    store = zone.gateway.machine.store
    async with slow(store) as disk:
        zone.gateway.uplink._report_retired()
        await disk.holds()
        (creating,) = await send_writes(store, zone.status("POST", "/v2/images", json={}))
    assert await creating == 503


@pytest.mark.slow
async def test_a_write_whose_client_stops_waiting_during_a_commit_is_parked_if_it_is_refused(
    client: Client, fra: Zone, monkeypatch: pytest.MonkeyPatch
) -> None:
    gateway, uuid, answered, go_on = fra.gateway, str(uuid4()), asyncio.Event(), asyncio.Event()
    store, send = gateway.machine.store, gateway.uplink.session_operations

    async def refused_later(*arguments: Any) -> Any:
        if not answered.is_set():
            await client.create_image(uuid=uuid, attributes={"owner": "demo", "name": "theirs"})
        results = await send(*arguments)
        answered.set()
        await go_on.wait()
        return results

    monkeypatch.setattr(gateway.uplink, "session_operations", refused_later)
    creating = asyncio.create_task(fra.status("POST", "/v2/images?wait=registry&timeout=2", json={"id": uuid}))
    await until(answered.is_set, "the registry's answer")
    async with slow(store) as disk:
        await hold(store, disk)
        go_on.set()
        await until(
            lambda: all(verdict.done() for verdict in gateway.sync.drainer._waiting.verdicts.values()),
            "its time to end",
        )
    assert await creating == 504
    await until(lambda: len(fra.visibly_parked()) == 1, "the write to be parked")


# The store.


async def test_writers_that_waited_share_the_next_commit(store: LocalStore) -> None:
    seen: list[int] = []

    async def write(number: int) -> None:
        put(store, u64(number), lambda: seen.append(store.committed().count("queue")))
        await store.durable()

    async with slow(store) as disk:
        first = asyncio.create_task(store.writer(write, 0))
        await disk.holds()
        others = [asyncio.create_task(store.writer(write, number)) for number in (1, 2, 3)]
        durable = store.durable()
        await iterations()
        assert (first.done(), durable.done(), store.committed().count("queue"), seen) == (False, False, 0, [])
        disk.allow(1)
        await asyncio.gather(first, durable)
        await disk.holds()
        assert not any(other.done() for other in others)
    await asyncio.gather(*others)
    assert (seen, disk.finished) == ([1, 4, 4, 4], 2)


def test_a_read_between_commits_does_not_write_to_the_lock_file(store: LocalStore) -> None:
    put(store, b"key")
    reader_table = store.env.readers()
    assert store.committed().count("queue") == 1
    assert store.env.readers() == reader_table


async def test_a_cancelled_writer_cleans_up_after_the_commit(store: LocalStore) -> None:
    async def work() -> None:
        try:
            put(store, b"first")
            await asyncio.Event().wait()
        finally:
            put(store, b"last")

    async with slow(store) as disk:
        task = asyncio.create_task(store.writer(work))
        await disk.holds()
        for _ in range(2):
            task.cancel()
            await iterations()
        assert not task.done()
    await asyncio.wait([task])
    await store.durable()
    assert (task.cancelled(), store.committed().count("queue")) == (True, 2)


async def test_code_that_blocks_for_a_commit_keeps_its_view_and_gets_no_callbacks(store: LocalStore) -> None:
    calls: list[str] = []
    async with slow(store) as disk:
        put(store, b"first", lambda: calls.append("first"))
        await disk.holds()
        view = store.committed()
        disk.allow(1)
        assert store.read().count("queue") == 1
        put(store, b"second", lambda: calls.append("second"))
        assert (view.count("queue"), store.committed().count("queue"), calls) == (0, 0, [])
        durable = store.durable()
        await until(lambda: disk.begun == 2, "the second commit")
        assert (store.committed().count("queue"), calls, durable.done()) == (1, ["first"], False)
    await durable
    assert (store.committed().count("queue"), calls) == (2, ["first", "second"])


async def test_the_quota_counts_the_rows_of_a_slow_commit(tmp_path: Path) -> None:
    store = LocalStore(tmp_path, Limits(store_soft_limit_bytes=256 << 10))
    async with slow(store) as disk:
        with store.transaction(grows=True) as txn:
            txn.put("queue", b"k", bytes(512 << 10))
        await disk.holds()
        assert store.describe_problem() is None
    with pytest.raises(StorageFull), store.transaction(grows=True):
        pass
    store.close()


@pytest.mark.parametrize("commit", [True, False], ids=["stop", "crash"])
async def test_a_store_can_be_closed_during_a_commit(tmp_path: Path, commit: bool) -> None:
    store = LocalStore(tmp_path, Limits())
    async with slow(store) as disk:
        put(store, b"first", lambda: put(store, b"of a callback"))
        await disk.holds()
        store.when_ready(lambda: put(store, b"waiting"))
    store.close(commit=commit)
    await iterations()
    store = LocalStore(tmp_path, Limits())
    assert store.read().count("queue") == (3 if commit else 1)
    store.close()


FAILING_DISK = """
import asyncio, resource, signal, sys, threading
from pathlib import Path
from zonegw.config.limits import Limits
from zonegw.database.local_store import LocalStore

async def main():
    store = LocalStore(Path(sys.argv[1]), Limits())
    signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
    resource.setrlimit(resource.RLIMIT_FSIZE, (4096, 4096))
    released, write_out = threading.Event(), store._write_out
    store._write_out = lambda txn: released.wait() and write_out(txn)
    with store.transaction() as txn:
        txn.put("queue", b"k", bytes(400_000))
        txn.after_commit(lambda: print("called back", flush=True))
    while store._under_way is None:
        await asyncio.sleep(0)
    print("in the background", flush=True)
    released.set()
    await store.durable()
    print("survived", flush=True)

asyncio.run(main())
"""


def test_a_commit_that_fails_in_the_background_stops_the_process(tmp_path: Path) -> None:
    command = [sys.executable, "-c", FAILING_DISK, str(tmp_path)]
    done = subprocess.run(command, capture_output=True, timeout=WAIT_S, check=False)
    assert (done.returncode, done.stdout) == (EXIT_STORAGE, b"in the background\n"), done.stderr
