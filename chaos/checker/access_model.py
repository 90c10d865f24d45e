"""The model of who may see and change an image, under Glance's default policy.

`Access` is one state of an image, `after` applies a write to it, and `expected` returns what a caller must get from it.
A request names the *right* that it needs:

    show, tasks, marker   see the image; its import jobs; use it as the marker of a list
    download              read its data. `download-v1` is the same, but an image without data is not found
    members, member       see its members, or the one named `member`. `members-v1` also works unless it is shared
    list                  find it in a list with a `filter`
    shared-with           find it among the images that are shared with the project `member`
    change, publish       write it; make it public
    accept                set the status of the project `member`
    administer            anything that only administrators may do
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any

Shown = dict[str, Any] | None
"""What a response shows of an image; None for a refusal."""


@dataclass(frozen=True)
class Caller:
    """A client, by its project and role. Without a valid token it has no project, and `role` says what is wrong."""

    project: str | None
    role: str = "member"

    @property
    def is_admin(self) -> bool:
        return self.role == "admin"

    def __str__(self) -> str:
        return f"the {self.role} of {self.project}" if self.project else f"a client whose token is {self.role}"


@dataclass(frozen=True)
class Access:
    """The attributes of an image that decide who may use it. `members` has the status of each member project.

    `status` is `absent` before the create, and `deleted` after the delete.
    """

    owner: str = ""
    visibility: str = "private"
    members: Mapping[str, str] = field(default_factory=dict)
    status: str = "absent"

    @property
    def exists(self) -> bool:
        return self.status not in ("absent", "deleted")

    def __str__(self) -> str:
        if not self.exists:
            return self.status
        return f"{self.status}, {self.visibility}, owned by {self.owner}, with the members {dict(self.members)}"


WRITES = ("create", "upload", "update", "share", "unshare", "delete")


def after(access: Access, kind: str, values: Mapping[str, Any]) -> Access:
    """Return an image's state after a write of one of the kinds in WRITES, with the request's `values`."""
    match kind:
        case "create":
            return Access(**values["access"], status="queued")
        case "upload":
            return replace(access, status="active")
        case "update":
            changes = {
                name: value for name, value in values["set"].items() if name in ("owner", "visibility", "status")
            }
            return replace(access, **changes)
        case "share":
            return replace(access, members={**access.members, values["tenant"]: values.get("status", "pending")})
        case "unshare":
            others = {project: status for project, status in access.members.items() if project != values["tenant"]}
            return replace(access, members=others)
        case _:
            return Access(status="deleted")


def may_see(access: Access, caller: Caller) -> bool:
    if caller.project is None or not access.exists:
        return False
    is_open = access.visibility in ("public", "community")
    return is_open or _is_owner_or_admin(access, caller) or _is_shared_with(access, caller.project)


def is_refetchable(before: Access, following: Access) -> bool:
    """Return whether a crash may undo this change at a gateway of another zone than the image's home, as P7 states.

    It may only if the image is its owner's alone, both before and after the change.
    """
    states = [state for state in (before, following) if state.exists]
    return len({state.owner for state in states}) <= 1 and all(
        state.visibility in ("private", "shared") and not state.members and state.status != "deactivated"
        for state in states
    )


def expected(access: Access, caller: Caller, request: Mapping[str, Any]) -> Shown:
    """Return all that the response to a request may show of an image in this state; None if it must be a refusal.

    `request` has the `right`, and the `member` and `filter` that the right uses.
    """
    right = request["right"]
    member = request.get("member", "")
    if caller.project is None:
        return None
    if right == "list":
        return {"is_listed": _is_listed(access, caller, request["filter"]), **_attributes(access, caller)}
    if right == "shared-with":
        return {"is_listed": _is_shared_with(access, member)} if _acts_for(caller, member) else None
    if not may_see(access, caller):
        return None
    if right in ("show", "marker"):
        return _attributes(access, caller)
    if right == "tasks":
        return {"has_foreign_tasks": False}
    if right in ("download", "download-v1"):
        return _data(access, caller, is_v1=right == "download-v1")
    if right in ("members", "members-v1", "member"):
        return _members(access, caller, right, member)
    return {} if _may_write(access, caller, right, member) else None


def fits(shown: Shown, allowed: Shown) -> bool:
    """Return whether a response agrees with the result of `expected`, of which it may show a part."""
    if shown is None or allowed is None:
        return shown is allowed
    return shown.items() <= allowed.items()


def _is_owner_or_admin(access: Access, caller: Caller) -> bool:
    return _acts_for(caller, access.owner)


def _acts_for(caller: Caller, project: str) -> bool:
    return caller.is_admin or caller.project == project


def _is_shared_with(access: Access, project: str) -> bool:
    return access.visibility == "shared" and project in access.members


def _attributes(access: Access, caller: Caller) -> dict[str, Any]:
    return {
        "owner": access.owner,
        "visibility": access.visibility,
        "is_public": access.visibility == "public",
        "is_deactivated": access.status == "deactivated",
        "has_server_record": _is_owner_or_admin(access, caller),
    }


def _is_listed(access: Access, caller: Caller, query: Mapping[str, Any]) -> bool:
    """Return whether a list has the image. With `as_project`, an administrator gets the list of its project.

    A list `by_server_record` is filtered by a property that only the owner and administrators see.
    """
    if query.get("by_server_record") and not _is_owner_or_admin(access, caller):
        return False
    visibility = query.get("visibility")
    matches = visibility in (None, "all", access.visibility) and query.get("owner") in (None, access.owner)
    if not (matches and may_see(access, caller)):
        return False
    if access.owner == caller.project or access.visibility == "public":
        return True
    if access.visibility == "community":
        return visibility is not None
    if caller.is_admin and not query.get("as_project"):
        return True
    status = access.members.get(caller.project or "") if access.visibility == "shared" else None
    return status is not None and query.get("member_status", "accepted") in (status, "all")


def _data(access: Access, caller: Caller, *, is_v1: bool) -> Shown:
    if caller.role == "reader" or (access.status == "deactivated" and not caller.is_admin):
        return None
    if access.status == "queued":
        return None if is_v1 else {"data": "none"}
    return {"data": "its own"}


def _members(access: Access, caller: Caller, right: str, member: str) -> Shown:
    """Return the members that a caller sees: all if it owns the image, and otherwise only itself."""
    if access.visibility != "shared" and right != "members-v1":
        return None
    if _is_owner_or_admin(access, caller):
        visible = dict(access.members)
    elif caller.project and _is_shared_with(access, caller.project):
        visible = {caller.project: access.members[caller.project]}
    else:
        visible = {}
    if right == "member":
        return {"member_status": visible[member]} if member in visible else None
    return {"members": visible, "member_ids": sorted(visible)}


def _may_write(access: Access, caller: Caller, right: str, member: str) -> bool:
    if caller.is_admin or caller.role == "reader":
        return caller.is_admin
    is_owner = access.owner == caller.project
    return {
        "change": is_owner,
        "publish": is_owner and access.visibility == "public",  # which changes nothing
        "accept": caller.project == member,
        "administer": False,
    }[right]
