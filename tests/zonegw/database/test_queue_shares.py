"""No project can fill the write queue of a zone that is cut off, by number or by size."""

from pathlib import Path
from typing import Any

import pytest

from tests.harness.gateway import FORMATS, OCTETS, Zone, running, size_of, until
from tests.harness.parked import operator
from tests.harness.registry import Registry
from zonegw.database import queue_shares, schema
from zonegw.database.store import u64, unpack

PROJECTS = ("demo", "other")


def kept(zone: Zone) -> list[tuple[int, int]]:
    return [queue_shares.of(zone.gateway.store.read(), project) for project in PROJECTS]


def counted(zone: Zone) -> list[tuple[int, int]]:
    """The sums, made anew from the rows."""
    read, sums = zone.gateway.store.read(), dict.fromkeys(PROJECTS, (0, 0))
    for table in ("queue", "parked"):
        for _, data in read.scan(table):
            row = unpack(data)
            project = row.get("write", row)["command"]["actor"]["project"]
            sums[project] = sums[project][0] + (table == "queue"), sums[project][1] + len(data)
    return list(sums.values())


async def write(zone: Zone, kind: str, image: dict[str, Any]) -> int:
    path = image["self"]
    if kind == "patch":
        return await zone.rename(image, "renamed")
    requests: dict[str, tuple[str, str, dict[str, Any]]] = {
        "create": ("POST", "/v2/images", {"json": {}}),
        "tag": ("PUT", f"{path}/tags/t", {}),
        "member": ("POST", f"{path}/members", {"json": {"member": "third"}}),
        "upload": ("PUT", f"{path}/file", {"data": b"data", "headers": OCTETS | size_of(b"data")}),
        "delete": ("DELETE", path, {}),
    }
    method, target, options = requests[kind]
    return await zone.status(method, target, **options)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["create", "patch", "tag", "member", "upload", "delete"])
async def test_a_project_leaves_the_last_places_of_the_queue_to_others(tmp_path: Path, kind: str) -> None:
    async with running(tmp_path, queue_depth_max=20) as zone:
        images = [await zone.create(**FORMATS) for _ in range(15)]
    async with running(tmp_path, queue_depth_max=20) as zone:
        refused = [await write(zone, kind, image) == 507 for image in images[:6]]
        assert refused == [False] * 3 + [True] * 3
        await zone.create(user="bob")
        assert kept(zone) == counted(zone)


@pytest.mark.slow
@pytest.mark.parametrize("parked", [False, True])
async def test_a_project_leaves_the_last_bytes_to_others_and_can_still_upload_and_delete(
    tmp_path: Path, parked: bool
) -> None:
    async with running(tmp_path, store_soft_limit_bytes=4_000_000) as zone:
        image = await zone.create(**FORMATS)
        if parked:
            zone.gateway.sync.drainer._sessions.replace_lost("session_diverged: test")
            await until(lambda: len(zone.visibly_parked()) == 1, "the create to be parked")
        others = [await zone.create(user="bob") for _ in range(2)]
        statuses = [await zone.patch(image, {"op": "add", "path": "/p", "value": "v" * 60_000}) for _ in range(70)]
        assert set(statuses) == {200, 507}
        assert await zone.status("POST", "/v2/images", json={}) == 507
        assert await zone.rename(others[0], "renamed", user="bob") == 200
        await zone.upload(image, b"data")
        assert await zone.status("DELETE", image["self"]) == 204


@pytest.mark.slow
async def test_the_sums_follow_writes_that_are_withdrawn_parked_retried_and_sent(
    cluster: Registry, tmp_path: Path
) -> None:
    async with running(tmp_path, registry=cluster) as zone:
        await zone.drained()
    async with running(tmp_path, retry_delay_max_s=0.1) as zone:
        for user in ("alice", "bob"):
            await zone.create_active(b"data", user=user)
        withdrawn = await zone.create()
        assert await zone.status("DELETE", withdrawn["self"]) == 204
        assert kept(zone) == counted(zone)
        zone.gateway.sync.drainer._sessions.replace_lost("session_diverged: test")
        await until(lambda: len(zone.visibly_parked()) == 4, "all to be parked")
        await zone.create()
        assert kept(zone) == counted(zone)
    async with running(tmp_path, registry=cluster) as zone:
        await zone.drained_but_parked()
        assert kept(zone) == counted(zone) != [(0, 0), (0, 0)]
        await operator(zone, "POST", "/parked/retry")
        await until(lambda: zone.visibly_parked() == [], "all to be retried")
        assert kept(zone) == counted(zone)
        await zone.drained()
        assert kept(zone) == [(0, 0), (0, 0)]


async def test_a_write_that_was_set_aside_counts_no_longer_than_until_the_queue_is_empty(zone: Zone) -> None:
    await zone.create()
    with zone.gateway.store.transaction() as txn:
        zone.gateway.db.quarantine.move(txn, schema.QUEUE, u64(1), ValueError("damaged"))
    other = await zone.create(user="bob")
    assert await zone.status("DELETE", other["self"], user="bob") == 204
    assert kept(zone) == [(0, 0), (0, 0)]
