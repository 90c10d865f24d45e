"""`zonegw init --from-glance`."""

import io
import json
from pathlib import Path

import pytest

from raftreg.service.settings import to_toml
from tests.harness.cli.first_gateway import file, registry, token
from tests.harness.cli.in_process import run_main
from tests.harness.gateway import FORMATS, OCTETS, running
from tests.harness.guide import Guide
from zonegw.access.identity import Identity
from zonegw.cli.from_glance.translation import translate_config
from zonegw.cli.main import main as zonegw
from zonegw.config.gateway import load

__all__ = ["file", "registry", "token"]  # fixtures

pytestmark = pytest.mark.slow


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
    output = run_main(zonegw, "init", "--join", token, "--from-glance", conf)
    assert "[database] connection" in output
    assert "SECRET" not in output + file.read_text()
    assert "nothing was changed" in run_main(zonegw, "init", "--join", token, "--from-glance", conf)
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
    output = run_main(zonegw, "init", "--dry-run", "--json", "--from-glance", written(tmp_path, SAMPLE))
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
    carried = translate_config([written(tmp_path, text, {"s": account})])
    (store,) = carried.values["stores"]
    assert (store["auth"], store["user"], carried.files[store["password_file"]]) == ("v1", "a:b", b"100%")


def test_what_cannot_be_translated_allows_nothing(tmp_path):
    text = f"{PROTECTED}property_protection_rule_format = policies\n[import_filtering_opts]\nallowed_schemes = [ftp]"
    beside = {
        "protections": "[.*]\ncreate = either\nread = default\nupdate = both\ndelete = unknown",
        "policy.yaml": "either: role:a or rule:context_is_admin\nboth: role:a and role:b",
    }
    carried = translate_config([written(tmp_path, text, beside)])
    assert [*carried.values["property_protections"][0].values()] == [".*", ["a", "admin"], ["@"], ["!"], ["!"]]
    assert (len(carried.left_out), carried.values["import"]["methods"]) == (3, ["glance-direct", "copy-image"])


@pytest.mark.parametrize(
    "line",
    ["SECRET", " a = SECRET", "api_limit_max = SECRET", "public_endpoint = $SECRET", "public_endpoint = a # SECRET",
     "public_endpoint = $public_endpoint", "user_storage_quota = 2 GiB"],
)  # fmt: skip
def test_a_mistake_is_named_by_its_line_and_not_quoted(line, tmp_path):
    output = run_main(zonegw, "init", "--dry-run", "--from-glance", written(tmp_path, f"[DEFAULT]\n{line}"), status=2)
    assert "glance-api.conf:2" in output
    assert "SECRET" not in output


def test_files_override_each_other_in_glances_order(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    (tmp_path / "home/.glance/glance.conf.d").mkdir(parents=True)
    (tmp_path / "home/.glance/glance.conf.d/a.conf").write_text("[DEFAULT]\napi_limit_max = 9")
    assert translate_config([written(tmp_path, "[a]\nb = c")]).values["limits"]["page_images_max"] == 9
    order = ["glance.conf", "glance-image-import.conf", "glance-api.conf", "glance.conf.d/10.conf"]
    order += ["glance.conf.d/9.conf", "glance-api.conf.d/0.conf"]
    ignored = dict.fromkeys(("glance.conf.d/.a.conf", "glance.conf.d/z.conf.old", "own.conf"), "broken")
    conf = written(tmp_path, "", {name: f"[DEFAULT]\napi_limit_max = {n}" for n, name in enumerate(order)} | ignored)
    for given in (conf, tmp_path):
        carried = translate_config([given])
        assert (carried.read, carried.values["limits"]["page_images_max"]) == ([tmp_path / one for one in order], 5)
        assert "own.conf, add it" in carried.report()


def test_a_glance_may_have_only_a_directory_of_files(tmp_path):
    (tmp_path / "glance.conf.d").mkdir()
    files = [tmp_path / f"glance.conf.d/{name}.conf" for name in "ab"]
    for one in files:
        one.write_text("[DEFAULT]\nworkers = 1")
    (tmp_path / "policy.yaml").write_text("{}")
    for given in (tmp_path, files[0].parent, files[1]):
        carried = translate_config([given])
        assert (carried.read, carried.values["policy"]) == (files, {"file": "policy.yaml"})


@pytest.mark.parametrize(
    ("text", "later", "expected"),
    [("[image_format]\ndisk_formats = new\n[DEFAULT]\ndisk_formats = old", "", "new"),
     ("[image_format]\ndisk_formats = new", "[DEFAULT]\ndisk_formats = old", "old"),
     ("[DEFAULT]\na = 1\n[image_format]\ndisk_formats = $a${cors.b}$$a\\$a$1", "[CORS]\nb = ${a}2", "112$a$a$1")],
)  # fmt: skip
def test_deprecated_names_and_variables_mean_what_they_do_in_oslo(text, later, expected, tmp_path):
    carried = translate_config([written(tmp_path, text, {"glance.conf.d/a.conf": later})])
    assert carried.values["images"]["disk_formats"] == [expected]


def test_an_empty_file_is_refused_also_beside_that_for_imports(tmp_path):
    conf = written(tmp_path, "", {"glance-image-import.conf": BESIDE["glance-image-import.conf"]})
    assert "sets no option" in run_main(zonegw, "init", "--dry-run", "--from-glance", conf, status=2)


def test_the_delay_of_deletion_is_the_scrubbers(tmp_path):
    scrubber = {"glance-scrubber.conf": "[DEFAULT]\nscrub_time = 7200"}
    assert (
        translate_config([written(tmp_path, "[DEFAULT]\ndelayed_delete = 1", scrubber)]).values["deletion"]["delay_h"]
        == 2
    )


PASTE = """[composite:glance-api]
paste.composite_factory = glance.api:root_app_factory
/: api
[composite:api]
paste.composite_factory = glance.api:pipeline_factory
default = first
unused = other
[filter:first]
paste.filter_factory = """


@pytest.mark.parametrize(
    ("text", "beside", "named"),
    [*((f"[DEFAULT]\n{line}", {}, line.split()[0]) for line in (
        "allow_anonymous_access = yes", "admin_role = boss", "owner_is_tenant = False", "image_member_quota = 0",
        "image_location_quota = 0", "config_source = remote", "cert_file = /gone/a.pem", "policy_file = /gone/a.yaml",
        "policy_dirs = /gone/policy.d", "property_protection_file = /gone/a")),
     ("[image_format]\nvmdk_allowed_types =", {}, "vmdk_allowed_types"),
     ("[keystone_authtoken]\nadmin_user = glance", {}, "--keystone"),
     ("[image_import_opts]\nimage_import_plugins = [scan]", {}, "scan"),
     ("[paste_deploy]\nconfig_file = /gone/a.ini", {}, "config_file"),
     ("[paste_deploy]\nflavor = own", {"glance-api-paste.ini": f"{PASTE}a:b"}, "flavor"),
     ("[a]\nb = c", {"glance-api-paste.ini": f"{PASTE}site.allow_list:factory"}, "first"),
     ("[a]\nb = c", {"glance-api-paste.ini": f"{PASTE}glance.api.middleware.context:UnauthenticatedContext"}, "tokens"),
     ("[a]\nb = c", {"policy.yaml": "get_image: http://127.0.0.1:1/ask"}, "HTTP server"),
     ("[a]\nb = c", {"policy.d/a": "get_image: not rol:guest"}, "rol:guest"),
     ("[a]\nb = c", {"schema-image.json": '{"os_distro": {"type": "string", "enum": ["debian"]}}'}, "os_distro"),
     ("[a]\nb = c", {"schema-image.json": '{"properties": {}, "required": ["licence"]}'}, "licence")],
)  # fmt: skip
def test_what_changes_who_may_do_what_is_a_problem_and_stops_no_dry_run(text, beside, named, tmp_path):
    output = run_main(zonegw, "init", "--dry-run", "--json", "--from-glance", written(tmp_path, text, beside))
    (problem,) = json.loads(output)["problems"]
    assert named in problem


def test_a_problem_makes_the_exit_status_1_and_lost_protections_allow_nothing(token, file, tmp_path, monkeypatch):
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(b"password\n")))
    text = f"{PROTECTED}[glance_store]\nfilesystem_store_datadir = {tmp_path}\n"
    text += "[keystone_authtoken]\nservice_token_roles = a"
    arguments = ("--from-glance", written(tmp_path, text), "--keystone", "http://127.0.0.1:1/v3")
    assert "problem: [DEFAULT] property_prot" in run_main(zonegw, "init", "--join", token, *arguments)
    made = load(file)
    assert not made.protections.allows("read", Identity("alice", "demo", frozenset({"member"})), "a")
    assert made.auth.keystone.service_token_roles == ("a",)


def test_the_paste_file_overrides_options_and_switches_cors_off(tmp_path):
    paste = f"{PASTE}keystonemiddleware.auth_token:filter_factory\npassword = a$b"
    carried = translate_config([written(tmp_path, SAMPLE, {"glance-api-paste.ini": paste})])
    assert (carried.files["keystone-password"], carried.values.get("cors")) == (b"a$b", None)
    assert "[cors] allowed_origin" in carried.left_out


@pytest.mark.parametrize(("query", "port", "ca"), [("?ssl=0", "", None), ("", ":5672", "rabbit-ca.pem")])
def test_rabbitmq_is_reached_with_tls_only_if_glance_does_so(query, port, ca, tmp_path):
    text = f"[oslo_messaging_notifications]\ndriver = messaging\ntransport_url = rabbit://a:1@host/{query}\n"
    carried = translate_config(
        [written(tmp_path, f"{text}[oslo_messaging_rabbit]\nssl = 1\nssl_ca_file = ca", {"ca": "a"})]
    )
    assert carried.files["transport-url"].decode() == f"rabbit://a:1@host{port}/"
    assert carried.values["notifications"].get("ca_file") == ca


async def test_a_store_answers_under_its_old_name(tmp_path):
    stores = [{"name": name, "type": "filesystem", "directory": name, "aliases": [f"old.{name}"]} for name in "ab"]
    async with running(tmp_path, more=to_toml({"stores": stores})) as zone:
        image, headers = await zone.create(**FORMATS), OCTETS | {"X-Image-Meta-Store": "old.b"}
        assert await zone.status("PUT", f"{image['self']}/file", data=b"data", headers=headers) == 204
        assert (await zone.get(image["self"]))["stores"] == "fra.b"
        assert [await zone.status("DELETE", f"/v2/stores/old.{name}/{image['id']}") for name in "ab"] == [404, 403]


def test_the_guide_shows_what_would_be_carried_over(tmp_path):
    with Guide(tmp_path) as guide:
        written(guide.path("/etc/glance"), SAMPLE)
        assert 'pool = "fast"' in guide.run("glance-settings.md", "See what is carried over")
