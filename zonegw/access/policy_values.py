"""The values that policy rules compare, as in Glance: the client's credentials and the target's fields."""

from collections.abc import Iterable, Mapping
from dataclasses import asdict
from datetime import datetime, timedelta
from typing import Any

from zonegw.access.identity import Identity, Scope
from zonegw.access.visibility import may_see
from zonegw.records import Access

Target = tuple[tuple[str, str], ...]
"""The target of a policy check, as (field name, string value) pairs. A null attribute is "None"; an absent field
matches nothing.
"""

ACCESS_FIELDS = frozenset({"project_id", "tenant", "owner", "visibility", "member_id", "member"})
"""The target fields that derive from an image's owner, visibility and members. Most policies use no other fields."""
_RENAMED = {"id": "uuid", "image_id": "uuid", "project_id": "owner", "tenant": "owner"}
ATTRIBUTES = ACCESS_FIELDS | {
    "id",
    "image_id",
    "name",
    "status",
    "created_at",
    "updated_at",
    "min_disk",
    "min_ram",
    "protected",
    "os_hidden",
    "checksum",
    "os_hash_algo",
    "os_hash_value",
    "disk_format",
    "container_format",
    "size",
    "virtual_size",
    "tags",
    "uuid",
    "number",
    "home_zone",
}
"""The image fields that policy rules can use, apart from custom properties."""
OWN_FIELDS = frozenset({"tenant", "uuid", "number", "home_zone"})
"""The target fields that Glance lacks."""
OWN_CREDENTIALS = {"is_admin": "rule:context_is_admin", "tenant": "project_id"}
"""The credentials that Glance lacks, each with what a rule can use instead."""
_WITHOUT_TARGET = (
    "tasks_api_access",
    "stores_info_detail",
    "cache_list",
    "cache_clean",
    "cache_prune",
    "list_cached_nodes",
)


def credentials(who: Identity) -> dict[str, Any]:
    """Return the client's credentials for policy checks, under the names that oslo.context uses.

    Values that are unknown, because the stored validation of the token lacks them, are omitted.
    """
    service = who.service
    values = {
        "user_id": who.user,
        "project_id": who.project,
        "roles": sorted(who.roles),
        "domain_id": None,
        "system_scope": None,
        "service_roles": sorted(service.roles if service else who.service_roles),
        "tenant": who.project,
        "is_admin": who.is_admin,
    }
    if who.scope is not None:
        values |= asdict(who.scope)
    if service is not None or not who.service_roles:
        values["service_user_id"] = service.user if service else None
        values["service_project_id"] = (service.project or None) if service else None
        scope = service.scope if service else Scope()
        if scope:
            values["service_user_domain_id"] = scope.user_domain_id
            values["service_project_domain_id"] = scope.project_domain_id
    return values


CREDENTIALS = frozenset(credentials(Identity("", "", frozenset(), scope=Scope())))


def fields_of(action: str) -> frozenset[str] | None:
    """Return the names of the target fields that the policy rule for `action` can use, or None if it can use all fields
    of an image.
    """
    if action in _WITHOUT_TARGET:
        return frozenset()
    if action == "get_images":
        return frozenset({"project_id", "tenant"})
    if action == "add_image":
        return frozenset({"project_id", "tenant", "owner", "visibility"})
    return frozenset({"project_id", "tenant", "visibility"}) if "_metadef_" in action else None


def target(names: Iterable[str], action: str, who: Identity, image: Access | None) -> Target:
    """Build the target of a policy check from `image`, or from the client if there is no image. It contains the fields
    in `names` that exist for `action`.
    """
    values = _client_fields(action, who) if image is None else _image_fields(names, who, image)
    only = fields_of(action)
    return tuple((name, str(values[name])) for name in names if name in values and (only is None or name in only))


def _client_fields(action: str, who: Identity) -> dict[str, Any]:
    if action == "cache_delete":
        return {}
    values: dict[str, Any] = dict.fromkeys(("project_id", "tenant", "owner"), who.project)
    if action == "context_is_admin":  # its target is the context of the request
        del values["owner"]
        values |= {"user": who.user, "project": who.project, "domain": None, "system_scope": None}
        if who.scope is not None:
            values |= {name.removesuffix("_id"): value for name, value in asdict(who.scope).items()}
    return values


def _image_fields(names: Iterable[str], who: Identity, image: Access) -> dict[str, Any]:
    row: Mapping[str, Any] = image
    values: dict[str, Any] = {}
    for name in names:
        if name in ATTRIBUTES:
            source = row
            key = _RENAMED.get(name, name)
        else:
            source = row.get("properties", {})
            key = name
        if name in ("member", "member_id"):
            is_guest = image["visibility"] == "shared" and image["owner"] != who.project and may_see(who, image)
            values[name] = who.project if is_guest else None
        elif key not in source:
            continue
        elif name in ("created_at", "updated_at"):
            values[name] = datetime(1970, 1, 1) + timedelta(seconds=source[key] // 1_000_000)
        else:
            values[name] = set(source[key]) if name == "tags" else source[key]
    return values
