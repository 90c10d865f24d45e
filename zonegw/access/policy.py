"""What a client may do: Glance's policy, with its rule language, evaluated by oslo.policy.

`visibility` is checked first: a client that may not see an image gets 404 whatever the policy allows. Changes need
`ownership` too. Rules may use `%(project_id)s`, `%(member_id)s` and any attribute or property of the image.
"""

import logging
import re
from collections.abc import Mapping
from dataclasses import replace
from functools import lru_cache
from pathlib import Path
from typing import Any

from oslo_config import cfg
from oslo_policy import policy as oslo

from zonegw.access.identity import Identity
from zonegw.errors import ConfigError, Forbidden
from zonegw.records import Access, Visibility

_ADMIN = "rule:context_is_admin"
_SEES = (
    "project_id:%(project_id)s or project_id:%(member_id)s or 'community':%(visibility)s or 'public':%(visibility)s"
    " or 'shared':%(visibility)s"
)
_OWN_MEMBER = f"{_ADMIN} or (role:member and project_id:%(project_id)s)"
_OWN_READER = f"{_ADMIN} or (role:reader and project_id:%(project_id)s)"
_OWN_OR_SHARED_READER = f"{_ADMIN} or role:reader and (project_id:%(project_id)s or project_id:%(member_id)s)"

_SEES_NAMESPACE = f"{_ADMIN} or (role:reader and (project_id:%(project_id)s or 'public':%(visibility)s))"
_METADEF_READS = (
    "get_metadef_namespace", "get_metadef_object", "get_metadef_objects", "get_metadef_property",
    "get_metadef_properties", "get_metadef_tag", "get_metadef_tags", "get_metadef_resource_type",
    "list_metadef_resource_types",
)  # fmt: skip
_METADEF_WRITES = (
    "add_metadef_namespace", "modify_metadef_namespace", "delete_metadef_namespace", "add_metadef_object",
    "modify_metadef_object", "delete_metadef_object", "add_metadef_property", "modify_metadef_property",
    "remove_metadef_property", "add_metadef_tag", "add_metadef_tags", "modify_metadef_tag", "delete_metadef_tag",
    "add_metadef_resource_type_association", "remove_metadef_resource_type_association",
)  # fmt: skip

DEFAULTS: Mapping[str, str] = {
    "default": "",
    "context_is_admin": "role:admin",
    "service_api": "role:service or role:admin",
    "add_image": f"{_ADMIN} or (role:member and project_id:%(project_id)s and project_id:%(owner)s)",
    "get_image": f"{_ADMIN} or (role:reader and ({_SEES}))",
    "get_images": _OWN_READER,
    "modify_image": _OWN_MEMBER,
    "delete_image": _OWN_MEMBER,
    "publicize_image": _ADMIN,
    "communitize_image": _OWN_MEMBER,
    "upload_image": _OWN_MEMBER,
    "download_image": f"{_ADMIN} or (role:member and ({_SEES}))",
    "deactivate": _OWN_MEMBER,
    "reactivate": _OWN_MEMBER,
    "download_from_store": f"{_ADMIN} or (role:member and ({_SEES}))",
    "manage_image_cache": _ADMIN,
    "cache_image": _ADMIN,
    "cache_list": _ADMIN,
    "cache_delete": _ADMIN,
    "cache_clean": _ADMIN,
    "cache_prune": _ADMIN,
    "list_cached_nodes": _ADMIN,
    "copy_image": _ADMIN,
    "delete_image_location": _ADMIN,
    "get_image_location": _OWN_READER,
    "fetch_image_location": "rule:service_api",
    "add_image_location": "rule:service_api or (role:member and project_id:%(project_id)s and project_id:%(owner)s)",
    "add_member": _OWN_MEMBER,
    "get_member": _OWN_OR_SHARED_READER,
    "get_members": _OWN_OR_SHARED_READER,
    "modify_member": f"{_ADMIN} or (role:member and project_id:%(member_id)s)",
    "delete_member": _OWN_MEMBER,
    "tasks_api_access": _ADMIN,
    "metadef_default": "",
    "metadef_admin": _ADMIN,
    "get_metadef_namespaces": _OWN_READER,
    **dict.fromkeys(_METADEF_READS, _SEES_NAMESPACE),
    **dict.fromkeys(_METADEF_WRITES, "rule:metadef_admin"),
    "stores_info_detail": f"{_ADMIN} or rule:service_api",
    "operate_zone": _ADMIN,
}
"""Glance's defaults for the actions that a gateway has. Glance lacks `operate_zone`: status and parked writes in the
console."""

# It logs a traceback for each rule that it can't read, which is reported here.
logging.getLogger("oslo_policy._parser").setLevel(logging.CRITICAL)
_ATTRIBUTE = re.compile(r"%\(([^)]*)\)s")
# Decisions in memory: one takes oslo.policy as long as all else of a request.
_DECISIONS_MAX = 20_000
# The attributes that follow from owner, visibility and members. Most policies use no others.
_OF_ACCESS = frozenset({"project_id", "tenant", "owner", "visibility", "member_id"})


class Policy:
    """The default rules with those of a policy file, and with `overrides`, which must be known or used by others.

    Raises ConfigError for rules that can't be read.
    """

    def __init__(self, overrides: Mapping[str, Any] | None = None, file: Path | None = None) -> None:
        rules = {**DEFAULTS, **_from_file(file)}
        for action, rule in (overrides or {}).items():
            if action not in rules:
                raise ConfigError(f"unknown action policy.{action}; known are: {', '.join(sorted(DEFAULTS))}")
            rules[action] = rule
        for action, rule in rules.items():
            _check(action, rule)
        options = cfg.ConfigOpts()
        options([])
        self._enforcer = oslo.Enforcer(options, use_conf=False)
        self._enforcer.set_rules(oslo.Rules.from_dict(rules, "default"), use_conf=False)
        try:
            self._enforcer.check_rules(raise_on_violation=True)
        except oslo.InvalidDefinitionError as error:  # oslo.policy would take `default`, which allows everybody
            raise ConfigError(f"policy: {error}: define what these rules refer to") from None
        self._attributes = sorted({name for rule in rules.values() for name in _ATTRIBUTE.findall(rule)})
        self._has_own_admins = rules["context_is_admin"] != DEFAULTS["context_is_admin"]
        self._reads_more = not _OF_ACCESS.issuperset(self._attributes)
        self._decide = lru_cache(maxsize=_DECISIONS_MAX)(self._decided)
        self._decide_by_access = lru_cache(maxsize=_DECISIONS_MAX)(self._decided_by_access)

    def recognise(self, who: Identity) -> Identity:
        """The identity, as administrator if the rule `context_is_admin` holds for it."""
        if not self._has_own_admins:
            return who
        return replace(who, recognised=self.allows("context_is_admin", who))

    def allows(self, action: str, who: Identity, image: Access | None = None) -> bool:
        """Whether `who` may do `action`; `image` is the one that the action is about, if any."""
        if image is None or self._reads_more:
            return self._decide(action, who, tuple([_value(name, who, image) for name in self._attributes]))
        return self._decide_by_access(action, who, image["owner"], image["visibility"], who.project in image["members"])

    def _decided_by_access(
        self, action: str, who: Identity, owner: str | None, visibility: Visibility, is_member: bool
    ) -> bool:
        image: Any = {"owner": owner, "visibility": visibility, "members": [who.project] if is_member else []}
        return self._decided(action, who, tuple(_value(name, who, image) for name in self._attributes))

    def _decided(self, action: str, who: Identity, values: tuple[str | None, ...]) -> bool:
        target = {name: value for name, value in zip(self._attributes, values, strict=True) if value is not None}
        caller = {
            "user_id": who.user, "project_id": who.project, "tenant": who.project, "roles": sorted(who.roles),
            "is_admin": who.is_admin,
        }  # fmt: skip
        return bool(self._enforcer.enforce(action, target, caller))

    def require(self, action: str, who: Identity, image: Access | None = None, message: str | None = None) -> None:
        """Raise Forbidden, with `message` if given, unless `who` may do `action`."""
        if not self.allows(action, who, image):
            raise Forbidden(message or f"You are not authorized to complete {action} action.")


def _value(name: str, who: Identity, image: Access | None) -> str | None:
    """An attribute as rules see it; None if the image doesn't have it."""
    if image is None:
        return who.project if name in ("project_id", "owner", "tenant") else None
    if name == "member_id":
        return who.project if who.project in image["members"] else None
    row: Mapping[str, Any] = image
    value = row.get("owner" if name in ("project_id", "tenant") else name, row.get("properties", {}).get(name))
    return None if value is None else str(value)


def _from_file(file: Path | None) -> dict[str, str]:
    if file is None:
        return {}
    try:
        return dict(oslo.parse_file_contents(file.read_text(encoding="utf-8")))
    except (OSError, ValueError, TypeError) as error:
        raise ConfigError(f"policy.file: {file} can't be read: {error}") from error


def _check(action: str, rule: object) -> None:
    """Raises ConfigError for a rule that oslo.policy would take as `!`, or that needs a server."""
    if not isinstance(rule, str):
        raise ConfigError(f'policy.{action} must be a rule, for example "role:member and project_id:%(project_id)s"')
    if re.search(r"\bhttps?:", rule):
        raise ConfigError(f"policy.{action}: rules that ask an HTTP server are not supported")
    if str(oslo.Rules.from_dict({action: rule})[action]) == "!" and rule.strip() != "!":
        raise ConfigError(f"policy.{action}: {rule!r} is no rule of oslo.policy")
