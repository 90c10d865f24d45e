"""Finds the rules of a Glance policy that may decide differently at a gateway."""

import re
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from raftreg.service.mistakes import ConfigError, collected
from zonegw.access.identity import Identity, Scope
from zonegw.access.policy import Policy
from zonegw.access.policy_defaults import DEFAULTS, METADEF_WRITES
from zonegw.access.policy_rules import Rules
from zonegw.access.policy_values import ATTRIBUTES, fields_of
from zonegw.access.property_protection import EVERYONE
from zonegw.records import Access

# The target fields that a gateway lacks: of an image, and of the request, which is the target of `context_is_admin`.
_OF_IMAGE = frozenset({"extra_properties", "locations"})
_OF_REQUEST = frozenset({
    "auth_token", "global_request_id", "is_admin", "read_only", "request_id", "resource_uuid", "roles",
    "service_catalog", "show_deleted", "user_identity",
})  # fmt: skip


def policy_problems(
    file: Path | None,
    directories: Sequence[Path],
    protections: Sequence[Mapping[str, Any]],
    *,
    enforce_new_defaults: bool,
) -> list[str]:
    """Return the differences between a gateway and Glance with this policy. `protections` are the converted
    [[property_protections]].
    """
    with collected() as warnings:
        try:
            policy = Policy(None, file, directories, enforce_new_defaults=enforce_new_defaults)
        except ConfigError as error:
            problems = [*error.problems]
        else:
            problems = [*_other_values(policy.rules, protections)]
            problems += _rights_without_ownership(policy, enforce_new_defaults=enforce_new_defaults)
    return problems + [text for text in warnings if re.search("grants nothing|needs both|allows? nothing", text)]


def _other_values(rules: Rules, protections: Sequence[Mapping[str, Any]]) -> Iterator[str]:
    """Yield a problem for each term that a gateway evaluates with other values."""
    actions: dict[str, list[str]] = {}
    for action in DEFAULTS:
        for difference in _differences_of(action, rules, protections):
            actions.setdefault(difference, []).append(action)
    for difference, names in actions.items():
        yield f"policy of {_some(names)}: {difference}"


def _differences_of(action: str, rules: Rules, protections: Sequence[Mapping[str, Any]]) -> Iterator[str]:
    is_of_request = action == "context_is_admin"
    is_of_image = not is_of_request and fields_of(action) is None
    for name in sorted(rules.fields(action)):
        if (is_of_request and name in _OF_REQUEST) or (is_of_image and name in _OF_IMAGE):
            yield f"a gateway lacks the field %({name})s: rewrite the rule without it"
        elif is_of_image and name not in ATTRIBUTES and _is_protected(name, protections):
            yield f"a gateway applies %({name})s even if the client may not read it: check the rule for such clients"
    for term in dict.fromkeys(map(str, rules.terms(action))):
        kind, _, role = term.partition(":")
        # Glance converts the user's roles to lower case after it has decided who is an administrator.
        if (kind == "service_roles" and role != "service") or (kind == "roles" and is_of_request):
            yield f"a gateway ignores the case of {term}, but Glance doesn't: check the role's spelling in Keystone"


def _is_protected(name: str, protections: Sequence[Mapping[str, Any]]) -> bool:
    """Return whether some role may not read the property."""
    for row in protections:
        try:
            if re.search(row["pattern"], name):
                return bool(row["read"] != [EVERYONE])
        except re.error:  # loading the configuration reports it
            return False
    return bool(protections)


def _rights_without_ownership(policy: Policy, *, enforce_new_defaults: bool) -> Iterator[str]:
    """Yield a problem if the policy gives a role rights over other projects' resources, which a gateway refuses.

    Glance too requires ownership to change an image itself, and with its deprecated defaults also for the members.
    """
    actions = [action for action in METADEF_WRITES if action != "add_metadef_namespace"]
    if enforce_new_defaults:
        actions = ["add_image", "add_member", "delete_member", *actions]
    clients = (
        policy.resolve_admin(Identity("user", "own", frozenset({role, "member", "reader"}), scope=Scope()))
        for role in policy.named_roles()
    )
    tenants = [who for who in clients if not who.is_admin]
    foreign: Access = {"owner": "other", "visibility": "shared", "members": {}}
    if granted := [action for action in actions if any(policy.allows(action, who, foreign) for who in tenants)]:
        yield (
            f"policy of {_some(granted)}: Glance allows this for other projects, but a gateway only to their own users "
            "and to administrators: add the roles that need it to context_is_admin"
        )


def _some(actions: Sequence[str]) -> str:
    more = f" and {len(actions) - 3} more" if len(actions) > 3 else ""
    return ", ".join(actions[:3]) + more
