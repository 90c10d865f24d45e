"""The log of a gateway says why a request failed, under the ID that the client got, and has no secret."""

import asyncio
import contextlib
import logging
import os
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from raftreg.service import logs
from tests.harness.cli.processes import process
from tests.harness.gateway import FORMATS, OCTETS, WAIT_S, Zone, plain_tokens, running, until
from tests.harness.group import group
from tests.harness.registry import Registry
from tests.harness.request_lines import RequestLines, id_of
from tests.harness.stores.data_files import only_file
from tests.harness.web_source import web_source

pytestmark = pytest.mark.slow

ALICE = {"user": "alice", "project": "demo"}
WRONG_MD5 = OCTETS | {"Content-MD5": "0" * 32}


@pytest.fixture
def log(caplog: pytest.LogCaptureFixture) -> RequestLines:
    return RequestLines(caplog)


async def send(zone: Zone, text: str) -> asyncio.StreamWriter:
    _, writer = await asyncio.open_connection(*zone.gateway.address)
    writer.write(text.encode())
    return writer


async def test_changes_and_failures_have_one_line_each_and_reads_have_none(zone: Zone, log: RequestLines) -> None:
    nova = "req-00000000-0000-4000-8000-000000000000"
    made = await id_of(zone, 201, "POST", "//v2.0/images", json=FORMATS, headers={"X-Openstack-Request-Id": nova})
    uuid = (await log.one(request_id=made, outcome="changed", global_request_id=nova, **ALICE))["created"]
    path = f"/v2/images/{uuid}"
    assert await zone.status("GET", path) == 200

    upload = await id_of(zone, 400, "PUT", f"{path}/file", data=b"data", headers=WRONG_MD5)
    line = await log.one(request_id=upload, outcome="refused", path=f"{path}/file", received_bytes=4, **ALICE)
    assert "md5" in line["reason"].lower()

    await log.one(request_id=await id_of(zone, 404, "GET", path, user="bob"), user="bob", outcome="refused")
    stranger = await log.one(request_id=await id_of(zone, 401, "GET", path, user=None), client="127.0.0.1")
    assert "user" not in stranger
    assert len(log.having()) == 4


async def test_a_client_that_goes_in_the_middle_of_a_transfer_is_named(zone: Zone, log: RequestLines) -> None:
    image, token = await zone.create(**FORMATS), f"Host: x\r\nX-Auth-Token: {zone.tokens['alice']}\r\n"
    head = f"PUT {image['file']} HTTP/1.1\r\n{token}Content-Type: application/octet-stream\r\nContent-Length: 99\r\n"
    writer = await send(zone, f"{head}\r\nhalf")
    async with asyncio.timeout(WAIT_S):
        while (await zone.get(image["self"]))["status"] != "saving":
            pass
    writer.close()
    line = await log.one(method="PUT", outcome="failed", received_bytes=4, **ALICE)
    assert line["reason"] == "the client closed the connection"

    await zone.upload(image, bytes(32 << 20))
    async with zone.ask("GET", image["file"]) as answer:
        answer.close()
    seen = answer.headers["X-Openstack-Request-Id"]
    await log.one(request_id=seen, outcome="failed", reason="the client closed the connection", **ALICE)


async def test_the_line_has_the_cause_of_a_store_error_which_the_client_does_not_get(
    zone: Zone, log: RequestLines, tmp_path: Path
) -> None:
    image = await zone.create_active(b"data")
    file = only_file(tmp_path)
    file.unlink()
    failed = await id_of(zone, 503, "GET", image["file"])
    assert "lost" in (await log.one(request_id=failed, outcome="failed"))["reason"]

    store = tmp_path / "data" / "data"
    store.rename(tmp_path / "away")
    store.touch()
    zone.gateway.blobs.own_stores._wait_max_s = 0.1
    async with zone.ask("PUT", (await zone.create(**FORMATS))["file"], data=b"data", headers=OCTETS) as answer:
        assert (answer.status, str(store) in await answer.text()) == (503, False)
    assert str(store) in (await log.one(request_id=answer.headers["X-Openstack-Request-Id"]))["reason"]


async def test_a_full_data_store_is_in_the_log_and_in_the_status(tmp_path: Path, log: RequestLines) -> None:
    async with running(tmp_path, disk_reserve_bytes=1 << 20) as zone:
        image = await zone.create(**FORMATS)
        free = os.statvfs(tmp_path)
        zone.gateway.blobs.own_stores.local._disk_reserve_bytes = 2 * free.f_blocks * free.f_frsize
        refused = await id_of(zone, 507, "PUT", image["file"], data=b"data", headers=OCTETS)
        assert "nearly full" in (await log.one(request_id=refused, code="storage_full", **ALICE))["reason"]
        assert any("nearly full" in error for error in zone.gateway.status.document()["errors"].values())


async def test_an_import_reports_its_result_without_the_secrets_of_its_url(tmp_path: Path, log: RequestLines) -> None:
    async with web_source(b"data") as web, running(tmp_path, more=web.allowed()) as zone:

        async def importing(status: int, uri: str) -> str:
            body = {"method": {"name": "web-download", "uri": uri}}
            return await id_of(zone, status, "POST", f"{(await zone.create(**FORMATS))['self']}/import", json=body)

        done = await importing(202, web.url("/image?signature=SECRET"))
        await log.one(request_id=done, message="import", outcome="changed", **ALICE)
        for path, reason in (("/gone?signature=SECRET", "responded with 404"), ("/torn?SECRET", "can't be fetched")):
            line = await log.one(request_id=await importing(202, web.url(path)), message="import", outcome="failed")
            assert reason in line["reason"]
        for uri in ("http://user:SECRET@example.org/", "http://user:SECRET@[/"):
            await log.one(request_id=await importing(400, uri))
    assert "SECRET" not in log.text()


async def test_no_token_gets_into_the_log(zone: Zone, log: RequestLines, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftreg.listeners.malformed._REPORT_S", 0.0)
    headers = {"X-Auth-Token": "SECRET", "X-Service-Token": "SECRET", "Authorization": "Basic SECRET"}
    await log.one(request_id=await id_of(zone, 401, "GET", "/v2/images?token=SECRET", headers=headers))
    await log.one(request_id=await id_of(zone, 404, "DELETE", "/v2/images/x"))
    for count, header in enumerate(("X-Auth-Token: " + "SECRET" * 9000, "X-Auth-Token: SECRET\x01", "X-Auth SECRET")):
        writer = await send(zone, f"GET / HTTP/1.1\r\nHost: x\r\n{header}\r\n\r\n")
        await until(lambda: log.text().count("can't be parsed") > count, "its line")  # noqa: B023 - called at once
        writer.close()
    assert "SECRET" not in log.text()
    assert zone.tokens["alice"] not in log.text()


@pytest.mark.parametrize("kind", ["s3", "swift"])
async def test_no_key_of_a_store_gets_into_the_log(tmp_path: Path, log: RequestLines, kind: str) -> None:
    (tmp_path / "secret").write_text("SECRET")
    async with web_source(b"") as web:
        url = web.url("/denied")
        keys = {
            "s3": f'endpoint = "{url}"\nbucket = "b"\naccess_key = "id"\nsecret_key_file = "secret"',
            "swift": f'auth = "v1"\nauth_url = "{url}"\ncontainer = "c"\nuser = "u"\npassword_file = "secret"',
        }
        async with running(tmp_path, more=f'[[stores]]\nname = "far"\ntype = "{kind}"\n{keys[kind]}') as zone:
            failed = await id_of(zone, 503, "PUT", (await zone.create(**FORMATS))["file"], data=b"x", headers=OCTETS)
            assert "403" in (await log.one(request_id=failed, outcome="failed"))["reason"]
    assert web.asked
    assert "SECRET" not in log.text()


async def test_the_password_for_keystone_does_not_get_into_the_log(tmp_path: Path, log: RequestLines) -> None:
    (tmp_path / "secret").write_text("SECRET")
    async with web_source(b"") as web:
        table = f'[auth.keystone]\nurl = "{web.url("/denied")}"\nuser = "u"\nproject = "p"\npassword_file = "secret"'
        async with running(tmp_path, methods=("tokens", "keystone"), more=table) as zone:
            failed = await id_of(zone, 503, "GET", "/v2/images", headers={"X-Auth-Token": "gAAAAAB" + "SECRET" * 30})
            await log.one(request_id=failed, outcome="failed")
    assert web.asked
    assert "SECRET" not in log.text()


async def test_another_zone_logs_its_part_under_the_id_that_the_client_got(
    fra: Zone, ams: Zone, log: RequestLines, tmp_path: Path
) -> None:
    image = await fra.create(**FORMATS)
    far = OCTETS | {"X-Image-Meta-Store": "ams"}
    upload = await id_of(fra, 204, "PUT", image["file"], data=b"data", headers=far)
    await log.one(request_id=upload, api="interzone", method="PUT", certificate="gateway fra-1", outcome="changed")

    await ams.seen(image, status="active")
    ams.gateway.blobs.reader._in_zone = lambda source: source.data  # it verifies nothing
    only_file(tmp_path / "ams").write_bytes(b"rust")
    download = await id_of(fra, 503, "GET", image["file"])
    assert "sha512" in (await log.one(request_id=download, api="images"))["reason"]
    assert "traceback" not in log.text()


async def test_a_download_that_is_cut_off_after_its_status_has_the_reason(
    fra: Zone, ams: Zone, log: RequestLines, tmp_path: Path
) -> None:
    image = await ams.create_active(bytes(8 << 20))
    await fra.seen(image, status="active")
    ams.gateway.blobs.reader._in_zone = lambda source: source.data  # it verifies nothing
    only_file(tmp_path / "ams").write_bytes(b"x" * (8 << 20))
    async with fra.ask("GET", image["file"]) as answer:
        with contextlib.suppress(aiohttp.ClientPayloadError):  # a slow machine may fail before the first byte
            await answer.read()
    line = await log.one(request_id=answer.headers["X-Openstack-Request-Id"], outcome="failed", **ALICE)
    assert "sha512" in line["reason"]


async def test_a_write_that_is_parked_later_has_a_line_with_the_id_of_its_request(
    tmp_path: Path, cluster: Registry, fra: Zone, log: RequestLines
) -> None:
    async with cluster.client() as client:
        await client.set_quota("demo", images_max=0, bytes_max=None)
    created = await id_of(fra, 201, "POST", "/v2/images", json={})
    await log.one(request_id=created, message="write parked", code="quota_exceeded", **ALICE)
    await log.one(api="registry", certificate="gateway fra-1", outcome="refused", code="quota_exceeded")


@pytest.mark.release
async def test_in_a_group_the_follower_and_the_leader_log_the_id_that_the_client_got(
    tmp_path: Path, log: RequestLines
) -> None:
    async with group(tmp_path, "ab") as zone:
        image = await zone["b"].create(**FORMATS)
        for accept in ("*/*", "application/json"):
            refused = await id_of(
                zone["b"], 400, "POST", "/v2/images", json={"min_ram": -1}, headers={"Accept": accept}
            )
            first = await log.one(request_id=refused, api="images", forwarded_to="a", **ALICE)
            await log.one(request_id=refused, api="group", certificate="peer b", reason=first["reason"], **ALICE)
        upload = await id_of(zone["b"], 204, "PUT", image["file"], data=b"data", headers=OCTETS)
        copy = await log.one(request_id=upload, api="group", certificate="peer b", outcome="changed")
        assert copy["path"].startswith("/copies/")
        await log.one(api="operators", method="POST", outcome="changed")
        for outcome in ("changed", "unchanged"):
            tagged = await id_of(zone["b"], 204, "PUT", f"{image['self']}/tags/blue")
            for api in ("images", "group"):
                await log.one(request_id=tagged, api=api, outcome=outcome)


async def test_a_gateway_that_is_asked_for_a_copy_logs_no_failure_when_another_one_answered_first(
    tmp_path: Path, log: RequestLines, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with group(tmp_path, "ab") as zone:
        asker, asked = zone.gateway("a").stores, zone.gateway("b").stores
        arrived, gone, sizes_here, key = asyncio.Event(), asyncio.Event(), asked.sizes_here, "0" * 32

        async def late(store: str, keys: list[str]) -> Any:
            if keys == [key]:
                arrived.set()
                await gone.wait()
            return await sizes_here(store, keys)

        monkeypatch.setattr(asked, "sizes_here", late)
        caplog.set_level(logging.DEBUG, logs.REQUESTS.name)
        asking = asyncio.create_task(asker.sizes_at("b", "default", [key]))
        await arrived.wait()
        asking.cancel()
        await asyncio.wait([asking])
        await zone["b"].create()  # b has seen the connection end by then
        gone.set()
        line = await log.one(path="/copies/default", received_bytes=len(f'["{key}"]'))
        assert line["outcome"] == "read"


@pytest.mark.release
async def test_a_gateway_serves_and_stops_although_nobody_reads_its_log(tmp_path: Path) -> None:
    out, into = os.pipe()
    with os.fdopen(out) as reader, os.fdopen(into, "wb") as writer:
        async with process(tmp_path, log=writer, more='[log]\nlevel = "debug"') as (gateway, url):
            token = {"X-Auth-Token": plain_tokens(tmp_path)["alice"]}
            async with aiohttp.ClientSession(headers=token) as http, asyncio.timeout(WAIT_S):
                for _ in range(400):  # twice what a pipe holds
                    async with http.get(f"{url}/v2/{'/' * 250}schemas/member") as answer:
                        assert answer.status == 200
                gateway.terminate()
                assert await gateway.wait() == 0
        writer.close()
        assert 0 < reader.read().count("outcome=read") < 400
