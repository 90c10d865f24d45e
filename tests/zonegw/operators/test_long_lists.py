"""`zonegw queue list` and `zonegw parked list` with more writes than one response of the gateway holds."""

import pytest

from tests.harness.group import group
from zonegw.database.write_queue import Session, WriteQueue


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
