"""Each credential, field and kind of check means what it means in the real Glance, or the conversion reports it."""

from __future__ import annotations

import json
import re
import subprocess
from itertools import product
from pathlib import Path
from typing import Any

import pytest

from ops.dev import setup
from raftreg.service import mistakes
from tests.harness.gateway import PATCH_TYPE, running
from zonegw.access import policy_values
from zonegw.access.identity import Identity, Scope, Service
from zonegw.access.policy import Policy
from zonegw.cli.from_glance.policy_differences import policy_problems
from zonegw.cli.from_glance.translation import translate_config

# One action for each kind of target.
ACTIONS = ("context_is_admin", "add_image", "tasks_api_access", "get_metadef_namespace", "download_image")
ADMIN = Identity("a", "a", frozenset({"admin"}), scope=Scope("a", "a"))
NOVA = Service("a", "a", frozenset({"service"}), Scope("a", "a", is_admin_project=False))
TENANT = Identity("b", "b", frozenset({"a"}), service_roles=NOVA.roles, scope=Scope("b", "b", False), service=NOVA)
OPTIONAL = ("name", "checksum", "os_hash_algo", "os_hash_value", "disk_format", "container_format")
IMAGE: dict[str, Any] = {
    **dict.fromkeys(("uuid", "owner", "home_zone", *OPTIONAL), "a"),
    **dict.fromkeys(("number", "size", "virtual_size", "min_disk", "min_ram"), 1),
    "status": "active", "visibility": "shared", "protected": True, "os_hidden": False, "created_at": 0, "updated_at": 0,
    "tags": ["a"], "members": {"b": {}}, "properties": {"licence": "a"},
}  # fmt: skip
IMAGES = [IMAGE, IMAGE | dict.fromkeys(OPTIONAL) | {"owner": "b", "visibility": "public", "tags": [], "properties": {}}]
KNOWN_DIFFERENCES = re.compile(
    r"%\((locations|extra_properties|roles|is_admin|read_only|show_deleted|auth_token|global_request_id|resource_uuid"
    r"|service_catalog)\)s|service_roles:Service"
)
OTHER_KINDS = (
    "@", "!", "role:ADMIN", "role:%(name)s", "rule:service_api", "rule:unknown", "system:all", "system:None", "user:a",
    "token.project.id:a", "roles:admin", "service_roles:service", "service_roles:Service", "'set()':%(tags)s",
    "{'a'}:%(tags)s", "[]:%(locations)s", "{}:%(extra_properties)s", "['admin']:%(roles)s",
)  # fmt: skip


def headers_of(who: Identity) -> dict[str, str]:
    """Return the headers with which Keystone's middleware describes the client to Glance."""
    headers = {"X-Is-Admin-Project": str(who.scope.is_admin_project)}
    for prefix, party in (("X", who), ("X-Service", who.service)):
        if party is not None:
            headers |= {
                f"{prefix}-User-Id": party.user,
                f"{prefix}-Project-Id": party.project,
                f"{prefix}-User-Domain-Id": party.scope.user_domain_id,
                f"{prefix}-Project-Domain-Id": party.scope.project_domain_id,
                f"{prefix}-Roles": ",".join(party.roles),
            }
    return headers


def ask_glance(*arguments: str, **asked: Any) -> Any:
    command = [setup.GLANCE.command("python"), Path(__file__).with_name("glance_decides.py"), *arguments]
    done = subprocess.run(command, input=json.dumps(asked), capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


def all_terms() -> list[str]:
    """Return terms on every name that Glance or a gateway knows."""
    names = ask_glance()
    credentials = sorted({*names["credentials"], *policy_values.CREDENTIALS})
    fields = sorted({*names["fields"], *policy_values.ATTRIBUTES, "licence"})
    return [
        *(f"{name}:{value}" for name in credentials for value in ("a", "None", "True")),
        *(f"{value}:%({name})s" for name in fields for value in ("'a'", "None", "1", "False")),
        *OTHER_KINDS,
    ]


@pytest.mark.slow
@pytest.mark.needs("glance")
def test_a_rule_decides_as_in_glance_or_is_a_problem_of_the_conversion(tmp_path: Path) -> None:
    rules = all_terms()
    clients = [ADMIN, TENANT]
    in_glance = ask_glance("decide", rules=rules, actions=ACTIONS, clients=[*map(headers_of, clients)], images=IMAGES)
    file = tmp_path / "policy.yaml"
    unreported, more_generous, different = [], [], set()
    for rule, theirs in zip(rules, in_glance, strict=True):
        file.write_text(json.dumps(dict.fromkeys(ACTIONS, rule)))
        try:
            with mistakes.collected():
                policy = Policy(None, file)
        except mistakes.ConfigError:
            assert policy_problems(file, [], [], enforce_new_defaults=False), rule
            continue
        for action in ACTIONS:
            has_target = action not in ("context_is_admin", "tasks_api_access")
            ours = [
                policy.allows(action, who, image if has_target else None) for who, image in product(clients, IMAGES)
            ]
            if ours == theirs[action]:
                continue
            different.add(rule)
            problems = policy_problems(file, [], [], enforce_new_defaults=False)
            if not any(action in problem or " more: " in problem for problem in problems if "other pro" not in problem):
                unreported.append((rule, action))
            if any(allowed > wanted for allowed, wanted in zip(ours, theirs[action], strict=True)):
                more_generous.append(rule)
    assert unreported == []
    assert set(more_generous) == {"service_roles:Service"}  # Keystone has no two roles that differ only in case
    assert "is_admin:True" not in different
    assert [rule for rule in different if not KNOWN_DIFFERENCES.search(rule)] == []


@pytest.mark.parametrize("term", ["is_admin:True", "tenant:a", "project_id:%(tenant)s", "'a':%(home_zone)s"])
def test_only_rules_in_the_configuration_use_what_glance_lacks(tmp_path: Path, term: str) -> None:
    file = tmp_path / "policy.yaml"
    file.write_text(
        json.dumps({"delete_image": term, "modify_image": f"not {term}", "upload_image": "rule:deactivate"})
    )
    with mistakes.collected() as warnings:
        policy = Policy({"deactivate": term, "reactivate": "rule:delete_image"}, file)
    actions = ("deactivate", "upload_image", "delete_image", "modify_image", "reactivate")
    assert [policy.allows(action, ADMIN, IMAGE) for action in actions] == [True, True, False, False, False]
    assert [term in warning for warning in warnings] == [True, True]


PROTECTED = "[^licence$]\ncreate = admin\nread = admin\nupdate = admin\ndelete = admin\n[.*]\n" + "".join(
    f"{operation} = @\n" for operation in ("create", "read", "update", "delete")
)


@pytest.mark.parametrize(
    ("policy", "named"),
    [
        ({"delete_image": "is_admin:True or role:curator"}, "is_admin"),
        ({"download_image": "'free':%(licence)s"}, "%(licence)s"),
        ({"metadef_admin": "role:curator"}, "modify_metadef_namespace"),
        ({"add_member": "role:member"}, "add_member"),
        ({"download_image": "'free':%(edition)s", "delete_image": "role:curator"}, None),
        ({"context_is_admin": "role:curator", "metadef_admin": "role:curator"}, None),
    ],
)
def test_the_conversion_reports_only_real_differences(
    tmp_path: Path, policy: dict[str, str], named: str | None
) -> None:
    (tmp_path / "policy.yaml").write_text(json.dumps(policy))
    (tmp_path / "protections").write_text(PROTECTED)
    (tmp_path / "glance-api.conf").write_text("[DEFAULT]\nadmin_role =\nproperty_protection_file = protections\n")
    problems = translate_config([tmp_path / "glance-api.conf"]).problems
    assert [named in problem for problem in problems] == ([True] if named else []), problems


async def test_a_written_rule_for_set_image_location_is_enforced(tmp_path: Path) -> None:
    async with running(tmp_path, more='[policy]\nset_image_location = "role:admin"') as zone:
        image = await zone.create()
        body = [
            {"op": "add", "path": "/locations/-", "value": {"url": "rbd://cluster/pool/image/snap", "metadata": {}}}
        ]
        patch = {"json": body, "headers": {"Content-Type": PATCH_TYPE}}
        assert await zone.status("PATCH", image["self"], **patch) == 403
        assert await zone.status("PATCH", image["self"], user="root", **patch) == 400  # the zone has no Ceph
