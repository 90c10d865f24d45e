"""Configurations in the manner of deployment tools, with the real Glance as the witness of what they mean."""

import asyncio
import json
import re
import shutil
import subprocess
from functools import partial
from itertools import product
from pathlib import Path
from urllib.error import HTTPError

import pytest

from ops.dev import glance, setup
from raftreg.service.settings import to_toml
from tests.harness.gateway import FORMATS, running
from tests.harness.guide import Guide
from zonegw.access.identity import Identity, Scope
from zonegw.access.policy_defaults import DEFAULTS
from zonegw.cli.from_glance.translation import translate_config
from zonegw.config.gateway import _policy
from zonegw.errors import ConfigError
from zonegw.identity.static_tokens import create_token

HERE = Path(__file__).parent
TOOLS = ("kolla", "ansible", "helm", "charm", "devstack")
ROLES = ("_member_", "reader", "member,reader", "admin", "service", "publisher", "cacher")
QUESTIONS = list(product(ROLES, ("own", "other"), ("private", "public", "community")))


def laid_out(tool, root):
    """Write the files of a tool; returns its glance-api.conf."""
    parts = re.split(r"(?m)^--- (.*)\n", (HERE / f"glance/{tool}.txt").read_text())
    for name, text in zip(parts[1::2], parts[2::2], strict=True):
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
    return next(root.rglob("glance-api.conf"))


def written_out(carried, directory):
    for name, content in carried.files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_bytes(content)


@pytest.fixture(scope="module")
def witness(tmp_path_factory):
    base, directories = tmp_path_factory.mktemp("witness"), {}
    for tool in TOOLS:
        inside = shutil.copytree(laid_out(tool, base / tool / "files").parent, base / tool / ".glance")
        if tool == "kolla":  # as its config.json says
            (inside / "glance.conf.d").mkdir()
            shutil.move(inside / "glance-image-import.conf", inside / "glance.conf.d")
        directories[tool] = str(inside)
    questions = [
        ({"roles": roles.split(","), "project_id": "own"}, {"project_id": owner, "owner": owner, "visibility": seen})
        for roles, owner, seen in QUESTIONS
    ]
    done = subprocess.run(
        [setup.GLANCE.command("python"), HERE / "glance_reads.py"], capture_output=True, text=True, check=False,
        input=json.dumps({"directories": directories, "questions": questions}),
    )  # fmt: skip
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


def with_option(conf, section, name, text):
    (more := conf.parents[1] / "more.conf").write_text(f"[{section}]\n{name} = {text}\n")
    return translate_config([conf, more])


def is_accounted_for(conf, section, name, value, kind):
    """Whether an option is listed, or another value of it gives the gateway another configuration."""
    before = translate_config([conf])
    numbers = [value - 1, 1 << 21] if isinstance(value, int) and value > 0 else [7, 0]
    for other in [not value] if kind == "Boolean" else [*numbers, "a:b", "[1]", "policies", "virtual", "/other"]:
        try:
            after = with_option(conf, section, name, other)
        except ConfigError:
            continue
        is_listed = any(key.lower().partition(":")[0] == f"[{section}] {name}".lower() for key in after.left_out)
        if is_listed or (after.values, after.files) != (before.values, before.files):
            return True
    return False


def as_text(value):
    if isinstance(value, dict):
        return ",".join(f"{name}:{to}" for name, to in value.items())
    return ",".join(map(str, value)) if isinstance(value, list) else str(value).replace("$", "$$")


@pytest.mark.needs("glance")
@pytest.mark.parametrize("tool", TOOLS)
def test_each_option_that_glance_reads_is_carried_over_with_its_value_or_listed(tool, witness, tmp_path):
    conf, options = laid_out(tool, tmp_path / "files"), witness["sites"][tool]["options"]
    carried = translate_config([conf])
    assert len(options) > 15
    assert "SECRET" not in carried.report() + to_toml(carried.values)
    lost = [
        (section, name) for section, name, value in options
        if not is_accounted_for(conf, section, name, value, "Boolean" if isinstance(value, bool) else "")
    ]  # fmt: skip
    # One setting stands for both options that show locations.
    assert lost == ([("DEFAULT", "show_multiple_locations")] if tool == "ansible" else [])
    # The values as Glance has them, in one file that overrides all others, change nothing.
    again = tmp_path / "again.conf"
    again.write_text("".join(f"[{section}]\n{name} = {as_text(value)}\n" for section, name, value in options))
    flat = translate_config([conf, again])
    assert flat.values == carried.values
    assert set(flat.files.values()) == set(carried.files.values())
    # An option is listed under the name in the file, which may be a deprecated one.
    assert set(flat.left_out) - set(carried.left_out) <= {"[keystone_authtoken] cache_security_strategy"}


@pytest.mark.release
@pytest.mark.needs("glance")
def test_no_option_that_glance_knows_vanishes(witness, tmp_path):
    (conf := tmp_path / "glance/glance-api.conf").parent.mkdir()
    conf.write_text("[keystone_authtoken]\nauth_url = http://a\nusername = a\npassword = a\nproject_name = a\n")
    assert len(witness["known"]) > 400
    lost = [
        (section, name) for section, name, *more in witness["known"] if not is_accounted_for(conf, section, name, *more)
    ]
    assert not lost, lost


@pytest.mark.needs("glance")
@pytest.mark.parametrize("tool", TOOLS)
def test_the_translated_policy_decides_as_glances(tool, witness, tmp_path):
    written_out(carried := translate_config([laid_out(tool, tmp_path / "files")]), tmp_path)
    policy, theirs = _policy(carried.values.get("policy", {}), "policy", tmp_path), witness["sites"][tool]["decisions"]
    for action in DEFAULTS.keys() - {"operate_zone", "copy_image_for_clones"}:
        for (roles, owner, visibility), allowed in zip(QUESTIONS, theirs[action], strict=True):
            who = Identity("user", "own", frozenset(roles.split(",")), scope=Scope())
            image = {"owner": owner, "visibility": visibility, "members": {}}
            assert policy.allows(action, who, image) == allowed, (action, roles, owner, visibility)


def use(ask):
    """The outcomes of requests by users who have only the role `_member_`. `ask` takes the user first."""
    outcomes = []

    def tried(user, method, path, body=None):
        try:
            ask(user, method, path, body)
        except HTTPError as error:
            return outcomes.append((user, method, path, error.code))
        return outcomes.append((user, method, path, "done"))

    for number, visibility in enumerate(("private", "shared", "community", "public")):
        image = f"images/{(uuid := f'00000000-0000-4000-8000-00000000000{number}')}"
        ask("root", "POST", "images", {"id": uuid, "owner": "owner", "visibility": visibility, **FORMATS})
        for request in (
            ("PUT", f"{image}/file", b"data"), ("POST", f"{image}/members", {"member": "guest"}), ("GET", image),
            ("GET", f"{image}/file"), ("PUT", f"{image}/members/guest", {"status": "accepted"}),
            *(("PATCH", image, [{"op": "add", "path": f"/{name}", "value": "a"}]) for name in ("name", "x_a", "b")),
            ("PUT", f"{image}/tags/t"), *(("POST", f"{image}/actions/{way}activate") for way in ("de", "re")),
            ("POST", "images", {"visibility": visibility}), ("POST", "images", {"owner": "root"}), ("GET", "images"),
            ("DELETE", f"{image}/members/guest"), ("DELETE", image),
        ):  # fmt: skip
            for user in ("stranger", "guest", "owner"):
                tried(user, *request)
    for visibility in ("private", "public"):
        ask("root", "POST", "metadefs/namespaces", {"namespace": visibility, "visibility": visibility})
        for method in ("GET", "DELETE"):
            tried("guest", method, f"metadefs/namespaces/{visibility}")
    return outcomes


@pytest.mark.release
@pytest.mark.needs("glance")
@pytest.mark.timeout(400)
async def test_with_the_earlier_defaults_users_can_do_what_they_could_in_glance(tmp_path, cluster):
    roles = {"root": "admin", "owner": "_member_", "guest": "_member_", "stranger": "_member_"}
    (protections := tmp_path / "protections").write_text(
        "[DEFAULT]\nread = @\nupdate = @\ndelete = @\n[^x_]\ncreate = admin\n[.*]\ncreate = _member_\n"
    )
    settings = {"oslo_policy": {"enforce_new_defaults": False}, "DEFAULT": {"property_protection_file": protections}}

    def use_glance():
        with glance.glance(tmp_path, settings=settings) as server:
            (server.directory / "policy.d").mkdir()
            (server.directory / "policy.d/own.yaml").write_text("communitize_image: role:admin")
            outcomes = use(lambda user, *request: server.ask(*request, token=f"{user}:{user}:{roles[user]}"))
            return outcomes, translate_config([server.conf])

    theirs, carried = await asyncio.to_thread(use_glance)
    written_out(carried, tmp_path / "fra")
    more = to_toml({name: carried.values[name] for name in ("policy", "property_protections")})
    async with running(tmp_path / "fra", registry=cluster, more=more) as zone:
        file = zone.gateway.config.auth.tokens_file
        tokens = {user: create_token(file, user=user, project=user, roles=[role]) for user, role in roles.items()}
        await zone.drained()
        ask = partial(glance.ask, zone.url)
        ours = await asyncio.to_thread(use, lambda user, *request: ask(tokens[user], *request))
    assert {outcome for *_, outcome in theirs} >= {"done", 403, 404}
    assert [(one, other[-1]) for one, other in zip(ours, theirs, strict=True) if one != other] == []


@pytest.mark.parametrize("tool", TOOLS)
def test_usual_configurations_have_no_problem_but_the_scope_of_tokens(tool, tmp_path):
    problems = translate_config([laid_out(tool, tmp_path)]).problems
    assert [text.partition(":")[0] for text in problems] == (["[oslo_policy] enforce_scope"] if tool == "charm" else [])


def test_the_files_of_a_container_are_found_and_copied(tmp_path):
    kolla, ansible, helm = (translate_config([laid_out(tool, tmp_path / tool)]) for tool in TOOLS[:3])
    assert kolla.values["property_protections"][0]["pattern"] == "^x_"
    assert kolla.files[kolla.values["images"]["tls_cert"]] == b"certificate\n"
    for site in (kolla, helm):
        store = site.values["stores"][-1]
        assert (site.files[store["ceph_conf"]][:8], site.files[store["keyring_file"]]) == (b"[global]", b"SECRET\n")
    rabbit = ansible.values["notifications"]
    assert (rabbit["tls"], rabbit["quorum_delivery_limit"], ansible.files[rabbit["ca_file"]]) == (
        True,
        5,
        b"authority\n",
    )
    assert ansible.files[rabbit["transport_url_file"]].endswith(b"/glance")
    assert (helm.values["images"]["v1"], helm.files[helm.values["policy"]["file"]]) == (False, b"{}\n")


@pytest.mark.slow
def test_the_guide_reads_a_glance_in_a_container(tmp_path):
    with Guide(tmp_path) as guide:
        laid_out("kolla", guide.path("/etc").parent)
        output = guide.run("glance-settings.md", "Glance in a container")
    assert "mirror.example" in output
    assert "problem:" not in output
