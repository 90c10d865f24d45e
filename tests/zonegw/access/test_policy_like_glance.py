"""A policy decides as oslo.policy does when it loads the files itself and gets Glance's credentials and targets."""

import json
import random

import msgspec
import pytest
import yaml
from oslo_config import cfg
from oslo_context.context import RequestContext
from oslo_policy import policy as oslo

from raftreg.service import mistakes
from tests.harness.gateway import running
from tests.harness.keystone.scripted import EXPIRES, Keystone, serving, status
from zonegw.access.identity import Identity, Scope, Service
from zonegw.access.policy import DEFAULTS, Policy

ACTIONS = ("get_image", "download_image", "delete_image", "modify_member")
FIELDS = {
    "uuid": ("a", "b"), "owner": ("a", "b", None), "visibility": ("public", "shared", "private"), "name": ("a", None),
    "status": ("active", "queued"), "protected": (True, False), "os_hidden": (True, False), "min_ram": (0, 1),
    "min_disk": (0, 1), "size": (1, None), "virtual_size": (1, None), "checksum": ("a", None),
    "os_hash_algo": ("a", None), "os_hash_value": ("b", None), "disk_format": ("raw", None),
    "container_format": ("bare", None),
}  # fmt: skip
# `version` is also the name of a field that only a gateway has.
PROPERTIES = ("licence", "version")
CREDENTIALS = [name for name in RequestContext(overwrite=False).to_policy_values() if name != "is_admin_project"]
NAMES = ("id", "image_id", "project_id", "owner", "member_id", "member", "name", *PROPERTIES)


def a_term(chance):
    field = chance.choice([name for name in FIELDS if name != "uuid"])
    return chance.choice([
        f"{chance.choice(CREDENTIALS)}:{chance.choice(['a', 'b', 'None'])}",
        f"{chance.choice([*CREDENTIALS, 'role', repr('a')])}:%({chance.choice(NAMES)})s",
        f"{chance.choice(FIELDS[field])!r}:%({field})s",
        chance.choice(["role:A", "role:member", "is_admin_project:True", "rule:context_is_admin", "@", "!"]),
    ])  # fmt: skip


def a_rule(chance, depth=2):
    if not depth or chance.random() < 0.3:
        return chance.choice(["", "not "]) + a_term(chance)
    joined = f"{a_rule(chance, depth - 1)} {chance.choice(['and', 'or'])} {a_rule(chance, depth - 1)}"
    return chance.choice([joined, f"( {joined} )", f"not ( {joined} )"])


def write_files(chance, directory):
    (directory / "policy.d" / "old").mkdir(parents=True)
    for name in ("policy.yaml", "policy.d/9.json", "policy.d/10", "policy.d/.hidden", "policy.d/old/a.yaml"):
        forms = [a_rule(chance), a_rule(chance), "not rule:own", [[a_term(chance), a_term(chance)], a_term(chance)]]
        rules = {action: chance.choice(forms) for action in chance.sample(ACTIONS, 2)}
        rules |= {"own": a_rule(chance), "deactivate": "rule:own"}
        (directory / name).write_text(chance.choice([json.dumps, yaml.safe_dump])(rules))


def a_client(chance):
    """The identity, and the headers that Keystone's middleware gives Glance for it."""
    headers, parties, is_admin_project = {}, [], chance.random() < 0.5
    for prefix in ("HTTP_X_", "HTTP_X_SERVICE_")[: chance.randint(1, 2)]:
        user, project, *domains = values = chance.choices("ab", k=4)
        roles = chance.sample(["a", "b", "member", "reader", "admin"], 2)
        names = ("USER_ID", "PROJECT_ID", "USER_DOMAIN_ID", "PROJECT_DOMAIN_ID", "ROLES")
        headers |= {prefix + name: value for name, value in zip(names, [*values, ",".join(roles)], strict=True)}
        parties.append(Service(user, project, frozenset(roles), Scope(*domains, is_admin_project)))
    own, service, *_ = [*parties, None]
    who = Identity(own.user, own.project, own.roles, scope=own.scope, service=service)
    return who, headers | {"HTTP_X_IS_ADMIN_PROJECT": str(is_admin_project)}


def an_image(chance):
    image = {name: chance.choice(values) for name, values in FIELDS.items()}
    return image | {"version": 1, "members": {"a": {}, "b": {}}, "properties": {chance.choice(PROPERTIES): "a"}}


def target_in_glance(image, project):
    member = project if image["visibility"] == "shared" and image["owner"] != project else None
    others = {"id": image["uuid"], "image_id": image["uuid"], "project_id": image["owner"]}
    return (
        image["properties"] | {name: image[name] for name in FIELDS} | others | {"member": member, "member_id": member}
    )


@pytest.mark.parametrize("seed", [*range(4), *(pytest.param(n, marks=pytest.mark.slow) for n in range(4, 40))])
def test_generated_rules_decide_as_in_oslo_policy(tmp_path, seed):
    chance = random.Random(seed)
    write_files(chance, tmp_path)
    options = cfg.ConfigOpts()
    options(["--config-dir", str(tmp_path)], default_config_files=[])
    theirs = oslo.Enforcer(options)
    theirs.register_defaults([oslo.RuleDefault(name, DEFAULTS[name]) for name in (*ACTIONS, "context_is_admin")])
    with mistakes.collected() as warnings:
        ours = Policy(None, tmp_path / "policy.yaml")
    assert warnings == []
    for _ in range(12):
        (who, headers), image = a_client(chance), an_image(chance)
        context, target = RequestContext.from_environ(headers, overwrite=False), target_in_glance(image, who.project)
        for action in ACTIONS:
            assert ours.allows(action, who, image) == theirs.enforce(action, target, context), theirs.rules[action]


async def test_rules_see_what_keystone_says_about_both_tokens(tmp_path):
    keystone = Keystone()
    for name, role, more in (
        ("trial", "member", {"is_admin_project": False}),
        ("paid", "member", {}),
        ("nova", "Mover", {}),
    ):
        thing = {"id": name, "domain": {"id": name}}
        token = {"user": thing, "project": thing, "expires_at": EXPIRES, "roles": [{"name": role}], **more}
        keystone.tokens[name] = (200, json.dumps({"token": token}))
    rules = """[policy]
get_images = "not project_domain_id:trial or (service_roles:Mover and service_user_domain_id:nova)"
add_image = "is_admin_project:True"
"""
    async with serving(tmp_path, keystone, rules) as zone:
        shown = [("paid", None), ("trial", None), ("trial", "nova"), ("trial", "paid")]
        assert [await status(zone, *tokens) for tokens in shown] == [200, 403, 200, 403]
        assert [await status(zone, token, method="POST", json={}) for token in ("paid", "trial")] == [201, 403]


async def test_requests_ask_the_rules_that_glance_asks(tmp_path):
    rules = """[policy]
get_image = "not 'hidden':%(name)s"
get_member = "!"
communitize_image = "'private':%(visibility)s"
"""
    async with running(tmp_path, more=rules) as zone:
        hidden, shared = await zone.create(name="hidden"), await zone.create()
        assert await zone.status("GET", hidden["self"]) == 404
        added = [await zone.status("POST", f"{one['self']}/members", json={"member": "p"}) for one in (hidden, shared)]
        assert added == [404, 200]
        assert (await zone.get(f"{shared['self']}/members"))["members"] == []
        for value, answer in (("community", 403), ("private", 200), ("community", 200)):
            assert await zone.patch(shared, {"op": "replace", "path": "/visibility", "value": value}) == answer


def test_an_identity_survives_forwarding_and_an_unknown_domain_grants_nothing():
    roles = frozenset({"member"})
    new = Identity("u", "p", roles, scope=Scope("d", "d"), service=Service("s", "s", roles, Scope()))
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(new), type=Identity) == new
    old = Identity("u", "p", roles)  # from a stored validation without a scope
    policy = Policy({"get_images": "not project_domain_id:trial"})
    assert [policy.allows("get_images", who) for who in (new, old)] == [True, False]
    assert policy.allows("add_image", old)


def test_the_earlier_defaults_follow_the_rule_default_and_yield_to_written_rules():
    who = Identity("u", "p", frozenset({"_member_"}))
    written = ({}, {"default": "role:admin"}, {"get_images": "role:reader"})
    assert [Policy(one, enforce_new_defaults=False).allows("get_images", who) for one in written] == [
        True,
        False,
        False,
    ]


def test_a_reload_forgets_earlier_decisions():
    policy, who = Policy(), Identity("u", "p", frozenset({"admin"}))
    targets = (None, {"owner": "p", "visibility": "shared", "members": {}})
    assert all(policy.allows("publicize_image", who, target) for target in targets)
    policy.reload(Policy({"context_is_admin": "role:root"}))
    assert not any(policy.allows("publicize_image", who, target) for target in targets)
    assert not policy.resolve_admin(who).is_admin
