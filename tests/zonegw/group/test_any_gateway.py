"""Any request at any gateway of a group."""

import asyncio
import itertools
import random
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from tests.harness.gateway import FORMATS, OCTETS, Zone, running, until
from tests.harness.group import Group, group
from tests.harness.images_api.imports import DIRECT, status_becomes, wait_until_active
from tests.harness.registry import Registry

DATA = random.Random(1).randbytes(3_000_000)


@pytest.mark.slow
async def test_each_step_of_an_image_may_be_at_another_gateway(three: Group) -> None:
    async def life(first: Zone, second: Zone, third: Zone, data: bytes) -> int:
        image = await first.create(name="before", **FORMATS)
        await second.upload(image, data)
        assert (await third.get(image["self"]))["status"] == "active"
        assert await first.rename(image, image["id"]) == 200
        assert image["id"] in await second.names()
        for zone in (first, second, third):
            assert await zone.data(image) == data
            assert await zone.data(image, headers={"Range": "bytes=5-14"}) == data[5:15]
        assert len(three.holders(data)) == 2
        assert await third.status("DELETE", image["self"]) == 204
        assert await first.status("GET", image["self"]) == 404
        await until(lambda: not three.holders(data), "all copies to go")
        return int(image["os_glance_v1_id"])

    orders = list(itertools.permutations("abc"))
    lives = (life(three[x], three[y], three[z], DATA + f"{x}{y}{z}".encode()) for x, y, z in orders)
    assert sorted(await asyncio.gather(*lives)) == [1, 2, 3, 4, 5, 6]


@pytest.mark.slow
async def test_a_follower_that_has_not_applied_a_write_yet_waits_for_it(three: Group) -> None:
    link = three.gateway("c").replica.links._peers["a"].inbound
    assert link is not None
    assert link.transport is not None
    link.transport.pause_reading()
    image = await three["b"].create(name="new")
    reading = asyncio.ensure_future(three["c"].status("GET", image["self"]))
    await until(lambda: reading.done() or three.gateway("c").replica.reads.pending > 0, "the read to arrive")
    link.transport.resume_reading()
    assert await reading == 200


@pytest.mark.release
async def test_a_follower_that_lags_answers_no_write_with_an_earlier_revision(tmp_path, cluster):
    async def revision(name, method, path, status, **options):
        async with three[name].ask(method, path, **options) as answer:
            assert answer.status == status
            return [*map(int, answer.headers["X-Zonegw-Revision"].split("."))]

    async with group(tmp_path / "fra", registry=cluster) as three:
        image = await three["a"].create(**FORMATS)
        await three["c"].get(image["self"])
        link = three.gateway("c").replica.links._peers["a"].inbound
        link.transport.pause_reading()
        lagging, leader = (three.gateway(name).roles.current.status for name in "ca")
        await three["a"].create()
        await until(lambda: leader.cursor() != lagging.cursor(), "the leader to be ahead")
        for method, path, status, options in (
            ("PUT", image["file"], 204, {"data": b"data", "headers": OCTETS}),
            ("DELETE", image["self"], 204, {}),
            ("DELETE", image["self"], 404, {}),
        ):
            before = await revision("b", "GET", "/v2/images", 200)
            assert await revision("c", method, path, status, **options) >= before
        link.transport.resume_reading()


@pytest.mark.release
async def test_a_follower_answers_as_the_leader_does(three: Group) -> None:
    image = await three["a"].create_active(b"data", name="ü")
    queued = await three["a"].create(**FORMATS)
    requests: list[tuple[str, str, dict[str, Any]]] = [
        ("POST", "/v2/images", {"json": {"id": image["id"]}, "headers": {"Accept": "application/json"}}),
        ("POST", "/v2/images", {"data": b"{"}),
        ("POST", "/v2/images", {"data": b" " * 600_000}),
        ("POST", "/v2/images", {"json": {"visibility": "public"}}),
        ("POST", "/v2/images?wait=never", {"json": {}}),
        ("DELETE", image["self"], {"user": "bob"}),
        ("DELETE", image["self"], {"user": None}),
        ("PUT", f"{image['self']}/file", {"data": DATA, "headers": OCTETS}),
        ("PUT", f"{queued['self']}/file", {"data": DATA, "headers": OCTETS | {"Content-MD5": "0" * 32}}),
        ("PUT", f"{queued['self']}/file", {"data": b"x", "headers": {"Content-Type": "text/plain"}}),
        ("PUT", f"{image['self']}/tags/a%2Fb%20%25ü", {}),
        ("PUT", "/v1/images/1", {"headers": {"x-image-meta-property-note": "größe"}}),
        ("PUT", "/v1/images/1/members/other", {"json": {"member": {"can_share": True}}}),
        ("PUT", "/v1/images/2", {"headers": {f"x-image-meta-property-{n}": "x" for n in range(119)}}),
        ("DELETE", "/v2/images/" + "x" * 8160, {}),
        ("DELETE", image["self"], {"user": "bob", "headers": {"Host": "h" * 13_000}}),
        ("HEAD", "/v1/images/1", {}),
        ("GET", "/v2/info/usage", {}),
        ("GET", image["self"], {}),
    ]
    for method, path, options in requests:
        answers = []
        for name in "ab":
            async with three[name].ask(method, path, **options) as answer:
                body = await answer.read() if method != "PUT" or answer.status >= 400 else b""
                answers.append((answer.status, answer.headers.get("Content-Type"), body))
        assert answers[0] == answers[1], (method, path)
    assert (await three["c"].get("/v1/images/1/members"))["members"] == [{"member_id": "other", "can_share": True}]
    shown = await three["c"].get(image["self"])
    assert (shown["tags"], shown["note"]) == (["a/b %ü"], "größe")
    async with three["b"].ask("POST", "/v2/images", json={}) as answer:
        assert answer.headers["Location"].startswith(three["b"].url)


@pytest.mark.slow
async def test_a_follower_behind_a_trusted_balancer_forwards_the_commands_of_an_operator(tmp_path: Path) -> None:
    async with group(tmp_path, "ab", images='trusted_proxies = ["127.0.0.1"]') as zone:
        assert await zone.command("b", "parked", "list") == []
        assert (await zone.command("b", "leader", "transfer"))["to"] == "b"


@pytest.mark.slow
async def test_a_client_cannot_pose_as_another_one_by_the_header_of_forwarded_requests(three: Group) -> None:
    image = await three["a"].create()
    assert await three["b"].status("DELETE", image["self"], user="bob", headers={"X-Zonegw-Origin": "x"}) == 404


@pytest.mark.release
async def test_every_gateway_shows_an_upload_under_way_and_a_broken_one_leaves_nothing(three: Group) -> None:
    image, go_on = await three["a"].create(**FORMATS), asyncio.Event()

    async def slow() -> AsyncIterator[bytes]:
        yield DATA
        await go_on.wait()

    sending = asyncio.ensure_future(three["b"].status("PUT", f"{image['self']}/file", data=slow(), headers=OCTETS))
    for name in "abc":
        await status_becomes(three[name], image, "saving")
    sending.cancel()
    for name in "abc":
        await status_becomes(three[name], image, "queued")
    await until(lambda: not list(three.directory.glob("*/data/data/*/" + "?" * 32)), "all files to go")
    await three["c"].upload(image, b"again")


@pytest.mark.release
async def test_staged_data_are_imported_after_the_death_of_the_gateway_that_took_them(three: Group) -> None:
    images = [await three["a"].create(**FORMATS) for _ in range(6)]
    for image in images:
        staged = image["id"].encode() + DATA[:100_000]
        assert await three["a"].status("PUT", f"{image['self']}/stage", data=staged, headers=OCTETS) == 204
        assert (await three["c"].get(image["self"]))["status"] == "uploading"
    await three.gateway("a").roles.current.background.stop()  # the imports are acknowledged, and not begun
    for image in images:
        assert await three["b"].status("POST", f"{image['self']}/import", json=DIRECT) == 202
        assert (await three["c"].get(image["self"]))["status"] == "importing"
    await three["b"].names()
    await three.crash("a")
    await three.elect()
    for image in images:
        await status_becomes(three["c"], image, "active")
        assert await three["c"].data(image) == image["id"].encode() + DATA[:100_000]


@pytest.mark.release
async def test_the_group_is_one_gateway_for_the_registry_and_for_other_zones(tmp_path: Path, cluster: Registry) -> None:
    async with (
        group(tmp_path / "fra", registry=cluster) as fra,
        running(tmp_path / "ams", zone="ams", registry=cluster) as ams,
        cluster.client() as registry,
    ):
        await ams.drained()
        made = []
        for leader in "abc":
            await fra.command("a", "leader", "transfer", leader)
            async with fra["b"].ask("POST", "/v2/images?wait=registry", json=FORMATS) as answer:
                assert answer.status == 201
                made.append(await answer.json())
            await fra["c"].upload(made[-1], leader.encode())
        for image, leader in zip(made, "abc", strict=True):
            await ams.seen(image, status="active")
            assert await ams.data(image) == leader.encode()
        assert list((await registry.zones())["fra"]["gateways"]) == ["fra-1"]
        status = await fra.command("a", "status", "--endpoint", fra["a"].url)
        assert (status["sessions_lost"], status["sealed_blocks"], status["errors"]) == ([], 0, {})

        # Data of another zone that one gateway has fetched are there for all, when that zone is gone.
        theirs = await ams.create_active(DATA)
        await ams.drained()
        await wait_until_active(fra["b"], theirs)
        assert await fra["b"].data(theirs) == DATA
        await until(lambda: bool(fra.gateway("b").machine.blobs.cache.files()), "the data to be cached")
        (key,) = fra.gateway("b").machine.blobs.cache.files()
        await ams.gateway.sync.zones.refresh()  # that zone can have them back, through the leader c
        assert b"".join([piece async for piece in ams.gateway.machine.blobs.link.client.read("fra", key, 0)]) == DATA
        await ams.gateway.listeners.runners[1].cleanup()
        assert await fra["a"].data(theirs) == DATA
        assert await ams.status("DELETE", theirs["self"]) == 204
        await until(lambda: not any(fra.gateway(name).machine.blobs.cache.used_bytes for name in "abc"), "empty caches")


@pytest.mark.slow
async def test_two_gateways_of_a_zone_that_are_no_group_are_warned(
    tmp_path: Path, cluster: Registry, caplog: pytest.LogCaptureFixture
) -> None:
    async with (
        running(tmp_path / "1", zone="ams", registry=cluster),
        running(tmp_path / "2", zone="ams", gateway="ams-2", registry=cluster),
    ):
        warnings = [f"zone ams has had other gateways: ams-{number}." for number in (1, 2)]
        await until(lambda: all(warning in caplog.text for warning in warnings), "a warning at both")
