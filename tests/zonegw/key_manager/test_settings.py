"""[key_manager]: its validation, its translation from Glance, its map of certificates, and zones without it."""

import sys

import pytest

from raftreg.service.settings import to_toml
from tests.harness.gateway import NOWHERE, running, settings
from tests.harness.signing import Signer
from zonegw.access.certificate_map import CertificateMap
from zonegw.cli.config import require_valid
from zonegw.cli.from_glance.translation import translate_config
from zonegw.errors import ConfigError
from zonegw.records import CERTIFICATE_PROPERTY

LOCAL = "7c0e3b52-41d6-4f0a-9c55-2d8be1a6f903"
SHARED = "e19a6d07-85bc-4a31-b7f2-603c9d54ae18"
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


async def test_a_zone_without_a_key_manager_verifies_nothing_and_says_so(zone, caplog):
    key = {"cinder_encryption_key_id": LOCAL, "cinder_encryption_key_deletion_policy": "on_image_deletion"}
    image = await zone.create_active(b"tampered", **Signer("ECC_SECP384R1").properties(b"signed", SHARED), **key)
    assert zone.gateway.status.document()["verifies_signatures"] is False
    assert await zone.status("DELETE", image["self"]) == 204
    assert f"encryption key {LOCAL} of image {image['id']} stays" in caplog.text
