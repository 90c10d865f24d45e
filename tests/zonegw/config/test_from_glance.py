"""`zonegw init --from-glance`."""

import io
import json
from pathlib import Path

import pytest

from raftreg.service.settings import to_toml
from tests.harness.gateway import FORMATS, OCTETS, running
from tests.harness.guide import Guide
from tests.system.test_first_gateway import file, registry, said, token, zonegw
from zonegw.access.identity import Identity
from zonegw.cli.from_glance.translation import translated
from zonegw.config.gateway import load

__all__ = ["file", "registry", "token"]

SAMPLE = (Path(__file__).parent / "glance/glance-api.conf").read_text()
PROTECTED = "[DEFAULT]\nproperty_protection_file = protections\n"
BESIDE = {
    "glance-api.conf.d/1.conf": f"{PROTECTED}user_storage_quota = 3GB",
    "glance-image-import.conf": "[image_import_opts]\nimage_import_plugins = ['image_decompression', "
    "'image_conversion', 'inject_image_metadata']\n[inject_metadata_properties]\ninject = a:b,c:d",
    "protections": "[^x_[a-z]+]\ncreate = admin, member\nread = @\nupdate =\ndelete = !",
    "policy.yaml": '"publicize_image": "role:member"',
    "policy.d/more.yaml": '"copy_image": "role:member"',
    "ceph.conf": "",
}


def written(directory, text, beside=None):
    for name, content in {"glance-api.conf": text, **(beside or {})}.items():
        (directory / name).parent.mkdir(exist_ok=True)
        (directory / name).write_text(content, encoding="utf-8")
    return directory / "glance-api.conf"


@pytest.mark.needs("qemu-img")
def test_a_gateway_gets_the_settings_and_copies_of_secrets_and_policy(token, file, tmp_path):
    conf = written(tmp_path, SAMPLE.replace("/srv", str(tmp_path)).replace("/etc/ceph", str(tmp_path)), BESIDE)
    (tmp_path / "old").mkdir()
    output = said(zonegw, "init", "--join", token, "--from-glance", conf)
    assert "[database] connection" in output
    assert "SECRET" not in output + file.read_text()
    assert "nothing was changed" in said(zonegw, "init", "--join", token, "--from-glance", conf)
    (tmp_path / "policy.yaml").write_text('"publicize_image": "!"')

    made, member = load(file), Identity("alice", "demo", frozenset({"member"}))
    (files, rbd, swift, s3), keystone = made.stores, made.auth.keystone
    assert (files.name, files.aliases, files.directory) == ("glance-default", ("default",), tmp_path / "new")
    assert (files.more_directories, rbd.default, rbd.pool, rbd.user) == ((tmp_path / "old",), True, "fast", "images")
    assert (swift.project, swift.user, swift.interface, swift.auth_url) == (
        "service",
        "glance",
        "internal",
        keystone.url,
    )
    assert (s3.endpoint, s3.secret_key_file.read_text()) == ("http://127.0.0.1:1", "SECRET-5")
    assert (keystone.url, keystone.password_file.read_text()) == ("http://127.0.0.1:1/v3", "SECRET-3 # $x")
    assert (keystone.user_domain, keystone.project_domain) == ("Default", "services")
    assert [made.policy.allows(action, member) for action in ("publicize_image", "copy_image")] == [True, True]
    assert [made.protections.allows(name, member, "x_a") for name in ("create", "update")] == [True, False]
    assert (made.quotas.image_size_total, made.limits.properties_max, made.deletion.delay_h) == (3072, 1024, 1.5)
    assert (made.imports.unpack, made.imports.convert_to, made.imports.inject) == (True, "raw", {"a": "b", "c": "d"})
    assert (made.cors.allowed_origin, made.show_locations) == (("https://dashboard.example",), True)
    assert "SECRET-1" in made.notifications.transport_url_file.read_text()


def test_each_option_that_is_left_out_is_listed(tmp_path):
    output = said(zonegw, "init", "--dry-run", "--json", "--from-glance", written(tmp_path, SAMPLE))
    assert "SECRET" not in output
    assert set(json.loads(output)["not_carried_over"]) == {
        "[DEFAULT] bind_port", "[DEFAULT] workers", "[DEFAULT] enabled_backends: web", "[DEFAULT] image_property_quota",
        "[DEFAULT] enabled_import_methods: glance-download", "[database] connection",
        "[default] filesystem_store_datadirs",
    }  # fmt: skip


def test_a_locale_without_some_characters_gets_escapes(tmp_path, monkeypatch):
    monkeypatch.setattr("sys.stdout", output := io.TextIOWrapper(io.BytesIO(), "ascii", write_through=True))
    assert zonegw(["init", "--dry-run", "--from-glance", str(written(tmp_path, "[zoë]\na = b"))]) == 0
    assert rb"[zo\xeb] a" in output.buffer.getvalue()


def test_a_single_store_takes_its_account_from_the_file_of_references(tmp_path):
    text = (
        "[glance_store]\nstores = glance.store.swift.Store\ndefault_store = swift+config\nswift_store_config_file = s"
    )
    account = "[ref1]\nauth_version = 1\nauth_address = http://swift.example/auth/v1.0\nuser = a:b\nkey = '100%%'"
    carried = translated([written(tmp_path, text, {"s": account})])
    (store,) = carried.values["stores"]
    assert (store["auth"], store["user"], carried.files[store["password_file"]]) == ("v1", "a:b", b"100%")


def test_what_cannot_be_translated_allows_nothing(tmp_path):
    text = f"{PROTECTED}property_protection_rule_format = policies\n[import_filtering_opts]\nallowed_schemes = [ftp]"
    beside = {
        "protections": "[.*]\ncreate = either\nread = default\nupdate = both\ndelete = unknown",
        "policy.yaml": "either: role:a or rule:context_is_admin\nboth: role:a and role:b",
    }
    carried = translated([written(tmp_path, text, beside)])
    assert [*carried.values["property_protections"][0].values()] == [".*", ["a", "admin"], ["@"], ["!"], ["!"]]
    assert (len(carried.left_out), carried.values["import"]["methods"]) == (3, ["glance-direct", "copy-image"])


@pytest.mark.parametrize(
    "line",
    ["SECRET", " a = SECRET", "api_limit_max = SECRET", "public_endpoint = $SECRET", "public_endpoint = a # SECRET",
     "public_endpoint = $public_endpoint", "user_storage_quota = 2 GiB"],
)  # fmt: skip
def test_a_mistake_is_named_by_its_line_and_not_quoted(line, tmp_path):
    output = said(zonegw, "init", "--dry-run", "--from-glance", written(tmp_path, f"[DEFAULT]\n{line}"), status=2)
    assert "glance-api.conf:2" in output
    assert "SECRET" not in output


async def test_a_store_answers_under_its_old_name(tmp_path):
    stores = [{"name": name, "type": "filesystem", "directory": name, "aliases": [f"old.{name}"]} for name in "ab"]
    async with running(tmp_path, more=to_toml({"stores": stores})) as zone:
        image, headers = await zone.create(**FORMATS), OCTETS | {"X-Image-Meta-Store": "old.b"}
        assert await zone.status("PUT", f"{image['self']}/file", data=b"data", headers=headers) == 204
        assert (await zone.get(image["self"]))["stores"] == "fra.b"
        assert [await zone.status("DELETE", f"/v2/stores/old.{name}/{image['id']}") for name in "ab"] == [404, 403]


@pytest.mark.slow
def test_the_guide_shows_what_would_be_carried_over(tmp_path):
    with Guide(tmp_path) as guide:
        written(guide.path("/etc/glance"), SAMPLE)
        assert 'pool = "fast"' in guide.run("glance-settings.md")
