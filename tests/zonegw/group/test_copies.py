"""Image data on the disks of several gateways."""

import asyncio
import random
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from raftreg.raft.pace import Pace
from raftreg.service.command_line.confirmation import NotConfirmed
from tests.harness.gateway import FORMATS, OCTETS, WAIT_S, until
from tests.harness.group import Group, group
from tests.harness.images_api.imports import DIRECT, status_becomes
from zonegw.blobs.ledger.garbage import Garbage
from zonegw.database import schema
from zonegw.group.copies import COPIES_PATH

pytestmark = pytest.mark.slow

DATA = random.Random(2).randbytes(2_000_000)


@pytest.fixture(autouse=True)
def equally_quick_disks(monkeypatch):
    """Keep the speed of this machine from deciding where copies go."""
    monkeypatch.setattr(Pace, "committed", lambda _pace, _seconds: None)


async def uploaded(zone: Group, count: int) -> dict[bytes, dict[str, Any]]:
    """Images by their data."""
    return {data: await zone["a"].create_active(data) for data in (b"image %d" % number for number in range(count))}


async def test_with_any_one_gateway_away_all_images_download_and_uploads_go_on(three: Group) -> None:
    images = await uploaded(three, 12)
    assert {tuple(three.holders(data)) for data in images} == {("a", "b"), ("a", "c")}
    for name in "abc":
        await three.stop_and_wait(name)
        for other in three.gateways:
            assert [await three[other].data(image) for image in images.values()] == list(images)
            await three[other].create_active(f"{name} {other}".encode())
            assert three.holders(f"{name} {other}".encode()) == sorted(three.gateways)
        await three.start(name)
        await three.settled()


@pytest.mark.release
async def test_a_gateway_with_a_slow_disk_gets_a_copy_only_if_no_other_can(three):
    three.gateway("b").replica.raft.pace.slowest_s = 3 * three.gateway("a").replica.timing.heartbeat_s
    await until(lambda: three.gateway("a").peers.is_impaired("b"), "the report of b")
    assert {tuple(three.holders(data)) for data in await uploaded(three, 12)} == {("a", "c")}
    await three.stop_and_wait("c")
    await three["a"].create_active(b"without c")
    assert three.holders(b"without c") == ["a", "b"]


@pytest.mark.release
async def test_downloads_at_a_gateway_without_the_data_keep_their_connections_to_the_others(
    three: Group, monkeypatch: pytest.MonkeyPatch
) -> None:
    image, downloads, opened = await three["a"].create_active(b"data"), 40, []
    (lacking,) = set("abc") - set(three.holders(b"data"))
    connect = aiohttp.TCPConnector._create_connection

    async def counted(connector: aiohttp.TCPConnector, request: aiohttp.ClientRequest, *rest: Any) -> Any:
        opened.append(request.url.path)
        return await connect(connector, request, *rest)

    monkeypatch.setattr(aiohttp.TCPConnector, "_create_connection", counted)
    for _ in range(downloads):
        assert await three[lacking].data(image) == b"data"
    assert sum(path.startswith(COPIES_PATH) for path in opened) <= downloads // 5


@pytest.mark.parametrize(("rules", "status"), [("", 503), ("copies_min = 1", 204)])
async def test_an_upload_is_acknowledged_only_with_enough_copies(tmp_path: Path, rules: str, status: int) -> None:
    async with group(tmp_path, "abW", rules=rules, upload_wait_max_s=1) as zone:
        await zone.stop_and_wait("b")
        image = await zone["a"].create(**FORMATS)
        assert await zone["a"].status("PUT", f"{image['self']}/file", data=DATA, headers=OCTETS) == status
        assert (await zone["a"].get(image["self"]))["status"] == ("active" if status == 204 else "queued")
        assert zone["a"].gateway.status.figures()["group_refuses_uploads"] == (status == 503)
        await zone.start("b")
        await until(lambda: zone.holders(DATA) == (["a", "b"] if status == 204 else []), "two copies, or none")


@pytest.mark.release
@pytest.mark.parametrize("is_orderly", [False, True], ids=["crash", "stop"])
async def test_an_upload_outlives_the_gateway_that_was_to_get_its_copy(three: Group, is_orderly: bool) -> None:
    image, go_on = await three["a"].create(**FORMATS), asyncio.Event()

    async def slow() -> AsyncIterator[bytes]:
        yield DATA
        await go_on.wait()
        yield DATA

    def receiving() -> list[str]:
        return [name for name in "bc" if any((three.directory / name / "data/data/incoming").iterdir())]

    sending = asyncio.ensure_future(three["a"].status("PUT", f"{image['self']}/file", data=slow(), headers=OCTETS))
    await until(lambda: bool(receiving()), "a copy to begin")
    (first,) = receiving()
    runner = three.gateway(first).listeners.runners[-1]
    assert runner.server is not None
    assert runner.server.connections, "this listener receives the copy"
    if is_orderly:
        runner._shutdown_timeout = 3600  # the stop must not wait for it
        await asyncio.wait_for(three.stop(first), WAIT_S)
    else:
        for connection in runner.server.connections:
            assert connection.transport is not None
            connection.transport.abort()
        await three.crash(first)
    go_on.set()
    assert await sending == 204
    assert three.holders(2 * DATA) == sorted(three.gateways)


@pytest.mark.release
async def test_gateways_without_room_refuse_the_upload_and_keep_nothing(three: Group) -> None:
    for name in "bc":
        three.gateway(name).stores.local.max_bytes = 10
    image = await three["a"].create(**FORMATS)
    for name in "ab":
        assert await three[name].status("PUT", f"{image['self']}/file", data=DATA, headers=OCTETS) == 507
    await until(lambda: not three.holders(DATA), "the first copy to go")
    three.gateway("c").stores.local.max_bytes = 1 << 30
    await three["b"].upload(image, DATA)  # it has no room itself
    assert three.holders(DATA) == ["a", "c"]


@pytest.mark.release
async def test_a_wiped_gateway_says_so_and_is_filled_again(three: Group) -> None:
    images = await uploaded(three, 8)
    staged = await three["a"].create(**FORMATS)
    assert await three["a"].status("PUT", f"{staged['self']}/stage", data=DATA, headers=OCTETS) == 204
    await three.stop_and_wait("a")  # it has a copy of each
    three.wipe("a")
    with pytest.raises(Exception, match=r"is empty: this disk is new or was wiped.*`zonegw rejoin`"):
        await three.start("a")
    with pytest.raises(Exception, match="has been in a group before"):
        await three.bootstrap("a")
    await three.command("a", "rejoin")
    await three.start("a")
    await until(lambda: all(len(three.holders(data)) == 2 for data in (*images, DATA)), "two copies of each")
    await three.settled()
    await three.command("b", "leader", "transfer", "a")
    assert [await three["a"].data(image) for image in images.values()] == list(images)
    assert (await three["a"].create())["os_glance_v1_id"] == 10


@pytest.mark.release
async def test_the_copies_of_a_gateway_that_stays_away_are_made_again_elsewhere(tmp_path: Path) -> None:
    async with group(tmp_path, rules="repair_after_s = 0.01") as zone:
        images = await uploaded(zone, 8)
        await zone.stop_and_wait("c")
        await until(lambda: all({"a", "b"} <= set(zone.holders(data)) for data in images), "copies at a and b")


@pytest.mark.release
async def test_a_damaged_copy_is_not_spread_and_a_short_one_is_replaced(three: Group) -> None:
    rotten, short = b"will be rotten", b"will be short"
    for data in (rotten, short):
        await three["a"].create_active(data)
    files = list(three.directory.glob("*/data/data/??/*"))
    one, other = (file for file in files if file.read_bytes() == rotten)
    cut, _ = (file for file in files if file.read_bytes() == short)
    one.write_bytes(rotten.upper())
    other.unlink()
    cut.write_bytes(b"will")
    leader = three.gateway("a")
    # A comparison ends early when the leader notices a gateway that has come, as it does in a group's first second.
    async with asyncio.timeout(WAIT_S):
        while len(three.holders(short)) < 2:
            await leader.repair.compare(leader.roles.current.store)
    holder = one.relative_to(three.directory).parts[0]
    await three.command(holder, "data", "scrub")
    await until(three.gateway(holder).roles.current.blobs.scrub.damaged, "the scrub")
    await leader.repair.compare(leader.roles.current.store)
    assert "are corrupt" in (await three[holder].get("/zonegw/v1/status"))["errors"]["damage"]
    assert three.holders(rotten.upper()) == []


@pytest.mark.release
async def test_a_gateway_that_was_away_during_a_delete_removes_its_copy_later(tmp_path: Path) -> None:
    async with group(tmp_path, retry_delay_max_s=0.2) as zone:
        images = await uploaded(zone, 8)
        await zone.stop_and_wait("c")
        for image in images.values():
            assert await zone["b"].status("DELETE", image["self"]) == 204
        rows = zone.gateway("a").replica.rows
        await until(lambda: rows.count(schema.GARBAGE_COPIES) == len(images), "the other copies to go")
        assert {holder for data in images for holder in zone.holders(data)} == {"c"}
        with zone.gateway("a").roles.current.store.transaction() as txn:  # this row sorts before the others
            Garbage.add_copies(txn, "0" * 32, "a-removed-store", ["c"])
        await zone.start("c")
        await until(lambda: not rows.count(schema.GARBAGE_COPIES), "its copies to go")
        assert not any(zone.holders(data) for data in images)


@pytest.mark.release
async def test_data_whose_gateway_is_away_do_not_count_as_lost(tmp_path: Path) -> None:
    async with group(tmp_path, rules="copies = 1") as zone:
        image = await zone["a"].create_active(DATA)
        with pytest.raises(NotConfirmed):
            await zone.command("b", "peer", "remove", "a")
        await zone.stop_and_wait("a")
        with pytest.raises(NotConfirmed):
            await zone.command("b", "peer", "remove", "a")
        async with zone["b"].ask("GET", f"{image['self']}/file") as answer:
            assert (answer.status, "a gateway of this zone that is unreachable" in await answer.text()) == (
                503,
                True,
            )


@pytest.mark.release
async def test_a_shared_directory_has_each_file_once_and_a_start_disturbs_no_upload(tmp_path: Path) -> None:
    more = f'[[stores]]\nname = "default"\ntype = "filesystem"\ndirectory = "{tmp_path / "nfs"}"\nshared = true\n'
    async with group(tmp_path / "zone", more=more) as zone:
        image, go_on = await zone["a"].create(**FORMATS), asyncio.Event()

        async def slow() -> AsyncIterator[bytes]:
            yield DATA
            await go_on.wait()

        sending = asyncio.ensure_future(zone["b"].status("PUT", f"{image['self']}/file", data=slow(), headers=OCTETS))
        await until(lambda: any((tmp_path / "nfs" / "incoming").iterdir()), "the upload to begin")
        await zone.stop("c")
        await zone.start("c")
        go_on.set()
        assert await sending == 204
        assert await zone["c"].data(image) == DATA
        assert (len(list(zone.directory.parent.glob("nfs/??/*"))), zone.holders(DATA)) == (1, [])
        assert await zone["c"].status("DELETE", image["self"]) == 204
        await until(lambda: not list(tmp_path.glob("nfs/??/*")), "the file to go")


@pytest.mark.release
async def test_the_status_counts_missing_copies_while_they_are_made(tmp_path: Path) -> None:
    async with group(tmp_path, rules="repair_bytes_per_s = 1") as zone:
        await uploaded(zone, 5)
        await zone.stop_and_wait("a")
        repair = zone.gateway(await zone.leader()).repair
        assert repair.missing is None
        zone.wipe("a")
        await zone.command("a", "rejoin")
        await zone.start("a")
        await until(lambda: repair.missing is not None, "a count")
        assert repair.missing in (4, 5)  # the first one passes at once


@pytest.mark.release
async def test_an_import_waits_for_the_restart_of_the_gateway_that_must_take_its_copy(tmp_path: Path) -> None:
    more = '[[stores]]\nname = "fast"\ntype = "filesystem"\ndirectory = "fast"\n'
    async with group(tmp_path, "abW", more=more, upload_wait_max_s=3) as zone:
        image = await zone["a"].create(**FORMATS)
        assert await zone["a"].status("PUT", f"{image['self']}/stage", data=b"staged", headers=OCTETS) == 204
        await zone.stop_and_wait("b")
        assert "uploads are refused" in (await zone["a"].get("/zonegw/v1/status"))["errors"]["copies"]
        assert await zone["a"].status("POST", f"{image['self']}/import", json=DIRECT) == 202
        rows = zone.gateway("a").replica.rows
        await until(lambda: rows.count(schema.GARBAGE_COPIES) > 0, "an attempt to fail")
        await zone.start("b")
        await status_becomes(zone["a"], image, "active")
