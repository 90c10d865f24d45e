"""The default policy rules, which apply unless the operator overrides them."""

from collections.abc import Mapping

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
    "get_metadef_namespace",
    "get_metadef_object",
    "get_metadef_objects",
    "get_metadef_property",
    "get_metadef_properties",
    "get_metadef_tag",
    "get_metadef_tags",
    "get_metadef_resource_type",
    "list_metadef_resource_types",
)
METADEF_WRITES = (
    "add_metadef_namespace",
    "modify_metadef_namespace",
    "delete_metadef_namespace",
    "add_metadef_object",
    "modify_metadef_object",
    "delete_metadef_object",
    "add_metadef_property",
    "modify_metadef_property",
    "remove_metadef_property",
    "add_metadef_tag",
    "add_metadef_tags",
    "modify_metadef_tag",
    "delete_metadef_tag",
    "delete_metadef_tags",
    "add_metadef_resource_type_association",
    "remove_metadef_resource_type_association",
)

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
    "copy_image_for_clones": "rule:download_image",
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
    **dict.fromkeys(METADEF_WRITES, "rule:metadef_admin"),
    "stores_info_detail": f"{_ADMIN} or rule:service_api",
    "operate_zone": _ADMIN,
}
"""The default rule of each action that a gateway supports.

They are Glance's defaults, plus two actions that Glance lacks. `operate_zone` covers the console's status and parked
writes, and the gateway's routes for `zonegw server`. `copy_image_for_clones` covers a copy into this zone's Ceph, which
Nova requests with its user's token.
"""

ONLY_IN_GLANCE: Mapping[str, str] = {
    "set_image_location": _OWN_MEMBER,
    **dict.fromkeys(("get_task", "get_tasks", "add_task", "modify_task"), "rule:default"),
}
"""Glance's default rules for actions that a gateway doesn't check by default. Policies may still define them and refer
to them. A rule that the operator writes for `set_image_location` is enforced.
"""

_OPEN_BEFORE = (
    "add_image",
    "get_image",
    "get_images",
    "modify_image",
    "delete_image",
    "communitize_image",
    "upload_image",
    "download_image",
    "deactivate",
    "reactivate",
    "delete_image_location",
    "get_image_location",
    "set_image_location",
    "add_member",
    "get_member",
    "get_members",
    "modify_member",
    "delete_member",
)
DEPRECATED: Mapping[str, str] = {
    **dict.fromkeys(_OPEN_BEFORE, "rule:default"),
    **dict.fromkeys(("get_metadef_namespaces", *_METADEF_READS), "rule:metadef_default"),
    **dict.fromkeys(("cache_image", "cache_list", "cache_delete"), "rule:manage_image_cache"),
}
"""Glance's deprecated default rules. With `enforce_new_defaults = false`, a client may satisfy either the deprecated
rule or the new one.
"""


def defaults(*, enforce_new: bool) -> dict[str, str]:
    """Return all default rules by name. Without `enforce_new`, each also allows what its deprecated rule allows."""
    rules = {**DEFAULTS, **ONLY_IN_GLANCE}
    return rules if enforce_new else rules | {name: f"({rules[name]}) or {old}" for name, old in DEPRECATED.items()}
