"""Real Swift, SeaweedFS and RGW behind bad links, proxies and private certificates, and with wrong settings."""

import asyncio
import json
import re
import time
from dataclasses import asdict, replace
from uuid import uuid4

import pytest

from chaos.checkout import ROOT
from raftreg.service.settings import literal
from tests.harness.gateway import running, until
from tests.harness.private_ca import KINDS, by_openssl, certified
from tests.harness.sizes import MIB
from tests.harness.stores.kinds import LARGE, LIMITS, REMOTE, SMALL, case, for_kinds, kind, store, store_of
from tests.harness.stores.link import Answer, linked
from tests.harness.stores.streams import broken, pieces, read
from tests.harness.stores.swift_server import ACCOUNT, READER
from tests.harness.web_servers import tinyproxy
from zonegw.errors import BodyTooLarge, DataUnavailable
from zonegw.stores import checks, s3, swift
from zonegw.stores.connection import Request
from zonegw.stores.part_memory import PartMemory
from zonegw.stores.s3_connection import S3Connection

__all__ = ["kind", "store"]  # fixtures

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]
MAIN = ("swift", "seaweed", "rgw")
SECOND_PART = "^PUT .*(partNumber=2|/00000001)"
COMPLETION = "^POST .*uploadId|multipart-manifest"


async def round_trip(store, data=LARGE, size=None):
    await store.write("image", pieces(data), size)
    assert await read(store, "image", 0, len(data)) == data


@for_kinds(*MAIN)
@pytest.mark.parametrize(
    ("request_line", "fault"),
    [
        (SECOND_PART, "cut"), (SECOND_PART, "stall"), (SECOND_PART, "flip"), (SECOND_PART, Answer(500, late=True)),
        (COMPLETION, Answer(504, late=True)), ("^GET .*/image$", "cut answer"), ("", Answer(429)),
    ],
)  # fmt: skip
@pytest.mark.release
async def test_a_transfer_outlives_a_request_that_fails(kind, request_line, fault):
    left = kind.link.once(request_line, fault)
    limits = replace(LIMITS, store_idle_max_s=2, store_put_wait_max_s=10) if fault == "stall" else LIMITS
    async with store_of(kind, limits) as store:
        await round_trip(store)
    assert not left


@for_kinds(*MAIN)
@pytest.mark.release
async def test_a_part_may_take_longer_than_a_stall(kind):
    kind.link.bytes_per_s = 3 * MIB
    limits = replace(LIMITS, store_idle_max_s=2, s3_part_bytes=16 * MIB, swift_segment_bytes=16 * MIB)
    async with store_of(kind, limits) as store:
        await store.write("image", pieces(LARGE), len(LARGE))
        assert await store.size("image") == len(LARGE)


@for_kinds("seaweed")
async def test_an_error_in_an_answer_with_status_200_is_an_error(kind, store):
    left = kind.link.once(COMPLETION, Answer(200, '<?xml version="1.0"?>\n <Error><Code>InternalError</Code></Error>'))
    await round_trip(store)
    assert not left
    kind.link.once(COMPLETION, Answer(200, "<Error><Code>InvalidPart</Code></Error>"))
    with pytest.raises(DataUnavailable, match="InvalidPart"):
        await store.write("other", pieces(LARGE))


@pytest.mark.parametrize(
    ("kind", "size"), [case("swift", len(LARGE)), case("seaweed", len(LARGE)), case("seaweed", None)], indirect=["kind"]
)
@pytest.mark.release
async def test_parts_grow_and_a_size_that_can_not_fit_is_refused_before_any_request(kind, size):
    async with store_of(kind, replace(LIMITS, s3_parts_max=2, swift_segments_max=2)) as store:
        with pytest.raises(BodyTooLarge):
            await store.write("image", pieces(LARGE), (10 << 30) + 1)
        assert kind.link.asked == []
        await round_trip(store, size=size)


@for_kinds(*REMOTE)
@pytest.mark.release
async def test_objects_of_any_plain_name_are_listed_in_pages_when_they_are_complete(kind, store, monkeypatch):
    for module in (s3, swift):
        monkeypatch.setattr(module, "PAGE_NAMES", 2)
    assert [row async for row in store.names()] == []
    objects = {str(uuid4()): SMALL, "a b+c%41?#&=ü.img": LARGE, "a": SMALL, "empty": b"", "Z_~": SMALL}
    for name, data in objects.items():
        await store.write(name, pieces(data))
    with pytest.raises(Exception, match="the client is gone"):
        await store.write("unfinished", broken(LARGE))
    rows = [row async for row in store.names()]
    assert sorted(row[:2] for row in rows) == sorted((name, len(data)) for name, data in objects.items())
    assert all(abs(row[2] - time.time()) < 600 for row in rows)
    for name, data in objects.items():
        assert await read(store, name, 0, len(data)) == data
        await store.delete(name)
    await store.delete("unfinished")
    assert await kind.everything() == []


@for_kinds("seaweed", "rgw")
@pytest.mark.release
async def test_300_uploads_of_one_project_succeed_and_the_stalled_ones_hold_up_no_others(store, tmp_path):
    memory, go_on = PartMemory(replace(LIMITS, s3_memory_max_bytes=20 * MIB), tmp_path), asyncio.Event()

    async def body(number):
        yield LARGE[: 150_000 + number]
        if number < 50:
            await go_on.wait()

    async def upload(number):
        async with memory.reserved("project", body(number), None) as data:
            await store.write(str(number), data)
        assert await read(store, str(number), 0, 150_000 + number) == LARGE[: 150_000 + number]

    uploads = [asyncio.create_task(upload(number)) for number in range(300)]
    await asyncio.gather(*uploads[50:])
    go_on.set()
    await asyncio.gather(*uploads)


@for_kinds("swift")
async def test_a_user_who_has_the_containers_by_acl_can_do_everything(kind):
    user = f"{ACCOUNT}:{READER}"
    for container in (kind.container, f"{kind.container}_segments"):
        await kind.server.ask("PUT", container, headers={"X-Container-Read": user, "X-Container-Write": user})
    async with store_of(kind, user=user) as store:
        await store.check()
        await round_trip(store)
        await store.delete("image")
    assert await kind.everything() == []


@for_kinds("swift")
async def test_no_request_stays_open_while_an_upload_of_unknown_size_pauses(kind, monkeypatch):
    async def pausing():
        yield LARGE[:MIB]
        async with asyncio.timeout(60):
            while not await kind.everything():  # noqa: ASYNC110
                await asyncio.sleep(0.1)
        yield SMALL

    monkeypatch.setattr(swift, "PAUSE_S", 0.05)
    async with store_of(kind, replace(LIMITS, swift_segment_bytes=1 << 30)) as store:
        await store.write("image", pausing())
        assert await read(store, "image", 0, MIB + len(SMALL)) == LARGE[:MIB] + SMALL


@for_kinds("swift", "swift throttling")
@pytest.mark.parametrize("kept_bytes", [0, swift.KEPT_MAX_BYTES], ids=["streamed", "kept"])
@pytest.mark.release
async def test_containers_that_were_deleted_are_made_again(kind, store, monkeypatch, kept_bytes):
    monkeypatch.setattr(swift, "KEPT_MAX_BYTES", kept_bytes)
    for size in (None, 5 * MIB):
        await round_trip(store, LARGE[: 5 * MIB], size)
        await store.delete("image")
        for container in (kind.container, f"{kind.container}_segments"):
            assert (await kind.server.ask("DELETE", container))[0] == 204


@for_kinds("swift")
@pytest.mark.parametrize("listed", [[], [1], [2], [1, 2], [0, 2]])
@pytest.mark.release
async def test_segments_that_a_list_lacks_are_deleted_even_after_an_interruption(kind, listed):
    lagging = Answer(200, json.dumps([{"name": f"image/{index:08}"} for index in listed]))
    async with store_of(kind, replace(LIMITS, swift_segment_bytes=3)) as store:
        await round_trip(store, SMALL)
        kind.link.once("^DELETE .*/00000001", Answer(403))
        with pytest.raises(DataUnavailable):
            await store.delete("image")
        kind.link.once("prefix=", lagging)
        await store.delete("image")
    assert await kind.everything() == []


@for_kinds(*MAIN)
@pytest.mark.parametrize("certificate", KINDS)
@pytest.mark.needs("openssl")
@pytest.mark.release
async def test_a_private_certificate_works_with_its_file_and_is_named_without(kind, tmp_path, certificate):
    tls, trusted = by_openssl(tmp_path, certificate)
    async with linked(kind.server.url, tls) as kind.link:
        async with store_of(kind, ca_file=trusted) as store:
            await round_trip(store, LARGE[:MIB])
            await store.delete("image")
        async with store_of(kind) as store:
            with pytest.raises(DataUnavailable, match=r"certificate .* is refused .*ca_file"):
                await store.check()


@for_kinds("seaweed")
@pytest.mark.parametrize("scheme", ["http", "https"])
@pytest.mark.needs("tinyproxy")
async def test_every_request_to_s3_uses_the_proxy(kind, tmp_path, monkeypatch, scheme):
    tls, trusted = certified(tmp_path)
    async with (
        linked(kind.server.url, tls if scheme == "https" else None) as kind.link,
        store_of(kind, ca_file=trusted) as store,
    ):
        with tinyproxy(tmp_path) as proxy:
            monkeypatch.setenv(f"{scheme}_proxy", proxy)
            await round_trip(store)
            await store.delete("image")
            monkeypatch.setenv(f"{scheme}_proxy", proxy.replace("site", "stranger"))
            kind.link.asked.clear()
            for call in (store.check(), store.size("image"), store.delete("image"), anext(store.names())):
                with pytest.raises(DataUnavailable) as refusal:
                    await call
                assert "hunter2" not in str(refusal.value)
            assert kind.link.asked == []


@pytest.mark.parametrize(
    ("kind", "wrong", "named"),
    [
        case("s3", {"bucket": "misspelt"}, "create the bucket misspelt"),
        case("s3", {"region": "moon-1"}, "region"),
        case("seaweed", {"access_key": "nobody"}, "InvalidAccessKeyId"),
        case("seaweed", {"access_key": f"{ACCOUNT}:{READER}"}, "denies access"),
        case("rgw", {"bucket": "misspelt"}, "create the bucket misspelt"),
        case("rgw", {"access_key": f"{ACCOUNT}:{READER}"}, "denies access"),
        case("swift", {"user": f"{ACCOUNT}:{READER}"}, "denies access"),
    ],
    indirect=["kind"],
)
async def test_a_check_names_a_wrong_setting(kind, wrong, named):
    async with store_of(kind, **wrong) as store:
        with pytest.raises(DataUnavailable, match=named):
            await store.check()


@for_kinds("rgw")
async def test_the_permissions_of_the_manual_suffice_and_a_check_names_one_that_is_missing(kind):
    """This release of RGW may let a user read the objects that it wrote, whatever the policy says."""
    row = re.search(r"^\| S3 \|.*", (ROOT / "docs/guide/stores.md").read_text(), re.MULTILINE)[0]
    actions = set(re.findall(r"s3:\w+", row))
    assert len(actions) == 6

    async def allow(allowed):
        statement = {
            "Effect": "Allow", "Principal": {"AWS": [f"arn:aws:iam:::user/{READER}"]}, "Action": sorted(allowed),
            "Resource": [f"arn:aws:s3:::{kind.container}{below}" for below in ("", "/*")],
        }  # fmt: skip
        policy = json.dumps({"Version": "2012-10-17", "Statement": [statement]}).encode()
        owner = S3Connection(kind.config(), LIMITS)
        await owner.read_body(Request("PUT", "", params={"policy": ""}, data=policy))
        await owner.close()

    async with store_of(kind, access_key=f"{ACCOUNT}:{READER}") as store:
        for missing in sorted(actions - {"s3:GetObject"}):
            await allow(actions - {missing})
            with pytest.raises(DataUnavailable, match=rf"needs .*{missing}\b"):
                await store.check()
            await allow(actions)
            await store.check()
        await round_trip(store)


@for_kinds(*REMOTE)
async def test_the_status_names_a_wrong_secret_before_any_upload_until_it_is_corrected(kind, tmp_path, monkeypatch):
    monkeypatch.setattr(checks, "FAILING_EVERY_S", 0.1)
    (file := tmp_path / "secret").write_text("wrong")
    name, key = ("swift", "password_file") if kind.kind == "swift" else ("s3", "secret_key_file")
    values = asdict(kind.config()) | {"type": name, key: str(file)}
    entry = "[[stores]]\n" + "".join(f"{key} = {literal(value)}\n" for key, value in values.items() if value)
    async with running(tmp_path, more=entry) as zone:
        await until(lambda: "store s" in zone.gateway.status.document()["errors"], "the check")
        assert "denies access" in (await zone.get("/zonegw/v1/status", user="root"))["errors"]["store s"]
        file.write_text(f"\ufeff{kind.server.key_file.read_text()}\r\n")
        await until(lambda: "store s" not in zone.gateway.status.document()["errors"], "the next check")
    assert await kind.everything() == []
