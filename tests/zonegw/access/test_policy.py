"""Who may do what: visibility, the table of actions with its overrides, property protections."""

from pathlib import Path
from typing import Any, cast

import pytest

from tests.harness.gateway import running
from zonegw.access import visibility
from zonegw.access.identity import Identity
from zonegw.access.policy import DEFAULTS, Policy
from zonegw.access.property_protection import OPERATIONS, PropertyProtections
from zonegw.errors import ConfigError, Forbidden
from zonegw.identity.static_tokens import create_token, with_implied
from zonegw.records import Access, MemberStatus

OWNER = Identity("o", "mine", with_implied(["member"]))
READER = Identity("r", "mine", frozenset({"reader"}))
OTHER_ROLE = Identity("l", "mine", frozenset({"reader", "load-balancer_observer"}))
MEMBER = Identity("m", "friend", with_implied(["member"]))
STRANGER = Identity("s", "other", with_implied(["member"]))
SERVICE = Identity("svc", "service", frozenset({"service"}))
ADMIN = Identity("a", "admin", with_implied(["admin"]))
EVERYONE = (OWNER, READER, OTHER_ROLE, MEMBER, STRANGER, SERVICE, ADMIN)


def image(visibility: str = "shared", **more: object) -> Access:
    friend = {"status": "pending", "can_share": False, "created_at": 1, "updated_at": 1}
    return cast("Access", {"owner": "mine", "visibility": visibility, "members": {"friend": friend}, **more})


@pytest.mark.parametrize(
    ("kind", "seers"),
    [
        ("private", {OWNER, READER, ADMIN}),
        ("shared", {OWNER, READER, ADMIN, MEMBER}),
        ("community", {OWNER, READER, ADMIN, MEMBER, STRANGER, SERVICE}),
        ("public", {OWNER, READER, ADMIN, MEMBER, STRANGER, SERVICE}),
    ],
)
def test_visibility_decides_who_sees_an_image(kind: str, seers: set[Identity]) -> None:
    everyone = (OWNER, READER, ADMIN, MEMBER, STRANGER, SERVICE)
    assert {who for who in everyone if visibility.may_see(who, image(kind))} == seers


@pytest.mark.parametrize("status", visibility.MEMBER_STATUSES)
def test_a_member_sees_a_shared_image_in_any_status(status: MemberStatus) -> None:
    shared = image()
    shared["members"]["friend"]["status"] = status
    assert visibility.may_see(MEMBER, shared)


@pytest.mark.parametrize(
    ("action", "allowed"),
    [
        ("modify_image", {OWNER, ADMIN}),
        ("delete_image", {OWNER, ADMIN}),
        ("upload_image", {OWNER, ADMIN}),
        ("deactivate", {OWNER, ADMIN}),
        ("add_member", {OWNER, ADMIN}),
        ("get_members", {OWNER, READER, OTHER_ROLE, MEMBER, ADMIN}),
        ("modify_member", {MEMBER, ADMIN}),
        ("publicize_image", {ADMIN}),
        ("copy_image", {ADMIN}),
        ("delete_image_location", {ADMIN}),
        ("tasks_api_access", {ADMIN}),
        ("stores_info_detail", {SERVICE, ADMIN}),
        ("get_image", {OWNER, READER, OTHER_ROLE, MEMBER, STRANGER, ADMIN}),
        ("download_image", {OWNER, MEMBER, STRANGER, ADMIN}),
    ],
)
def test_the_default_policy_is_that_of_glance(action: str, allowed: set[Identity]) -> None:
    assert {who for who in EVERYONE if Policy().allows(action, who, image())} == allowed


def test_only_members_create_images() -> None:
    assert {who for who in EVERYONE if Policy().allows("add_image", who)} == {OWNER, MEMBER, STRANGER, ADMIN}


def test_an_override_changes_only_its_action() -> None:
    policy = Policy({
        "publicize_image": "role:publisher and project_id:%(project_id)s or role:admin", "delete_image": "!",
    })  # fmt: skip
    publisher = Identity("p", "mine", frozenset({"member", "publisher"}))
    assert policy.allows("publicize_image", publisher, image())
    assert not policy.allows("publicize_image", publisher, image(owner="other"))
    assert not policy.allows("delete_image", ADMIN, image())
    assert policy.allows("modify_image", OWNER, image())
    with pytest.raises(Forbidden, match="delete_image"):
        policy.require("delete_image", OWNER, image())


def test_rules_see_attributes_and_properties_of_the_image() -> None:
    policy = Policy({"delete_image": "'cirros':%(name)s", "modify_image": "user_id:%(made_by)s"})
    assert policy.allows("delete_image", OWNER, image(name="cirros", properties={}))
    assert not policy.allows("delete_image", OWNER, image(name="debian", properties={}))
    assert policy.allows("modify_image", OWNER, image(properties={"made_by": "o"}))
    assert not policy.allows("modify_image", OWNER, image(properties={"made_by": "x"}))
    assert not policy.allows("modify_image", OWNER, image(properties={}))


def test_the_policy_file_of_a_glance_works_as_it_is(tmp_path: Path) -> None:
    file = tmp_path / "policy.yaml"
    file.write_text("""
# a comment, as oslopolicy-sample-generator writes them
"context_is_admin": "role:cloud_admin"
"image_keeper": "role:keeper and project_id:%(owner)s"
"delete_image": "rule:context_is_admin or rule:image_keeper"
"add_metadef_namespace": "rule:metadef_admin"
""")
    policy = Policy({"upload_image": "rule:image_keeper"}, file)
    keeper = Identity("k", "mine", frozenset({"keeper", "reader"}))
    cloud_admin = policy.resolve_admin(Identity("c", "x", frozenset({"cloud_admin"})))
    assert {who for who in (*EVERYONE, keeper, cloud_admin) if policy.allows("delete_image", who, image())} == {
        keeper, cloud_admin,
    }  # fmt: skip
    assert policy.allows("upload_image", keeper, image())
    assert cloud_admin.is_admin
    assert not policy.resolve_admin(ADMIN).is_admin


@pytest.mark.parametrize(
    ("overrides", "said"),
    [
        ({"fly": "role:admin"}, "policy.fly is an unknown action"),
        ({"add_image": "root"}, "is not a valid oslo.policy rule"),
        ({"add_image": "role:admin or"}, "is not a valid oslo.policy rule"),
        ({"add_image": ["role:admin"]}, "must be a rule"),
        ({"add_image": "http://policy.example/check"}, "HTTP server"),
    ],
)
def test_an_invalid_policy_rule_is_refused_at_start(overrides: dict[str, object], said: str) -> None:
    with pytest.raises(ConfigError, match=said):
        Policy(overrides)


@pytest.mark.parametrize("text", ["a: [", "- a", "7"])
def test_an_invalid_policy_file_is_refused_at_start(tmp_path: Path, text: str) -> None:
    (tmp_path / "policy.yaml").write_text(text)
    with pytest.raises(ConfigError, match=r"policy\.file"):
        Policy(None, tmp_path / "policy.yaml")
    with pytest.raises(ConfigError, match=r"policy\.file"):
        Policy(None, tmp_path / "missing.yaml")


def test_every_action_has_a_rule_that_can_be_asked_without_an_image() -> None:
    for action in DEFAULTS:
        Policy().allows(action, OWNER)


def protections(*rows: tuple[str, dict[str, list[str]]]) -> PropertyProtections:
    nobody = {operation: ["!"] for operation in OPERATIONS}
    return PropertyProtections([{"pattern": pattern, **nobody, **roles} for pattern, roles in rows])


def test_the_first_matching_pattern_decides_and_an_unmatched_property_is_closed() -> None:
    free = {operation: ["@"] for operation in OPERATIONS}
    rules = protections(("x_secret", {"read": ["admin"]}), ("x_.*", free))
    assert not rules.allows("read", OWNER, "x_secret")
    assert rules.allows("read", ADMIN, "x_secret")
    assert rules.allows("update", OWNER, "x_open")
    assert not rules.allows("read", ADMIN, "y")
    assert rules.readable(OWNER, {"x_secret": "1", "x_open": "2", "y": "3"}) == {"x_open": "2"}


@pytest.mark.parametrize(
    ("pattern", "protected"),
    [
        ("billing", {"billing", "billing_code", "x_billing", "x\nbilling"}),
        ("^billing", {"billing", "billing_code"}),
        ("billing$", {"billing", "x_billing", "x\nbilling"}),
        ("^billing$", {"billing"}),
    ],
)
def test_a_pattern_matches_anywhere_in_a_name_unless_it_is_anchored(pattern: str, protected: set[str]) -> None:
    rules = protections((pattern, {}), (".*", {operation: ["@"] for operation in OPERATIONS}))
    names = ("billing", "billing_code", "x_billing", "x\nbilling", "other")
    for operation in OPERATIONS:
        assert {name for name in names if not rules.allows(operation, OWNER, name)} == protected


def test_writing_is_a_creation_or_an_update_and_each_has_its_roles() -> None:
    rules = protections(("billing", {"create": ["admin"], "update": ["member"], "delete": ["admin"], "read": ["@"]}))
    assert rules.first_forbidden(OWNER, (), ["billing"], ()) == "billing"
    assert rules.first_forbidden(OWNER, ["billing"], ["billing"], ()) == ""
    assert rules.first_forbidden(OWNER, ["billing"], (), ["billing"]) == "billing"
    assert rules.first_forbidden(ADMIN, (), ["billing"], ()) == ""


def test_without_protections_all_properties_are_open() -> None:
    properties = {"a": "b"}
    assert PropertyProtections().readable(OWNER, properties) is properties
    assert PropertyProtections().first_forbidden(OWNER, (), ["a"], ["b"]) == ""


@pytest.mark.parametrize(
    ("rows", "said"),
    [
        ({"pattern": ".*"}, "tables"),
        ([{"pattern": ".*"}], "needs exactly the keys pattern"),
        ([{"pattern": "(", **{operation: ["@"] for operation in OPERATIONS}}], "not a regular expression"),
        ([{"pattern": ".*", **dict.fromkeys(OPERATIONS, "@")}], "must be a list"),
    ],
)
def test_an_invalid_property_protection_is_refused_at_start(rows: object, said: str) -> None:
    with pytest.raises(ConfigError, match=said):
        PropertyProtections(rows)


@pytest.mark.parametrize("rule", ["rule:admin_or_owner", "role:member or rule:delete_image"])
def test_a_rule_that_refers_to_none_or_to_itself_is_refused(rule: str) -> None:
    """oslo.policy would allow everybody."""
    with pytest.raises(ConfigError, match="delete_image"):
        Policy({"delete_image": rule})


async def test_the_api_asks_the_policy(tmp_path: Path) -> None:
    """As Glance does by default: readers change nothing, and members neither copy images nor see tasks."""
    async with running(tmp_path, more="[policy]\n") as zone:
        path = tmp_path / "tokens.json"
        zone.tokens["reader"] = create_token(path, user="reader", project="demo", roles=["reader"])
        image = await zone.create_active(b"x" * 10, name="n")
        copy = {"json": {"method": {"name": "copy-image"}, "stores": ["ams"]}}
        asked: list[tuple[str, str, str, dict[str, Any], int]] = [
            ("reader", "GET", image["self"], {}, 200),
            ("reader", "POST", "/v2/images", {"json": {"name": "n"}}, 403),
            ("reader", "GET", f"{image['self']}/file", {}, 403),
            ("reader", "DELETE", image["self"], {}, 403),
            ("alice", "POST", f"{image['self']}/import", copy, 403),
            ("alice", "DELETE", f"/v2/stores/fra/{image['id']}", {}, 403),
            ("alice", "GET", "/v2/tasks", {}, 403),
        ]  # fmt: skip
        for user, method, target, options, wanted in asked:
            assert await zone.status(method, target, user=user, **options) == wanted, (user, method, target)


def test_an_administrator_of_an_earlier_policy_is_none_under_the_present_one():
    earlier = Policy({"context_is_admin": "role:member"}).resolve_admin(OWNER)
    assert earlier.is_admin
    assert not Policy().resolve_admin(earlier).is_admin
