"""An upload that is repeated without rewinding makes no image active, and a short trouble fails none."""

import asyncio
import contextlib
import json
import random
import struct
import subprocess
from functools import partial
from uuid import uuid4

import aiohttp
import pytest

from chaos.cluster.groups.balancer import Balancer
from chaos.cluster.ports import listens
from chaos.cluster.wiring import Wiring
from ops.dev import setup
from tests.harness import network
from tests.harness.gateway import FORMATS, OCTETS, WAIT_S, running, seed_block, until
from tests.harness.group import group
from tests.harness.images_api.uploads import DATA, DISK, SIZE, send, stream
from tests.harness.seeds import SEED
from tests.harness.uploads import ALICE, HeldUpload
from zonegw.blobs.ledger import attempts
from zonegw.cli import main as cli
from zonegw.config import gateway as config
from zonegw.data import completeness
from zonegw.data.completeness import HEAD_BYTES
from zonegw.identity.static_tokens import create_token
from zonegw.images.writes import Changes
from zonegw.main import Gateway

pytestmark = pytest.mark.slow

MIB, GIB = 1 << 20, 1 << 30
DEDUPLICATING = '[[stores]]\nname = "default"\ntype = "filesystem"\ndirectory = "data/data"\ndeduplicate = true\n'
QCOW2 = (b"QFI\xfb" + struct.pack(">IQIIQ", 3, 0, 0, 16, GIB)).ljust(512, b"\0")


@contextlib.asynccontextmanager
async def connection(zone, image, framing="Transfer-Encoding: chunked", *, verb="file", token=None, more=""):
    reader, writer = await asyncio.open_connection(*zone.gateway.address)
    writer.write(
        f"PUT {image['self']}/{verb} HTTP/1.1\r\nHost: h\r\nX-Auth-Token: {token or zone.tokens['alice']}\r\n"
        f"Content-Type: application/octet-stream\r\n{framing}\r\n{more}\r\n".encode()
    )
    try:
        yield reader, writer
    finally:
        writer.close()


def chunk(data):
    return b"%x\r\n%s\r\n" % (len(data), data) if data else b""


async def becomes(zone, image, *statuses):
    async with asyncio.timeout(WAIT_S):
        while (await zone.get(image["self"]))["status"] not in statuses:  # noqa: ASYNC110
            await asyncio.sleep(0.005)


@contextlib.contextmanager
def away(*directories):
    for directory in directories:
        directory.rename(directory.with_name("away"))
    try:
        yield
    finally:
        for directory in directories:
            directory.with_name("away").rename(directory)


@contextlib.asynccontextmanager
async def store_outage(zone):
    """Take the data store away. Afterwards the gateway knows that it is back, even if a check had found it missing."""
    with away(zone.gateway.blobs.own_stores.local.directory):
        yield
    await zone.gateway.copies.lost_data.check()


def a_disk(rng):
    """Disks have runs of zeros, and blocks that repeat."""
    block = rng.randbytes(rng.choice([512, 4096, HEAD_BYTES]))
    return rng.choice([
        DATA, bytes(len(DATA)), bytes(2 * HEAD_BYTES) + DATA + bytes(HEAD_BYTES), QCOW2 + DATA + QCOW2 + DATA[::-1],
        block * (6 * HEAD_BYTES // len(block)),
    ])  # fmt: skip


@pytest.mark.release
@pytest.mark.parametrize("part", range(3))
async def test_after_any_failure_and_from_any_offset_the_image_is_whole_or_not_active(tmp_path, part):
    rng, cases, whole = random.Random(f"{SEED} {part}"), [], 0
    nova = create_token(tmp_path / "tokens.json", user="nova", project="demo", roles=["member", "service"])
    async with running(tmp_path, upload_wait_max_s=0.001, image_max_bytes=len(DATA) - 1) as zone:
        for reason in ["connection", "connection", "store", "limit"] * 8:
            data, chunked, verb = a_disk(rng), rng.random() < 0.7, rng.choice(["file", "file", "stage"])
            disk_format = "qcow2" if data.startswith(QCOW2) else "raw"
            image = await zone.create(**FORMATS | {"disk_format": disk_format})
            service = {"X-Auth-Token": nova} if rng.random() < 0.3 else {}
            if reason == "connection":
                at = rng.choice([0, 1, 512, rng.randrange(len(data)), len(data)])
                async with connection(zone, image, verb=verb, token=service and nova) as (_, writer):
                    writer.write(chunk(data[: min(at, len(DATA) - 1)]))
                    await becomes(zone, image, "saving", "uploading")
                await becomes(zone, image, "queued")
            else:
                async with store_outage(zone) if reason == "store" else contextlib.nullcontext():
                    status, text = await send(zone, image, data, chunked=chunked, verb=verb, headers=service)
                assert status in (413, 503), text
            cases.append((image, data, chunked, verb, service))
    async with running(tmp_path) as zone:  # and the gateway restarts
        for image, data, chunked, verb, service in cases:
            # The manual names the one rest that passes: the last copy of the file's first bytes, from a user.
            head_bytes = attempt(zone, image).head_bytes
            assert not (service and head_bytes)
            last_copy = data.rfind(data[:head_bytes]) if head_bytes else 0
            steps = [rng.randrange(1, len(data) // step) * step for step in (1, 512, HEAD_BYTES)]
            offsets = sorted({*steps, data.rfind(QCOW2), len(data)} - {-1, 0, last_copy})
            for offset in offsets:
                status, text = await send(zone, image, data[offset:], chunked=chunked, verb=verb, headers=service)
                assert status in (400, 409), (SEED, offset, len(data), text)
            assert (await zone.get(image["self"]))["status"] == "queued"
            status, text = await send(zone, image, data, chunked=chunked, verb=verb, headers=service)
            whole += status == 204
            if status != 204:
                assert (status, SIZE in text) == (409, True)
                assert (await send(zone, image, data, verb=verb, headers={SIZE: str(len(data))}))[0] == 204
            assert (await zone.get(image["self"]))["size"] == len(data)
            assert verb == "stage" or await zone.data(image) == data
        assert whole
        assert not list(zone.gateway.store.committed().scan("meta", b"attempt.", b"attempt/"))


@pytest.mark.parametrize("chunked", [True, False])
async def test_a_client_that_rewinds_needs_no_header_and_another_file_needs_its_size(tmp_path, chunked):
    async with running(tmp_path) as zone:
        same, other, deleted = [await zone.create(**FORMATS) for _ in range(3)]
        for image in (same, other, deleted):
            if chunked:
                held = await HeldUpload.begun(zone, DATA, image=image)
                await until(lambda: attempt(zone, image).head, "its beginning")  # noqa: B023
                held.sending.cancel()
            else:
                async with connection(zone, image, f"Content-Length: {len(DATA)}"):
                    await becomes(zone, image, "saving")
            await becomes(zone, image, "queued")
        assert (await send(zone, same, DATA, chunked=chunked))[0] == 204
        status, text = await send(zone, other, DATA[5:], chunked=chunked)
        assert (status, SIZE in text, "Create a new image" in text) == (409, True, True)
        assert (await send(zone, other, DATA[5:], headers={SIZE: str(len(DATA))}))[0] == 400  # as the SDK repeats
        assert (await send(zone, other, DATA[5:], headers={SIZE: str(len(DATA) - 5)}))[0] == 204
        assert [await zone.data(same), await zone.data(other)] == [DATA, DATA[5:]]
        assert await zone.status("DELETE", deleted["self"]) == 204
        assert not any(attempt(zone, image) for image in (same, other, deleted))


@pytest.mark.parametrize("chunked", [True, False])
async def test_a_second_file_that_fails_is_remembered_too(tmp_path, chunked):
    async with running(tmp_path, upload_wait_max_s=0.001) as zone:
        for first in (b"", b"small"):
            image = await zone.create(**FORMATS)
            async with store_outage(zone):
                assert (await send(zone, image, first, chunked=False))[0] == 503
                await zone.gateway.copies.lost_data.check()
                assert (await send(zone, image, DATA, chunked=chunked))[0] == 503
            assert (await send(zone, image, DATA[512:], chunked=chunked))[0] == 409


def attempt(zone, image):
    return attempts.get(zone.gateway.store.committed(), image["id"])


async def test_the_images_api_v1_refuses_a_rest_too(tmp_path):
    seed_block(tmp_path, 1, 10)
    async with running(tmp_path, upload_wait_max_s=0.001) as zone:
        await zone.create(**FORMATS)
        put = partial(zone.status, "PUT", "/v1/images/1", headers=OCTETS)
        async with store_outage(zone):
            assert await put(data=stream(DATA)) == 503
        assert await put(data=stream(DATA[512:])) == 409
        assert await put(data=stream(DATA[512:]), headers=OCTETS | {"x-image-meta-size": str(len(DATA) - 512)}) == 200


@pytest.mark.parametrize("disk_format", ["raw", "qcow2", "iso", "vmdk"])
async def test_only_placeholders_and_snapshots_of_volume_backed_servers_are_empty(tmp_path, disk_format):
    formats = FORMATS | {"disk_format": disk_format}
    async with running(tmp_path) as zone:
        for chunked in (True, False):
            for verb in ("file", "stage"):
                status, text = await send(zone, await zone.create(**formats), b"", chunked=chunked, verb=verb)
                is_placeholder = (disk_format, chunked, verb) == ("raw", False, "file")
                assert (status, "it has no data" in text) == ((204, False) if is_placeholder else (400, True))
        backup, meant = await zone.create(**formats, image_type="backup"), await zone.create(**formats)
        assert (await send(zone, backup, b"", headers={SIZE: "0"}))[0] == 400
        assert (await send(zone, meant, b"", headers={SIZE: "0"}))[0] == (204 if disk_format == "raw" else 400)
        volumes = await zone.create(**formats, image_type="snapshot", block_device_mapping='[{"boot_index": 0}]')
        assert (await send(zone, volumes, b"", chunked=False))[0] == 204


async def test_a_length_of_0_is_refused_where_a_proxy_may_have_given_it_to_a_retry(tmp_path):
    cinder = create_token(tmp_path / "tokens.json", user="cinder", project="demo", roles=["member", "service"])
    async with running(tmp_path, upload_wait_max_s=0.001) as zone:
        for attributes, headers in [
            ({"image_type": "backup"}, {}), ({}, {"X-Auth-Token": cinder}), ({}, {"X-Zonegw-Repeated": "true"}),
        ]:  # fmt: skip
            image = await zone.create(**FORMATS, **attributes)
            assert (await send(zone, image, b"", chunked=False, headers=headers))[0] == 400
        for chunked in (True, False):
            image = await zone.create(**FORMATS)
            async with store_outage(zone):
                assert (await send(zone, image, DATA, chunked=chunked))[0] == 503
            assert (await send(zone, image, b"", chunked=False))[0] == 409


# Prints the statuses of an upload with an expired token, of its retry, and of a placeholder. openstacksdk passes its
# file to keystoneauth, and before version 4.18 it states no size.
REAL_CLIENTS = """
import sys, glanceclient
from keystoneauth1 import session, token_endpoint
url, valid, path, *images = sys.argv[1:]
def with_glanceclient(http, image, data):
    try:
        glanceclient.Client("2", session=http).images.upload(image, data)
    except glanceclient.exc.HTTPException as error:
        return error.code
    return 204
def with_keystoneauth(http, image, data):
    headers = {"Content-Type": "application/octet-stream"}
    return http.put(f"{url}/v2/images/{image}/file", data=data, headers=headers, raise_exc=False).status_code
for upload in (with_glanceclient, with_keystoneauth):
    file, retried, placeholder = open(path, "rb"), images.pop(), images.pop()
    for token, image, data in (("expired", retried, file), (valid, retried, file), (valid, placeholder, "")):
        print(upload(session.Session(token_endpoint.Token(url, token)), image, data))
"""


@pytest.mark.release
async def test_real_clients_make_placeholders_and_their_empty_retries_are_refused(tmp_path):
    with network.installing_packages():
        setup.prepare(setup.CLIENTS)
    (file := tmp_path / "disk").write_bytes(DATA)
    async with group(tmp_path, "ab") as gateways:
        zone = gateways["b"]
        images = [await zone.create(**FORMATS) for _ in range(4)]
        command = [setup.CLIENTS.command("python"), "-c", REAL_CLIENTS, zone.url, zone.tokens["alice"], file]
        printed = await asyncio.to_thread(subprocess.check_output, command + [image["id"] for image in images])
        assert list(map(int, printed.split())) == [401, 400, 204] * 2
        shown = [await zone.get(image["self"]) for image in images]
        assert [(image["status"], image["size"]) for image in shown] == [("active", 0), ("queued", None)] * 2


async def test_a_raw_snapshot_has_the_size_of_a_disk(tmp_path):
    async with running(tmp_path) as zone:
        base = await zone.create_active(DATA)
        for data, attributes, expected in [
            (DATA[1:], {}, 400), (DATA, {}, 204), (DATA, {"min_disk": 1}, 400),
            (DATA, {"min_disk": 1, "base_image_ref": "none"}, 400),
            (DATA, {"min_disk": 1, "base_image_ref": base["id"]}, 204),  # a flavor without a disk size
            (DATA[512:], {"min_disk": 1, "base_image_ref": base["id"]}, 400),
        ]:  # fmt: skip
            image = await zone.create(**FORMATS, image_type="backup", **attributes)
            assert (await send(zone, image, data))[0] == expected, attributes
        assert (await send(zone, image, DATA[1:], headers={SIZE: str(len(DATA) - 1)}))[0] == 204
    shown = FORMATS | {"properties": {"image_type": "snapshot"}, "min_disk": 10}
    problems = [
        completeness.impossible_disk(shown, size, {}.get) for size in (10 * GIB, 40 * GIB, 9 * GIB, 11 * GIB - MIB)
    ]
    assert [problem is None for problem in problems] == [True, True, False, False]


async def test_a_refusal_that_leaves_no_trace_comes_after_the_last_byte(tmp_path):
    """keystoneauth sends the rest with a new token. A proxy ends the connection after an early answer."""
    async with running(tmp_path) as zone:
        image = await zone.create(**FORMATS)
        async with connection(zone, image, token="expired") as (reader, writer):
            writer.write(chunk(DATA))
            async with connection(zone, image, token="expired", more=f"{SIZE}: 9\r\n") as (early, _):
                assert b" 401 " in await early.readline()
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(reader.readline(), 0.2)
            writer.write(b"0\r\n\r\n")
            assert b" 401 " in await reader.readline()
        assert (await send(zone, image, DATA))[0] == 204


@pytest.mark.parametrize("more", ["", DEDUPLICATING], ids=["whole", "deduplicated"])
async def test_uploads_wait_for_a_store_that_is_away_at_their_beginning_or_end(tmp_path, more):
    async with running(tmp_path, more=more) as zone:
        earlier = await HeldUpload.begun(zone, DATA * 12)
        await until(lambda: more or any((tmp_path / "data/data/incoming").iterdir()), "its file")
        with away(tmp_path / "data" / "data"):
            later = await HeldUpload.begun(zone, DATA)
            ending = asyncio.gather(earlier.finish(), later.finish())
            await asyncio.sleep(0.3)
            assert not earlier.sending.done()
            assert not later.sending.done()
        assert await ending == [204, 204]
        assert [await zone.data(one.image) for one in (earlier, later)] == [DATA * 12, DATA]


async def test_an_upload_waits_for_a_store_that_was_found_unmounted(tmp_path):
    async with running(tmp_path) as zone:
        with away(tmp_path / "data" / "data"):
            await zone.gateway.machine.blobs.mounts.identify()
            held = await HeldUpload.begun(zone, DATA)
        assert await held.finish() == 204


@pytest.mark.release
@pytest.mark.parametrize("more", ["", DEDUPLICATING], ids=["whole", "deduplicated"])
async def test_in_a_group_an_upload_waits_for_stores_a_second_gateway_and_a_leader(tmp_path, more):
    async with group(tmp_path, "abC", more=more, rules="leader_wait_s = 0.1") as zone:
        images = [await zone["b"].create(**FORMATS, image_type="backup") for _ in range(4)]

        async def waiting(image):
            sending = asyncio.ensure_future(send(zone["b"], image, DISK))
            await asyncio.sleep(1)
            assert not sending.done(), sending.result()
            return sending

        for image, names in zip(images, ("ab", "a"), strict=False):
            with away(*(tmp_path / name / "data" / "data" for name in names)):
                sending = await waiting(image)
            assert (await sending)[0] == 204
        await zone.stop_and_wait("a")
        await zone.elect("b")
        sending = await waiting(images[2])
        await zone.stop("C")
        leaderless = await waiting(images[3])
        for name in "Ca":
            await zone.start(name)
        await zone.elect("a")
        assert [(await one)[0] for one in (sending, leaderless)] == [204, 204]
        assert [await zone["a"].data(image) for image in images] == [DISK] * 4


@pytest.mark.release
async def test_without_a_majority_the_requests_before_the_upload_of_a_backup_wait_too(tmp_path):
    async with group(tmp_path, "ab", rules="leader_wait_s = 0.1", images="stale_reads = true") as zone:
        backup, other = await zone["b"].create(image_type="backup"), await zone["b"].create()
        await zone["b"].get(other["self"])
        await zone.crash("a")
        await until(lambda: zone.gateway("b").replica.lacks_majority, "the loss to be noticed")
        preparing = asyncio.gather(zone["b"].status("GET", backup["self"]), zone["b"].rename(backup, "new"))
        refused = [zone["b"].rename(other, "new"), zone["b"].rename(backup, "new", user="bob")]
        assert await asyncio.gather(*refused) == [503, 503]
        await asyncio.sleep(1)
        assert not preparing.done()
        await zone.start("a")
        await zone.elect("a")
        assert await preparing == [200, 200]


@pytest.mark.needs("haproxy")
async def test_haproxy_tells_of_an_attempt_that_no_gateway_has_seen(tmp_path):
    async with running(tmp_path) as zone:
        images = [await zone.create(**FORMATS) for _ in range(2)]
        volumes, untouched = await zone.create(**FORMATS, block_device_mapping="[]"), await zone.create(**FORMATS)
    wiring = Wiring(tmp_path, groups={"fra": 1})
    balancer, file = Balancer(wiring, "fra-1"), tmp_path / "zonegw.toml"
    file.write_text(file.read_text().replace("127.0.0.1:0", wiring.listen(f"images-{wiring.group_peers[0]}")))
    zone.url = f"http://{wiring.listen('images-fra-1')}"
    balancer.process.start()
    try:
        await until(lambda: listens(wiring.listen("images-fra-1")), "HAProxy")
        async with aiohttp.ClientSession() as zone.http:
            sent = [(images[0], DATA[:9999], True), (images[1], DATA[:9999], False), (volumes, b"", False)]
            answers = await asyncio.gather(*(send(zone, one, data, chunked=how) for one, data, how in sent))
            assert [status for status, _ in answers] == [503] * 3
            async with Gateway(config.load(file)):
                await until(balancer.serving, "the gateway to be used")
                for image, data, chunked in sent[:2]:
                    assert [(await send(zone, image, data[at:], chunked=chunked))[0] for at in (9, 99)] == [409] * 2
                    await zone.upload(image, DATA)
                assert (await send(zone, volumes, b"", chunked=False))[0] == 204
                assert (await send(zone, untouched, DATA, headers={"X-Auth-Token": "expired"}))[0] == 401
                assert (await send(zone, untouched, DISK))[0] == 204
                for chunked, expected in ((True, 400), (False, 204)):  # HAProxy gives an empty retry no length
                    assert (await send(zone, await zone.create(**FORMATS), b"", chunked=chunked))[0] == expected
    finally:
        balancer.process.stop()
        wiring.release()


@pytest.mark.release
async def test_the_whole_group_remembers_a_failed_attempt_also_under_a_new_leader(tmp_path):
    rules = "leader_wait_s = 0.5\ndrain_max_s = 0.1"
    async with group(tmp_path, "abc", upload_wait_max_s=0.5, shutdown_grace_s=0.1, rules=rules) as zone:
        held = await HeldUpload.begun(zone["a"], DATA)
        rows = zone.gateway("c").replica.rows
        await until(lambda: getattr(attempts.get(rows, held.image["id"]), "head", ""), "its beginning")
        await zone.crash("a")
        with contextlib.suppress(aiohttp.ClientError):
            await held.finish()
        await zone.elect("b")
        status, text = await send(zone["c"], held.image, DATA[len(DATA) // 2 :])
        assert (status, SIZE in text) == (409, True)
        assert (await send(zone["c"], held.image, DATA))[0] == 204

        image = await zone["b"].create(**FORMATS)
        await zone.crash("b")
        async with connection(zone["c"], image) as (reader, writer):  # without a majority, nothing is remembered
            writer.write(chunk(DATA))
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(reader.readline(), 3)
            writer.write(b"0\r\n\r\n")
            assert b" 503 " in await reader.readline()


async def test_operators_find_what_earlier_releases_have_accepted(tmp_path, monkeypatch, capsys):
    async def run(*more):
        status = await asyncio.to_thread(
            cli.main, ["data", "incomplete", "--config", str(tmp_path / "zonegw.toml"), *more]
        )
        return status, capsys.readouterr().out

    monkeypatch.setattr("zonegw.operators.incomplete._PAGE_IMAGES", 3)
    backup = {"image_type": "backup", "instance_uuid": str(uuid4())}
    async with running(tmp_path, more="[inspection]\nallow_mismatch = true\n") as zone:
        await zone.create_active(QCOW2, disk_format="qcow2", **backup)
        await zone.create_active(DATA, **backup)
        await zone.create_active(b"", block_device_mapping="[]", image_type="snapshot")
        await zone.create(**backup)
        assert await run() == (0, "images checked: 3; incomplete: 0, suspect: 0, unreadable: 0\n")
        with monkeypatch.context() as earlier:
            earlier.setattr(completeness, "is_wrongly_empty", lambda *_: False)
            await zone.create_active(b"", name="empty", disk_format="qcow2", **backup)
            await zone.create_active(b"", name="of [red]Cinder\n")
        await zone.create_active(DATA, name="db-shelved", disk_format="qcow2", image_type="snapshot")
        await zone.create_active(DATA, name="short", min_disk=1, **backup)
        status, text = await run()
        assert (status, backup["instance_uuid"] in text, "'of [red]Cinder\\n'" in text) == (1, True, True)
        document = json.loads((await run("--json"))[1])
        found = {row["name"]: row["why"] for row in document["incomplete"]}
        assert found.keys() == {"empty", "of [red]Cinder\n", "db-shelved"}
        assert [row["name"] for row in document["suspect"]] == ["short"]
        assert "don't begin with a qcow2 header" in found["db-shelved"]
        with away(tmp_path / "data" / "data"):
            assert "unreadable: 2" in (await run())[1]


async def test_the_search_for_incomplete_images_is_not_content_with_what_it_can_not_know(tmp_path, capsys):
    def run(name):
        return asyncio.to_thread(cli.main, ["data", "incomplete", "--config", str(tmp_path / name / "zonegw.toml")])

    async with running(tmp_path / "new", endpoint="http://127.0.0.1:2"):
        assert await run("new") == 1
        assert "has not copied the catalogue" in capsys.readouterr().err
    async with running(tmp_path / "lost") as zone:
        images = zone.gateway.images
        for data, disk_format in ((DATA, "raw"), (QCOW2, "qcow2")):
            image = zone.known(await zone.create_active(data, disk_format=disk_format, image_type="backup"))
            with images.store.transaction() as txn:
                images.append_update(txn, ALICE, image, Changes(), remove_locations=[image["locations"][0]["key"]])
        await images.store.durable()
        assert await run("lost") == 1
        assert capsys.readouterr().out.count("no zone has its data") == 2
