"""What the gateway remembers of Keystone's tokens."""

from __future__ import annotations

from typing import NotRequired, TypedDict


class AccessRule(TypedDict):
    """A request that an application credential may make. `path` may have `*`, `**` and {names}."""

    service: str
    method: str
    path: str


class SeenToken(TypedDict):
    """What Keystone said about a token, and when. `project` is None for a token of a domain or of the system;
    `access_rules` is None without restrictions."""

    user: str
    project: str | None
    roles: list[str]
    expires_at: int
    confirmed_at: int
    access_rules: list[AccessRule] | None
    # Earlier releases don't store these.
    user_domain_id: NotRequired[str | None]
    project_domain_id: NotRequired[str | None]
    is_admin_project: NotRequired[bool]
