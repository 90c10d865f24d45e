"""[key_manager]: its validation, its translation from Glance, its map of certificates, and zones without it."""

import sys

import pytest

from raftreg.service.settings import to_toml
from tests.harness.gateway import FORMATS, NOWHERE, OCTETS, running, seed_block, settings, until
from tests.harness.images_api.imports import finished_task, start_import
from tests.harness.signing import Signer
from tests.harness.web_source import web_source
from zonegw.access.certificate_map import CertificateMap
from zonegw.cli.config import require_valid
from zonegw.cli.from_glance.translation import translate_config
from zonegw.database import schema
from zonegw.errors import ConfigError
from zonegw.records import CERTIFICATE_PROPERTY

LOCAL = "7c0e3b52-41d6-4f0a-9c55-2d8be1a6f903"
SHARED = "e19a6d07-85bc-4a31-b7f2-603c9d54ae18"
SIGNED = Signer("ECC_SECP384R1").properties(b"signed", SHARED)
SIGNING = [{"op": "add", "path": f"/{name}", "value": value} for name, value in SIGNED.items()]
V1_HEADER = f"x-image-meta-property-{CERTIFICATE_PROPERTY}"


def with_map(certificates):
    keystone = {"url": NOWHERE, "user": "zonegw", "project": "service", "password_file": "zonegw.toml"}
    tables = {"auth": {"keystone": keystone}, "key_manager": {"url": NOWHERE, "certificates": certificates}}
    return {"methods": ("tokens", "keystone"), "more": to_toml(tables)}


def test_ids_are_read_as_barbican_writes_them(tmp_path):
    config = settings(tmp_path, **with_map({LOCAL.upper(): f" {SHARED.replace('-', '')}"}))
    assert config.key_manager.certificates == {LOCAL: SHARED}


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (with_map({LOCAL: f"{NOWHERE}/v1/secrets/{SHARED}"}), "is not a UUID; write the last part"),
        (with_map({LOCAL: SHARED, SHARED: LOCAL}), "twice"),
        ({"more": "[key_manager]"}, r"needs \[auth.keystone\]"),
    ],
)
def test_a_mistake_is_named(tmp_path, options, message):
    with pytest.raises(ConfigError, match=message):
        settings(tmp_path, **options)


def test_a_missing_library_is_named_with_its_extra(tmp_path, monkeypatch):
    settings(tmp_path, **with_map({}))
    monkeypatch.setitem(sys.modules, "cursive.signature_utils", None)
    with pytest.raises(ConfigError, match=r"raftreg\[signatures\]"):
        require_valid(tmp_path / "zonegw.toml")


@pytest.mark.parametrize(
    ("text", "table", "problems"),
    [
        ("[DEFAULT]\ndebug = true", None, 0),
        (f"[barbican]\nbarbican_endpoint = {NOWHERE}\nverify_ssl = false", {"url": NOWHERE}, 0),
        ("[key_manager]\nbackend = barbican", {"interface": "public"}, 0),
        (
            "[barbican]\nbarbican_endpoint_type = internal\nbarbican_region_name = fra\nverify_ssl_path = ca.pem",
            {"interface": "internal", "region": "fra", "ca_file": "barbican-ca.pem"},
            0,
        ),
        ("[key_manager]\nbackend = vault", None, 1),
    ],
)
def test_glances_key_manager_is_carried_over_or_is_a_problem(tmp_path, text, table, problems):
    (tmp_path / "glance-api.conf").write_text(text)
    (tmp_path / "ca.pem").write_text("authority")
    carried = translate_config([tmp_path / "glance-api.conf"], with_keystone=False)
    assert (carried.values.get("key_manager"), len(carried.problems)) == (table, problems)


@pytest.mark.parametrize("stored", [LOCAL, SHARED, "other"])
@pytest.mark.parametrize("pairs", [{}, {LOCAL: SHARED}, {SHARED: LOCAL}])
def test_writing_back_what_was_read_never_changes_the_record(pairs, stored):
    ids = CertificateMap(pairs)
    image = {"properties": {CERTIFICATE_PROPERTY: stored}}
    name = f"properties.{CERTIFICATE_PROPERTY}"
    assert ids.update_to_catalogue({name: ids.to_local(image)["properties"][CERTIFICATE_PROPERTY]}, image) == {
        name: stored
    }


@pytest.mark.slow
async def test_clients_of_both_apis_see_and_send_the_local_id(tmp_path, cluster, fra, client):
    async with running(tmp_path / "ams", registry=cluster, zone="ams", **with_map({LOCAL: SHARED})) as ams:
        await ams.drained()
        image = await fra.create(name="a", **{CERTIFICATE_PROPERTY: SHARED})
        in_v1 = f"/v1/images/{(await ams.seen(image))['number']}"
        assert (await ams.get(image["self"]))[CERTIFICATE_PROPERTY] == LOCAL
        assert await ams.patch(image, {"op": "replace", "path": f"/{CERTIFICATE_PROPERTY}", "value": LOCAL}) == 200
        assert await ams.status("PUT", in_v1, headers={V1_HEADER: LOCAL}) == 200
        await ams.create(name="b", **{CERTIFICATE_PROPERTY: LOCAL})
        assert await ams.status("POST", "/v1/images", headers={V1_HEADER: LOCAL, "x-image-meta-name": "c"}) == 201
        assert await ams.status("POST", "/v2/images", json={CERTIFICATE_PROPERTY: [LOCAL]}) == 400
        await ams.drained()

        assert sorted(await ams.names(f"?{CERTIFICATE_PROPERTY}={LOCAL}")) == ["a", "b", "c"]
        listed = (await ams.get(f"/v1/images/detail?property-{CERTIFICATE_PROPERTY}={LOCAL}"))["images"]
        assert [image["properties"][CERTIFICATE_PROPERTY] for image in listed] == [LOCAL] * 3
        registered = (await client.list_images())["images"]
        assert [image["properties"][CERTIFICATE_PROPERTY] for image in registered] == [SHARED] * 3


async def test_a_zone_without_a_key_manager_keeps_encryption_keys_and_says_so(zone, caplog):
    key = {"cinder_encryption_key_id": LOCAL, "cinder_encryption_key_deletion_policy": "on_image_deletion"}
    image = await zone.create_active(b"data", **key)
    assert zone.gateway.status.document()["verifies_signatures"] is False
    assert await zone.status("DELETE", image["self"]) == 204
    assert f"encryption key {LOCAL} of image {image['id']} stays" in caplog.text


async def test_a_zone_without_keystone_refuses_the_data_of_a_signed_image_on_every_path(tmp_path):
    seed_block(tmp_path, 1, 10)
    formats = {f"x-image-meta-{name}": value for name, value in FORMATS.items()}
    v1 = OCTETS | formats | {f"x-image-meta-property-{name}": value for name, value in SIGNED.items()}
    async with web_source(b"signed") as source, running(tmp_path, more=source.allowed()) as zone:
        await zone.create()
        image = await zone.create(**FORMATS, **SIGNED)
        staged = await zone.create(**FORMATS, **SIGNED)
        assert await zone.status("PUT", f"{staged['self']}/stage", data=b"signed", headers=OCTETS) == 204
        url = source.url("/image")
        task = {"type": "import", "input": {"import_from": url, "image_properties": FORMATS | SIGNED}}
        for method, path, options in [
            ("PUT", image["file"], {"data": b"signed", "headers": OCTETS}),
            ("PUT", "/v1/images/1", {"data": b"signed", "headers": v1}),
            ("POST", "/v1/images", {"data": b"signed", "headers": v1}),
            ("POST", f"{staged['self']}/import", {"json": {"method": {"name": "glance-direct"}}}),
            ("POST", f"{image['self']}/import", {"json": {"method": {"name": "web-download", "uri": url}}}),
            ("POST", f"{image['self']}/locations", {"json": {"url": url}}),
            ("POST", "/v2/tasks", {"json": task, "user": "root"}),
        ]:
            async with zone.ask(method, path, **options) as response:
                assert (response.status, "[key_manager]" in await response.text()) == (400, True), path
        assert (await zone.get("/v2/images?status=active", user="root"))["images"] == []


async def test_a_signature_that_is_set_during_an_upload_or_import_is_not_accepted_unchecked(tmp_path):
    async with web_source(b"tampered" * 1000) as source, running(tmp_path, more=source.allowed()) as zone:
        uploaded = await zone.create(**FORMATS)

        async def body():
            yield b"tam"
            await until(lambda: zone.gateway.store.committed().count(schema.UPLOADS) == 1, "the upload to begin")
            assert await zone.patch(uploaded, *SIGNING) == 200
            yield b"pered"

        async with zone.ask("PUT", uploaded["file"], data=body(), headers=OCTETS) as response:
            assert (response.status, "signature was set" in await response.text()) == (409, True)

        imported = await zone.create(**FORMATS)
        method = {"name": "web-download", "uri": source.url("/held")}
        assert await zone.status("POST", f"{imported['self']}/import", json={"method": method}) == 202
        await source.half_sent.wait()
        assert await zone.patch(imported, *SIGNING) == 200
        source.released.set()
        assert "signature was set" in (await finished_task(zone, imported))["message"]
        assert [(await zone.get(image["self"]))["status"] for image in (uploaded, imported)] == ["queued"] * 2


@pytest.mark.slow
async def test_an_active_signed_image_is_copied_into_a_zone_without_a_key_manager(fra, ams):
    image = await fra.create_active(b"signed")
    assert await fra.patch(image, *SIGNING) == 200
    await ams.seen(image, properties=SIGNED)
    await ams.gateway.sync.zones.refresh()
    assert await start_import(ams, image, "copy-image", stores=["ams"]) == 202
    assert (await finished_task(ams, image))["status"] == "success"
