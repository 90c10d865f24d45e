"""Clients that harm others: connections without a request, and transfers that are slow or take all places."""

import asyncio
import contextlib
import json
import socket
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web

from raftreg.listeners import scheduler
from tests.harness.gateway import FORMATS, OCTETS, PATCH_TYPE, Zone, running, seed_block, until
from tests.harness.registry import Registry
from tests.harness.uploads import HeldUpload
from zonegw.images.images import Images

pytestmark = pytest.mark.slow

UNFINISHED = [b"", b"GET /v2/images HTTP/1.1\r\nHost: x\r\nX-", b"\x16\x03\x01\x02\x00\x01"]


@pytest.mark.parametrize("sent", UNFINISHED)
async def test_clients_with_a_token_are_served_beside_more_unfinished_requests_than_connections(
    tmp_path: Path, sent: bytes
) -> None:
    async with running(tmp_path, connections_max=10) as zone, contextlib.AsyncExitStack() as opened:
        for _ in range(50):
            _, writer = await asyncio.open_connection(*zone.gateway.address)
            opened.callback(writer.close)
            writer.write(sent)
        assert await zone.create(name="still possible")
        assert zone.gateway.connections.open <= 10
        metrics = await (await zone.http.get(f"{zone.url}/metrics")).text()
        assert "zonegw_connections_open" in metrics


async def test_other_zones_are_served_beside_silent_connections(cluster: Registry, tmp_path: Path) -> None:
    limits = {"connections_max": 10}
    async with running(tmp_path / "fra", registry=cluster, **limits) as fra, contextlib.AsyncExitStack() as opened:
        await fra.drained()
        image = await fra.create_active(b"bytes")
        assert fra.gateway.listeners.interzone_address
        for _ in range(50):
            _, writer = await asyncio.open_connection(*fra.gateway.listeners.interzone_address)
            opened.callback(writer.close)
        async with running(tmp_path / "ams", registry=cluster, zone="ams") as ams:
            await ams.seen(image, status="active")
            await ams.gateway.sync.zones.refresh()
            assert await ams.data(image) == b"bytes"


# Slow clients.

IMPATIENT: dict[str, Any] = {"upload_idle_max_s": 0.2, "answer_idle_max_s": 0.2}


async def unread(zone: Zone, path: str, *, user: str = "alice") -> socket.socket:
    """A request whose answer the client doesn't read."""
    client = socket.socket()
    client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
    client.setblocking(False)
    loop = asyncio.get_running_loop()
    await loop.sock_connect(client, zone.gateway.address)
    await loop.sock_sendall(
        client, f"GET {path} HTTP/1.1\r\nHost: x\r\nX-Auth-Token: {zone.tokens[user]}\r\n\r\n".encode()
    )
    return client


async def dripping() -> AsyncIterator[bytes]:
    while True:
        yield b"x"
        await asyncio.sleep(0.05)


async def test_an_upload_that_drips_is_discarded(tmp_path: Path) -> None:
    async with running(tmp_path, **IMPATIENT) as zone:
        image = await zone.create(**FORMATS)
        async with zone.ask("PUT", f"{image['self']}/file", data=dripping(), headers=OCTETS) as answer:
            assert answer.status == 400
            assert "1024 bytes per second" in await answer.text()
        assert (await zone.get(image["self"]))["status"] == "queued"


async def test_a_client_that_does_not_read_its_download_gives_its_place_back(tmp_path: Path) -> None:
    async with running(tmp_path, downloads_max=1, **IMPATIENT) as zone:
        image = await zone.create_active(bytes(20 << 20), visibility="shared")
        with await unread(zone, f"{image['self']}/file"):
            await until(lambda: zone.gateway.connections.open >= 2, "the download to begin")
            while await zone.status("GET", f"{image['self']}/file", headers={"Range": "bytes=0-1"}) != 206:  # noqa: ASYNC110
                await asyncio.sleep(0.01)


async def test_a_client_that_does_not_read_a_list_is_cut_off(tmp_path: Path) -> None:
    async with running(tmp_path, **IMPATIENT) as zone:
        for _ in range(100):
            await zone.create(**{f"p{n}": "x" * 1000 for n in range(60)})
        with await unread(zone, "/v2/images?limit=100"):
            await until(lambda: zone.gateway.connections.closed["slow_reader"] == 1, "the connection to end")


# Shares.


async def test_downloads_wait_beside_other_requests_up_to_a_share_of_the_connections(tmp_path):
    async with running(tmp_path, downloads_max=2, requests_max=1, connections_max=12) as zone:
        image, places = await zone.create_active(bytes(20 << 20)), zone.gateway.listeners._downloads._slots
        theirs, waiting = await zone.create_active(b"x", user="bob"), []
        with await unread(zone, image["file"]):
            await until(lambda: places.running == 1, "the download to begin")
            for _ in range(5):
                assert await zone.status("GET", image["self"]) == 200
                waiting.append(asyncio.create_task(zone.status("GET", image["file"], headers={"Range": "bytes=0-1"})))
                await until(lambda: places.waiting == len(waiting), "the download to wait")
            assert await zone.status("GET", image["file"]) == 503
            assert 'zonegw_waiting{queue="downloads"} 5' in await (await zone.http.get(f"{zone.url}/metrics")).text()
            assert await zone.status("GET", theirs["file"], user="bob") == 200
        assert await asyncio.gather(*waiting) == [206] * 5


async def test_one_project_can_not_take_all_places_for_uploads(tmp_path: Path) -> None:
    async with running(tmp_path, uploads_max=2) as zone:
        first, second = [await HeldUpload.begun(zone, b"data") for _ in range(2)]
        waiting = asyncio.ensure_future(second.finish())
        await zone.create_active(b"x", user="bob")
        assert (waiting.done(), zone.gateway.machine.blobs.transfers.places.waiting) == (False, 1)
        assert (await first.finish(), await waiting) == (204, 204)


async def test_one_project_can_not_take_all_places_for_staged_data(tmp_path: Path) -> None:
    async with running(tmp_path, staged_images_max=4) as zone:

        async def stage(user: str) -> int:
            image = await zone.create(user=user, **FORMATS)
            return await zone.status("PUT", f"{image['self']}/stage", data=b"x", headers=OCTETS, user=user)

        assert [await stage(user) for user in ("alice", "alice", "alice", "bob", "bob")] == [204, 204, 503, 204, 503]


# Long work.


async def test_content_types_are_read_without_aiohttps_slow_parser(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def parse(_: web.Request) -> str:
        raise AssertionError("a header with 7,000 semicolons keeps it busy for a second")

    monkeypatch.setattr(web.Request, "content_type", property(parse))
    semicolons = ";" * 7000
    seed_block(tmp_path, 1, 100)
    async with running(tmp_path) as zone:
        made: list[str] = []
        for kind in ("application/json", "Application/JSON ; charset=utf-8", "application/json" + semicolons):
            headers = {"Content-Type": kind}
            async with zone.ask("POST", "/v2/images", data=json.dumps(FORMATS), headers=headers) as answer:
                assert answer.status == 201
                made.append((await answer.json())["self"])
        octets = {"Content-Type": OCTETS["Content-Type"] + semicolons}
        assert await zone.status("PUT", f"{made[0]}/file", data=b"x", headers=octets) == 204
        assert await zone.status("PUT", f"{made[1]}/stage", data=b"x", headers=octets) == 204
        formats = {"x-image-meta-disk_format": "raw", "x-image-meta-container_format": "bare"}
        assert await zone.status("POST", "/v1/images", data=b"x", headers=octets | formats) == 201
        renamed = [{"op": "replace", "path": "/name", "value": "new"}]
        patch = {"Content-Type": PATCH_TYPE + semicolons}
        assert await zone.status("PATCH", made[0], data=json.dumps(renamed), headers=patch) == 200
        text = {"Content-Type": "text/plain" + semicolons}
        assert await zone.status("POST", "/v2/images", data=b"{}", headers=text) == 201


async def test_other_requests_are_answered_while_long_lists_are_read(tmp_path: Path) -> None:
    async with running(tmp_path, list_turn_max_s=1e-9) as zone:
        image = await zone.create(user="bob", name="small")
        for _ in range(300):
            await zone.create()
        lists = [asyncio.create_task(zone.status("GET", "/v2/images?os_distro=none")) for _ in range(20)]
        await until(lambda: zone.gateway.connections.scheduler._long.waiting, "the lists to begin")
        assert await zone.status("GET", image["self"], user="bob") == 200
        assert await zone.names(user="bob") == ["small"]
        assert not any(task.done() for task in lists[-10:])
        assert set(await asyncio.gather(*lists)) == {200}


@pytest.mark.parametrize("sort", ["created_at:asc", "size:asc,created_at:desc"])
async def test_a_page_is_bounded_in_bytes_and_the_next_one_continues(tmp_path: Path, sort: str) -> None:
    async with running(tmp_path, page_max_bytes=100_000) as zone:
        made = [await zone.create(**{f"p{n}": "x" * 1000 for n in range(40)}) for _ in range(7)]
        page = await zone.get(f"/v2/images?limit=7&sort={sort}")
        assert len(page["images"]) == 3
        assert "next" in page
        found = await zone.all_pages(f"?limit=7&sort={sort}")
        assert {image["id"] for image in found} == {image["id"] for image in made}
        assert len(found) == 7


async def test_images_too_large_to_be_sorted_together_are_sorted_in_parts(tmp_path: Path) -> None:
    async with running(tmp_path, list_group_max_bytes=100_000, page_max_bytes=50_000) as zone:
        for name in "bdaec":
            await zone.create(name=name, **{f"p{n}": "x" * 1000 for n in range(40)})
        assert [image["name"] for image in await zone.all_pages("?sort=size:asc,name:desc")] == [*"edcba"]


async def test_a_page_of_v1_that_is_too_large_names_the_way_out(tmp_path: Path) -> None:
    seed_block(tmp_path, 1, 100)
    async with running(tmp_path, page_max_bytes=100_000) as zone:
        for _ in range(4):
            await zone.create_active(b"x", **{f"p{n}": "x" * 1000 for n in range(40)})
        async with zone.ask("GET", "/v1/images/detail") as answer:
            assert answer.status == 400
            assert "limit" in await answer.text()


@pytest.mark.parametrize("path", ["/v2/images?limit=60", "/v2/images?limit=60&sort=size:asc,name:desc"])
async def test_a_project_that_reads_no_answers_waits_for_memory_and_others_do_not(tmp_path, monkeypatch, path):
    monkeypatch.setattr("raftreg.listeners.responses._STALL_MAX_S", 3600)
    large = {f"p{n}": "x" * 1000 for n in range(60)}
    async with running(tmp_path, answers_max_bytes=120 << 20) as zone:
        reserved = zone.gateway.listeners.answers._reserved
        for user in ("alice", "bob"):
            for _ in range(60):
                await zone.create(user=user, **large)
        with contextlib.ExitStack() as opened:
            for _ in range(6):
                opened.enter_context(await unread(zone, path))
            await until(lambda: reserved.waiting, "a list to wait for memory")
            waiting = asyncio.create_task(zone.status("GET", path))
            assert await zone.status("GET", path, user="bob") == 200
            assert await zone.status("GET", "/v2/images?limit=1") == 200
            assert not waiting.done()
        assert await waiting == 200
        await until(lambda: not reserved.running, "the memory to be released")


async def test_clients_that_stop_reading_are_disconnected_only_when_their_memory_is_needed(tmp_path, monkeypatch):
    monkeypatch.setattr("raftreg.listeners.responses._STALL_MAX_S", 0.2)
    path = "/v2/images?limit=60"
    async with running(tmp_path, answers_max_bytes=48 << 20) as zone:
        closed = zone.gateway.connections.closed
        for _ in range(60):
            await zone.create(**{f"p{n}": "x" * 1000 for n in range(60)})
        with await unread(zone, path):
            await until(lambda: zone.gateway.listeners.answers._reserved.running, "its reservation")
            await asyncio.sleep(1)
            assert not closed["slow_reader"]
            assert await zone.status("GET", path) == 200
            assert closed["slow_reader"] >= 1


async def test_costly_writes_run_one_in_each_iteration(tmp_path, monkeypatch):
    """A single gateway runs each write in a task of its own, which needs a turn too."""
    iteration, began = 0, []
    create = Images.append_create

    def costly(*arguments, **options):
        began.append(iteration)
        time.sleep(2 * scheduler._SHORT_S)
        return create(*arguments, **options)

    async def count():
        nonlocal iteration
        while True:
            iteration += 1
            await asyncio.sleep(0)

    monkeypatch.setattr(Images, "append_create", costly)
    monkeypatch.setattr(scheduler, "_STRETCH_MAX", 1)
    monkeypatch.setattr(scheduler, "_RESUME_S", scheduler._SHORT_S)
    async with running(tmp_path) as zone:
        counting = asyncio.create_task(count())
        await asyncio.gather(*(zone.create() for _ in range(12)))
        counting.cancel()
    # One may have been queued, and one may start at once.
    assert max(map(began.count, began)) <= 2
