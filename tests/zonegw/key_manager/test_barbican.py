"""Signatures and encryption keys with a real Keystone and Barbican, beside a real Glance."""

import asyncio
import contextlib
import gzip
import json
import random
import signal
import sys
from dataclasses import replace
from urllib.error import HTTPError
from uuid import uuid4

import aiohttp
import pytest

from ops.dev.barbican import Barbican
from ops.dev.glance import glance
from ops.dev.keystone import PASSWORD, REQUEST_TIMEOUT_S, keystone
from raftreg.service import logs
from raftreg.service.settings import to_toml
from tests.harness import ceph as cephs
from tests.harness import private_ca
from tests.harness.gateway import FORMATS, OCTETS, Zone, running, seed_block, until
from tests.harness.group import group
from tests.harness.images_api.imports import finished_task, start_import
from tests.harness.signing import Signer
from tests.harness.web_source import web_source
from tests.zonegw.stores.both_sides import command
from zonegw.database import key_users
from zonegw.key_manager import barbican as barbican_client
from zonegw.key_manager import encryption_keys
from zonegw.records import CERTIFICATE_PROPERTY, KEY_PROPERTY

pytestmark = [pytest.mark.needs("openstack"), pytest.mark.timeout(600)]

DATA = random.Random(0).randbytes(3 << 20)
TAMPERED = DATA[:-1] + bytes([DATA[-1] ^ 1])
# The project and the roles of each user.
USERS = {
    "alice": ("demo", "member"),
    "bob": ("other", "member"),
    "root": ("other", "admin"),
    "demo-admin": ("demo", "admin"),
    "nova": ("demo", "member", "service"),
}


class Site:
    """Keystone and Barbican, with a certificate of alice. `signed` are the properties of an image with DATA."""

    def __init__(self, directory, stack):
        self.keystone = stack.enter_context(keystone(directory))
        self.barbican = Barbican(directory / "barbican", self.keystone.auth_url, stack)
        self.barbican.start()
        self.keystone.offer("key-manager", "barbican", public=self.barbican.url, internal=self.barbican.url)
        self.keystone.add_user("zonegw", "service", "service")
        self.tokens = {}
        for user, (project, *roles) in USERS.items():
            self.keystone.add_user(user, project, *roles)
            self.tokens[user], _ = self.keystone.log_in(user, PASSWORD, project)
        self.signer = Signer()
        self.signed = self.signer.properties(DATA, self.store(self.signer.certificate))

    def store(self, payload, secret_type="certificate", user="alice"):
        return self.barbican.store(self.tokens[user], secret_type, payload)

    def encrypted(self, user="alice"):
        """Store a new key, and return the properties that Cinder gives its image."""
        key = self.store(bytes(32), "symmetric", user)
        return {KEY_PROPERTY: key, "cinder_encryption_key_deletion_policy": "on_image_deletion"}

    def has_key(self, image):
        try:
            return bool(self.barbican.request(self.keystone.token, "GET", f"secrets/{image[KEY_PROPERTY]}"))
        except HTTPError as error:
            if error.code != 404:
                raise
            return False

    def options(self, more="", **key_manager):
        """Return the arguments for a gateway that uses this site."""
        account = {"user": "zonegw", "project": "service", "password_file": str(self.keystone.password_file)}
        auth = {"keystone": account | {"url": self.keystone.auth_url, "wait_max_s": REQUEST_TIMEOUT_S}}
        tables = to_toml({"auth": auth, "key_manager": {"wait_max_s": REQUEST_TIMEOUT_S} | key_manager})
        return {"methods": ("tokens", "keystone"), "more": f"{tables}\n{more}\n"}

    def log_in(self, zone):
        zone.tokens = self.tokens | {"static": zone.tokens["root"]}
        return zone

    @contextlib.asynccontextmanager
    async def gateway(self, directory, more="", key_manager=None, **options):
        async with running(directory, **self.options(more, **key_manager or {}), **options) as zone:
            if "registry" in options:
                await zone.drained()
            yield self.log_in(zone)

    @contextlib.contextmanager
    def hanging(self):
        self.barbican.process.send(signal.SIGSTOP)
        try:
            yield
        finally:
            self.barbican.process.send(signal.SIGCONT)


class GlanceClient(Zone):
    def __init__(self, url, http, tokens):
        self.url = url
        self.http = http
        self.tokens = tokens


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with contextlib.ExitStack() as stack:
        yield Site(tmp_path_factory.mktemp("site"), stack)


@pytest.fixture(autouse=True)
def no_token_is_stored(site, tmp_path, caplog):
    caplog.set_level("INFO")
    yield
    logged = "".join(record.getMessage() for record in caplog.get_records("call"))
    assert site.tokens["alice"] not in logged
    for file in tmp_path.rglob("*"):
        assert not file.is_file() or site.tokens["alice"].encode() not in file.read_bytes(), file


async def put(zone, image, data, user="alice"):
    """Upload without stating the size, and return the response's status and text."""

    async def chunks():
        yield data

    async with zone.ask("PUT", f"{image['self']}/file", data=chunks(), headers=OCTETS, user=user) as response:
        return response.status, await response.text()


async def stage(zone, image, data):
    assert await zone.status("PUT", f"{image['self']}/stage", data=data, headers=OCTETS) == 204


async def send(zone, method, properties, data, source=None):
    """Give a new image its data. Return the status of the response and of the image, and the error's text."""
    image = await zone.create(**FORMATS, **properties)
    if method == "upload":
        status, text = await put(zone, image, data)
    else:
        if method == "glance-direct":
            await stage(zone, image, data)
            status = await start_import(zone, image, method)
        else:
            source.blob = data
            status = await start_import(zone, image, method, uri=source.url("/image"))
        text = (await finished_task(zone, image))["message"]
    return status, (await zone.get(image["self"]))["status"], text


# Signatures.


def cases(site):
    """Return the properties and data of images, each with the text of its refusal, or None."""
    signed = site.signed
    curve = Signer("ECC_SECP384R1")
    of_bob = site.store(site.signer.certificate, user="bob")
    return [
        (signed, DATA, None),
        (curve.properties(DATA, site.store(curve.certificate)), DATA, None),
        ({"img_signature": signed["img_signature"]}, TAMPERED, None),
        (signed, TAMPERED, "Signature verification failed"),
        (signed | {CERTIFICATE_PROPERTY: site.store(Signer().certificate)}, DATA, "Signature verification failed"),
        (signed | {CERTIFICATE_PROPERTY: str(uuid4())}, DATA, "Certificate not found with ID"),
        (signed | {CERTIFICATE_PROPERTY: of_bob}, DATA, "Unable to retrieve certificate with ID"),
        (signed | {"img_signature": "a"}, DATA, "not properly encoded using base64"),
        (signed | {"img_signature_hash_method": "MD5"}, DATA, "Invalid signature hash method: MD5"),
        (signed | {"img_signature_key_type": "RSA"}, DATA, "Invalid signature key type: RSA"),
        (signed | {"img_signature_key_type": "DSA"}, DATA, "Invalid public key type for signature key type: DSA"),
    ]


@pytest.mark.release
@pytest.mark.needs("glance")
async def test_a_gateway_and_a_group_respond_as_glance_does(site, tmp_path):
    async with contextlib.AsyncExitStack() as stack:
        source = await stack.enter_async_context(web_source(DATA))
        settings = {
            "barbican": {"auth_endpoint": site.keystone.auth_url},
            "import_filtering_opts": {"allowed_ports": f"[{source.port}]", "allowed_hosts": "[127.0.0.1]"},
        }
        server = stack.enter_context(glance(tmp_path, keystone=site.keystone, settings=settings))
        real = GlanceClient(server.url, await stack.enter_async_context(aiohttp.ClientSession()), site.tokens)
        single = await stack.enter_async_context(site.gateway(tmp_path / "single", source.allowed()))
        peers = await stack.enter_async_context(group(tmp_path / "group", **site.options(source.allowed())))
        for properties, data, refusal in cases(site):
            for method in ("upload", "glance-direct", "web-download"):
                expected = await send(real, method, properties, data, source)
                assert (expected[1] == "active") == (refusal is None), (method, expected)
                if method == "upload":  # the task of a failed import says only "Internal Error"
                    assert (refusal or "") in expected[2]
                elif expected[1] == "importing":  # a documented difference: Glance leaves a failed import there
                    expected = (expected[0], "queued")
                for zone in (single, site.log_in(peers["a"]), site.log_in(peers["b"])):
                    result = await send(zone, method, properties, data, source)
                    assert result[:2] == expected[:2], (method, result, expected)
                    assert (refusal or "") in result[2]


async def test_only_the_signed_data_become_active_also_after_a_failed_attempt(site, tmp_path):
    async with site.gateway(tmp_path) as zone:
        image = await zone.create(**FORMATS, **site.signed)
        assert [(await put(zone, image, data))[0] for data in (TAMPERED, DATA[4096:], DATA)] == [400, 400, 204]
        assert await zone.data(image) == DATA
        assert (await send(zone, "glance-direct", site.signed, TAMPERED))[:2] == (202, "queued")
        assert (await send(zone, "glance-direct", site.signed, DATA))[:2] == (202, "active")
        assert zone.gateway.status.document()["verifies_signatures"] is True


async def test_without_settings_the_catalogues_barbican_verifies_or_the_image_is_refused(site, tmp_path, monkeypatch):
    options = site.options()
    options["more"] = options["more"].partition("[key_manager]")[0]
    async with running(tmp_path, **options) as zone:
        site.log_in(zone)
        barbican = zone.gateway.machine.barbican
        with monkeypatch.context() as patch:
            patch.setattr(barbican, "_config", replace(barbican._config, region="without-barbican"))
            status, image_status, text = await send(zone, "upload", site.signed, DATA)
            assert (status, image_status, "lists no Barbican" in text) == (400, "queued", True)
        with monkeypatch.context() as patch:
            patch.setitem(sys.modules, "cursive.signature_utils", None)
            assert "raftreg[signatures]" in (await send(zone, "upload", site.signed, DATA))[2]
        for method in ("upload", "glance-direct"):
            assert (await send(zone, method, site.signed, TAMPERED))[1] == "queued"
            assert (await send(zone, method, site.signed, DATA))[1] == "active"


async def test_unusable_properties_and_tokens_get_a_clear_refusal(site, tmp_path):
    async with site.gateway(tmp_path) as zone:
        for changed, user, message in [
            ({CERTIFICATE_PROPERTY: "../orders"}, "alice", "not a UUID"),
            ({CERTIFICATE_PROPERTY: site.store(b"text")}, "alice", "PEM format"),
            ({CERTIFICATE_PROPERTY: site.store(site.signer.certificate, "opaque")}, "alice", "must be certificate"),
            ({"img_signature": ""}, "alice", "base64"),
            ({"img_signature": "é"}, "alice", "base64"),
            ({}, "static", "needs a Keystone token"),
        ]:
            status, text = await put(zone, await zone.create(**FORMATS, **site.signed | changed), DATA, user)
            assert (status, message in text) == (400, True), text


async def test_v1_verifies_a_signature_that_comes_with_the_data(site, tmp_path):
    formats = {f"x-image-meta-{name}": value for name, value in FORMATS.items()}
    headers = OCTETS | formats | {f"x-image-meta-property-{name}": value for name, value in site.signed.items()}
    seed_block(tmp_path, 1, 10)
    async with site.gateway(tmp_path) as zone:
        await zone.create()
        for method, path, success in (("PUT", "/v1/images/1", 200), ("POST", "/v1/images", 201)):
            assert await zone.status(method, path, headers=headers, data=TAMPERED) == 400
            assert await zone.status(method, path, headers=headers, data=DATA) == success


@pytest.mark.release
async def test_a_task_that_a_follower_forwards_is_verified(site, tmp_path):
    async with web_source(DATA) as source, group(tmp_path, **site.options(source.allowed())) as peers:
        follower = site.log_in(peers["b"])
        for data, result in ((DATA, "success"), (TAMPERED, "failure")):
            source.blob = data
            properties = {"id": str(uuid4()), **FORMATS, **site.signed}
            task = {"type": "import", "input": {"import_from": source.url("/image"), "image_properties": properties}}
            assert await follower.status("POST", "/v2/tasks", json=task) == 201
            assert (await finished_task(follower, {"self": f"/v2/images/{properties['id']}"}))["status"] == result


async def test_the_signature_of_an_unpacked_import_must_match_the_result(site, tmp_path):
    packed = gzip.compress(DATA)
    of_packed = site.signer.properties(packed, site.signed[CERTIFICATE_PROPERTY])
    async with site.gateway(tmp_path, "[import]\nunpack = true") as zone:
        assert (await send(zone, "glance-direct", of_packed, packed))[1] == "queued"
        assert (await send(zone, "glance-direct", site.signed, packed))[1] == "active"


@pytest.mark.parametrize(("data", "result"), [(DATA, "success"), (TAMPERED, "failure")], ids=["good", "tampered"])
async def test_an_added_location_is_verified_after_a_restart_without_barbican(site, tmp_path, data, result):
    async with web_source(data) as source:
        async with site.gateway(tmp_path, source.allowed()) as zone:
            image = await zone.create(**FORMATS, **site.signed)
            assert await zone.status("POST", f"{image['self']}/locations", json={"url": source.url("/held")}) == 202
            await source.half_sent.wait()
        source.released.set()
        with site.hanging():
            async with site.gateway(tmp_path, source.allowed()) as zone:
                assert (await finished_task(zone, image))["status"] == result


@pytest.mark.release
async def test_copy_image_verifies_with_the_mapped_certificate_of_its_zone(site, tmp_path, cluster):
    async with contextlib.AsyncExitStack() as stack:
        second = Barbican(tmp_path / "barbican", site.keystone.auth_url, stack)
        await asyncio.to_thread(second.start)
        local = second.store(site.tokens["alice"], "certificate", site.signer.certificate)
        own = {"url": f"{second.url}/v1/", "certificates": {local: site.signed[CERTIFICATE_PROPERTY]}}
        fra = await stack.enter_async_context(site.gateway(tmp_path / "fra", registry=cluster))
        ams = await stack.enter_async_context(site.gateway(tmp_path / "ams", "", own, registry=cluster, zone="ams"))
        await ams.gateway.sync.zones.refresh()
        signing = [{"op": "add", "path": f"/{name}", "value": value} for name, value in site.signed.items()]
        for data, stores in ((DATA, {"ams", "fra"}), (TAMPERED, {"fra"})):
            image = await fra.create_active(data)
            assert await fra.patch(image, *signing) == 200
            await ams.seen(image, properties=site.signed)
            assert await start_import(ams, image, "copy-image", stores=["ams"]) == 202
            await finished_task(ams, image)
            assert (await ams.seen(image))["stores"] == stores
        assert (await send(ams, "upload", site.signed | {CERTIFICATE_PROPERTY: local}, DATA))[1] == "active"


@pytest.mark.release
@pytest.mark.needs("ceph")
async def test_a_location_in_ceph_is_verified_before_its_adoption(site, tmp_path, ceph):
    async def pieces(data):
        yield data

    async with group(tmp_path, **site.options(cephs.entry(ceph, pool=ceph.new_pool()))) as peers:
        follower = site.log_in(peers["b"])
        store = follower.gateway.machine.blobs.own_stores.get("ceph")
        for data, expected in ((TAMPERED, (400, "queued")), (DATA, (202, "active"))):
            image = await follower.create(**FORMATS, **site.signed)
            await store.write(image["id"], pieces(data))
            location = {"url": store.url(image["id"])}
            patch = {"op": "add", "path": "/locations/-", "value": location}
            assert await follower.patch(image, patch, user="nova") == 400
            status = await follower.status("POST", f"{image['self']}/locations", json=location, user="nova")
            assert (status, (await follower.get(image["self"]))["status"]) == expected


@pytest.mark.release
@pytest.mark.needs("ceph")
async def test_nova_is_told_to_download_if_its_copy_for_clones_lacks_the_certificate(site, tmp_path, ceph):
    files = to_toml({"stores": [{"name": "default", "type": "filesystem", "directory": "files", "default": True}]})
    async with site.gateway(tmp_path, files + cephs.entry(ceph, pool=ceph.new_pool())) as zone:
        image = await zone.create_active(DATA, **site.signed)
        assert await start_import(zone, image, "copy-image", "root", ["fra.ceph"]) == 409
        assert await start_import(zone, image, "copy-image", "alice", ["fra.ceph"]) == 202
        assert (await finished_task(zone, image))["status"] == "success"


async def test_a_hanging_barbican_holds_up_only_signed_images(site, tmp_path):
    async with site.gateway(tmp_path, uploads_max=2) as zone:
        images = [await zone.create(**FORMATS, **site.signed) for _ in range(3)]
        with site.hanging():
            uploads = [asyncio.create_task(put(zone, image, DATA)) for image in images]
            await until(lambda: zone.gateway.machine.barbican._places.running == len(images), "requests to Barbican")
            assert (await send(zone, "upload", {}, DATA))[1] == "active"
            assert (await send(zone, "glance-direct", {}, DATA))[1] == "active"
            assert not any(upload.done() for upload in uploads)
        assert [status for status, _ in await asyncio.gather(*uploads)] == [204] * len(images)


@pytest.mark.parametrize("cause", ["no response within", "refused", "certificate of", "0 matching"])
async def test_an_unavailable_barbican_is_a_retryable_error_and_shows_in_the_status(site, tmp_path, cause):
    async with web_source(b"", private_ca.certified(tmp_path)[0]) as untrusted:
        settings = {
            "no response within": {"wait_max_s": 0.2},
            "refused": {"url": "http://127.0.0.1:1"},
            "certificate of": {"url": untrusted.url("").replace("http:", "https:")},
            "0 matching": {"region": "nowhere"},
        }
        with site.hanging():
            async with site.gateway(tmp_path, key_manager=settings[cause]) as zone:
                uploaded, staged = [await zone.create(**FORMATS, **site.signed) for _ in range(2)]
                await stage(zone, staged, DATA)
                assert (await put(zone, uploaded, DATA))[0] == 503
                assert await start_import(zone, staged, "glance-direct") == 503
                await until(lambda: "key manager" in zone.gateway.status.document()["errors"], "the error")
                assert cause in zone.gateway.status.document()["errors"]["key manager"]
        assert not untrusted.asked
    async with site.gateway(tmp_path) as zone:
        assert (await put(zone, uploaded, DATA))[0] == 204
        assert await start_import(zone, staged, "glance-direct") == 202
        assert (await finished_task(zone, staged))["status"] == "success"


async def test_the_url_of_another_service_is_not_blamed_on_the_tenant(site, tmp_path):
    for url in (site.keystone.auth_url, f"{site.barbican.url}/v1/secrets"):
        async with site.gateway(tmp_path, key_manager={"url": url}) as zone:
            assert (await send(zone, "upload", site.signed, DATA))[:2] == (503, "queued")


@pytest.mark.release
async def test_status_and_deletion_recover_with_barbican(site, tmp_path, cluster, caplog, monkeypatch):
    monkeypatch.setattr(barbican_client, "PROBE_INTERVAL_S", 0.1)
    async with site.gateway(tmp_path / "fra", registry=cluster) as zone:
        image = await zone.create_active(b"disk", **site.encrypted())
        site.barbican.process.kill()
        try:
            assert await zone.status("DELETE", image["self"]) == 204
            await until(lambda: "key manager" in zone.gateway.status.document()["errors"], "the error")
        finally:
            await asyncio.to_thread(site.barbican.start)
        await until(lambda: "key manager" not in zone.gateway.status.document()["errors"], "the recovery")
        await logged(caplog, image, "is deleted")


# Encryption keys.


async def logged(caplog, image, outcome):
    line = f"encryption key {image[KEY_PROPERTY]} of image {image['id']} {outcome}"
    await until(lambda: line in caplog.text, line)


async def delete(zone, image, user="alice"):
    assert await zone.status("DELETE", image["self"], user=user) == 204


@pytest.mark.release
@pytest.mark.parametrize("deduplicate", [False, True])
async def test_a_key_is_deleted_with_its_image_through_a_follower(site, tmp_path, cluster, caplog, deduplicate):
    store = {"name": "default", "type": "filesystem", "directory": "data/data", "deduplicate": deduplicate}
    async with group(tmp_path / "fra", registry=cluster, **site.options(to_toml({"stores": [store]}))) as peers:
        await until(lambda: peers.gateway("a").status.state == "online", "the registry")
        follower = site.log_in(peers["b"])
        unasked = await follower.create_active(b"disk", **{KEY_PROPERTY: site.encrypted()[KEY_PROPERTY]})
        image = await follower.create_active(b"disk", **site.encrypted())
        await delete(follower, unasked)
        await delete(follower, image)
        await logged(caplog, image, "is deleted")
        assert (site.has_key(image), site.has_key(unasked)) == (False, True)
        assert key_users.uuids(peers.gateway("a").roles.current.store.read(), image[KEY_PROPERTY]) == []


@pytest.mark.parametrize("user", ["alice", "demo-admin", "root", "static"])
async def test_the_key_of_another_project_stays(site, tmp_path, cluster, caplog, user):
    async with site.gateway(tmp_path / "fra", registry=cluster) as zone:
        image = await zone.create_active(b"disk", **site.encrypted("bob"))
        await delete(zone, image, user)
        await logged(caplog, image, "stays")
        assert site.has_key(image)


async def test_a_key_stays_while_anything_may_use_it(site, tmp_path, cluster, client, caplog):
    async with site.gateway(tmp_path / "fra", registry=cluster) as zone:
        shared = site.encrypted()
        twin = await zone.create(**shared)
        consumed = site.encrypted()
        consumer = {"service": "volume", "resource_type": "volume", "resource_id": str(uuid4())}
        site.barbican.request(site.tokens["alice"], "POST", f"secrets/{consumed[KEY_PROPERTY]}/consumers", consumer)
        for properties, reason in [
            (shared, f"image {twin['id']} has the same key"),
            (consumed, "the key has consumers"),
            (shared | {KEY_PROPERTY: site.signed[CERTIFICATE_PROPERTY]}, "the secret's type is certificate"),
            (site.encrypted() | {"visibility": "community"}, "any zone may retain"),
        ]:
            image = await zone.create_active(b"disk", **properties)
            await delete(zone, image)
            await logged(caplog, image, f"stays: {reason}")
            assert site.has_key(image)
        await client.delete_image(twin["id"])
        await logged(caplog, twin, "stays")


@pytest.mark.parametrize("change", ["delete", "new owner", "property removed"])
async def test_a_key_stays_that_an_image_outside_the_project_s_list_may_need(
    site, tmp_path, cluster, client, caplog, change
):
    shared = site.encrypted()
    async with site.gateway(tmp_path / "fra", "[deletion]\ndelay_h = 1", registry=cluster) as zone:
        first = await zone.create_active(b"disk", **shared)
        await zone.drained()
        if change == "delete":
            await delete(zone, first)
        elif change == "new owner":
            await client.update_image(first["id"], set={"owner": "another"})
        else:
            assert await zone.patch(first, {"op": "remove", "path": f"/{KEY_PROPERTY}"}) == 200
    async with site.gateway(tmp_path / "fra", registry=cluster) as zone:
        second = await zone.create(**shared)
        await zone.drained()
        await delete(zone, second)
        await logged(caplog, second, f"stays: image {first['id']} has named the same key")
        assert site.has_key(first)


async def test_the_log_names_every_key_of_many_deletes(site, tmp_path, caplog):
    properties = site.encrypted()
    async with site.gateway(tmp_path) as zone:
        for _ in range(logs.LINES_MAX + 1):
            await delete(zone, await zone.create(**properties), "static")
    written = filter(logs.RepeatFilter().filter, caplog.records)
    assert sum("encryption key" in record.getMessage() for record in written) == logs.LINES_MAX + 1


async def test_a_key_stays_with_the_retained_data_of_this_zone(site, tmp_path, cluster, caplog):
    async with site.gateway(tmp_path / "fra", "[deletion]\ndelay_h = 1", registry=cluster) as zone:
        image = await zone.create_active(b"disk", **site.encrypted())
        await delete(zone, image)
        await logged(caplog, image, "stays: this zone retains")
        assert site.has_key(image)


@contextlib.contextmanager
def paused_drain(zone, monkeypatch):
    """Delay the zone's writes to the registry until the end of the block, as a long queue does."""
    resumed = asyncio.Event()
    drain = zone.gateway.uplink.session_operations

    async def delayed(*arguments):
        await resumed.wait()
        return await drain(*arguments)

    monkeypatch.setattr(zone.gateway.uplink, "session_operations", delayed)
    yield
    resumed.set()


async def attempted(zone):
    """Wait until the gateway has begun and ended another attempt at its pending deletion."""
    (deletion,) = zone.gateway.key_manager.encryption_keys._pending
    for _ in range(2):
        await until(lambda before=deletion.due: deletion.due != before, "an attempt")


@pytest.mark.release
@pytest.mark.parametrize("end", ["purge", "undelete", "expiry", "rule"])
async def test_a_key_outlasts_the_copy_in_another_zone(site, tmp_path, cluster, client, caplog, monkeypatch, end):
    async with (
        site.gateway(tmp_path / "fra", registry=cluster) as fra,
        site.gateway(tmp_path / "ams", "[deletion]\ndelay_h = 1", registry=cluster, zone="ams") as ams,
    ):
        await ams.gateway.sync.zones.refresh()
        await client.set_rule("all", {"to_zones": ["ams"], "keep_s": 3600 if end == "rule" else 0})
        image = await fra.create_active(b"disk", **site.encrypted())
        await fra.seen(image, stores={"fra", "ams"})
        if end == "expiry":
            monkeypatch.setattr(encryption_keys, "WAIT_MAX_S", 0)
        await delete(fra, image)
        await ams.gone(image)
        if end == "purge":
            await attempted(fra)
            assert site.has_key(image)
            await ams.gateway.data.undelete.purge(image["id"])
        elif end == "undelete":
            with paused_drain(ams, monkeypatch):
                await ams.gateway.data.undelete.undelete(image["id"])
                await attempted(fra)
            await ams.drained()
            ams.gateway.blobs.deletions.wake()
        outcomes = {
            "purge": "is deleted",
            "undelete": "stays: image",
            "expiry": "stays",
            "rule": "stays: a replication",
        }
        await logged(caplog, image, outcomes[end])
        assert site.has_key(image) == (end != "purge")


@pytest.mark.release
@pytest.mark.parametrize("is_protected", [False, True])
async def test_a_key_outlasts_a_delete_that_the_registry_has_not_accepted(
    site, tmp_path, cluster, client, caplog, monkeypatch, is_protected
):
    async with site.gateway(tmp_path / "fra", registry=cluster) as zone:
        image = await zone.create_active(b"disk", **site.encrypted())
        await zone.drained()
        with paused_drain(zone, monkeypatch):
            await delete(zone, image)
            await client.update_image(image["id"], set={"protected": is_protected})
            await attempted(zone)
            assert site.has_key(image)
        await zone.drained_but_parked()
        await (attempted(zone) if is_protected else logged(caplog, image, "is deleted"))
    assert site.has_key(image) == is_protected
    assert ("stays: this gateway has stopped" in caplog.text) == is_protected


@pytest.mark.release
@pytest.mark.needs("glance")
async def test_a_takeover_maps_certificates_and_leaves_glance_its_keys(site, tmp_path, cluster, caplog, monkeypatch):
    local = str(uuid4())
    shared = str(uuid4())
    owner = site.keystone.log_in("alice", PASSWORD, "demo")[1]["project"]["id"]
    with glance(tmp_path) as server:
        uuid = server.add(b"disk", owner=owner, **{CERTIFICATE_PROPERTY: local}, **site.encrypted())
        (tmp_path / "clouds.yaml").write_text(json.dumps({"clouds": {"old": server.cloud()}}))
        monkeypatch.setenv("OS_CLIENT_CONFIG_FILE", str(tmp_path / "clouds.yaml"))
        stores = to_toml({"stores": [{"name": "local", "type": "filesystem", "directory": str(server.files)}]})
        async with site.gateway(tmp_path / "fra", stores, {"certificates": {local: shared}}, registry=cluster) as zone:
            for verb in ("import", "verify"):
                arguments = verb, "--os-cloud", "old", "--endpoint", server.url
                status, report = await asyncio.to_thread(command, tmp_path / "fra", *arguments)
                assert status == 0, report
            image = await zone.get(f"/v2/images/{uuid}")
            assert image[CERTIFICATE_PROPERTY] == local
            assert zone.known(image)["properties"][CERTIFICATE_PROPERTY] == shared
            await delete(zone, image)
            await logged(caplog, image, "stays: Glance may still have the image")
