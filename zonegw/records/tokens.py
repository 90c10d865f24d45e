"""The rows in which the gateway caches Keystone's validations of tokens."""

from __future__ import annotations

from typing import NotRequired, TypedDict


class AccessRule(TypedDict):
    """A request that an application credential may make. `path` may have `*`, `**` and {names}."""

    service: str
    method: str
    path: str


class SeenToken(TypedDict):
    """The cached result of Keystone's validation of a token, and its time.

    `project` is None for a domain-scoped or system-scoped token; `access_rules` is None without restrictions.
    """

    user: str
    project: str | None
    roles: list[str]
    expires_at: int
    confirmed_at: int
    access_rules: list[AccessRule] | None
    user_domain_id: NotRequired[str | None]
    project_domain_id: NotRequired[str | None]
    is_admin_project: NotRequired[bool]
