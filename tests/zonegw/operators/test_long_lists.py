"""The long lists of operators: they may exceed one response of the gateway, and they pause for other requests."""

from functools import partial

import pytest

from tests.harness.gateway import running
from tests.harness.group import group
from tests.harness.parked import operator
from tests.harness.pauses import Pauses
from tests.harness.registry import registry
from tests.harness.uplink import hold
from zonegw.database.write_queue import Session, WriteQueue
from zonegw.operators.app import BATCH_ROWS


@pytest.mark.slow
@pytest.mark.parametrize("noun", ["queue", "parked"])
async def test_a_limit_may_exceed_the_page_size_of_the_gateway(tmp_path, monkeypatch, noun):
    monkeypatch.setattr(f"zonegw.operators.{noun}.ROWS_MAX", 2)
    async with group(tmp_path, "a") as zone:
        uuids = [(await zone["a"].create())["id"] for _ in range(6)]
        if noun == "parked":
            store = zone.gateway("a").roles.current.store
            queue = WriteQueue(store.limits)
            with store.transaction() as txn:
                for write in list(queue.pending(txn)):
                    queue.retract(txn, queue.session(txn) or Session("s", 1), write, {"code": "invalid", "message": ""})
            await store.durable()
        for limit in (1, 2, 5, 6, 7):
            listed = await zone.command("a", noun, "list", "--limit", str(limit))
            writes = listed["pending"] if noun == "queue" else [row["write"] for row in listed]
            assert [write["uuid"] for write in writes] == uuids[:limit]


@pytest.mark.slow
async def test_each_long_read_pauses_without_changing_its_result(tmp_path, monkeypatch):
    count = BATCH_ROWS + 2
    more = "[deletion]\ndelay_h = 1000"
    async with registry(tmp_path) as cluster, running(tmp_path / "fra", registry=cluster, more=more) as zone:
        await zone.drained()
        backup = partial(zone.create_active, b"data", disk_format="raw", image_type="backup")
        images = [await backup(instance_uuid=f"web-{serial}") for serial in range(2 * count)]
        for image in images[count:]:
            assert await zone.status("DELETE", image["self"]) == 204
        await zone.drained()
        hold(zone)
        for image in images[:count]:
            await zone.rename(image, "pending")

        async def listed(path, field, key):
            if path.startswith("/zonegw"):
                return [row[key] for row in (await zone.get(path, user="root"))[field]]
            return [row[key] for row in (await operator(zone, "GET", path))[field]]

        reads = [
            ("/queue", "pending", "position"),
            ("/salvage", "images", "uuid"),
            ("/data/deleted", "images", "image"),
            ("/zonegw/v1/backups", "backups", "id"),
        ]
        before = [await listed(*read) for read in reads]
        pauses = Pauses(monkeypatch)
        for read, rows in zip(reads, before, strict=True):
            pauses.count = 0
            assert await listed(*read) == rows, read
            assert pauses.count + 1 >= len(set(rows)) >= count, read  # a pause between any two rows
