"""Checks the variable raftreg_restrictions, and sets the zones' lists of projects at the registry."""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from typing import Any, TypedDict

from .errors import Refused
from .registry import run_raftreg

UNRESTRICTED = "unrestricted"
# The limit of `raftreg zone restrict`.
PROJECTS_MAX = 256


class Restriction(TypedDict):
    """The sorted project IDs that a zone is to have. None lifts its restriction."""

    zone: str
    projects: list[str] | None


def plan(entries: Mapping[str, Any], zones: Collection[str]) -> list[Restriction]:
    """Check raftreg_restrictions against the inventory's `zones`, and return its entries. Raises Refused."""
    if unknown := entries.keys() - set(zones):
        raise Refused(
            f"raftreg_restrictions names the zone {min(unknown)}, but the inventory's zones are: "
            f"{', '.join(sorted(zones)) or 'none'}. Correct the name, or delete the entry."
        )
    return [{"zone": zone, "projects": _projects(zone, value)} for zone, value in entries.items()]


def _projects(zone: str, value: object) -> list[str] | None:
    if value == UNRESTRICTED:
        return None
    if not isinstance(value, list) or not 1 <= len(value) <= PROJECTS_MAX:
        raise Refused(
            f"raftreg_restrictions.{zone} must be a list of 1 to {PROJECTS_MAX} project IDs. To lift the restriction, "
            f"write `{zone}: {UNRESTRICTED}`."
        )
    for project in value:
        if not isinstance(project, str) or not re.fullmatch(r"[^\s,]+", project) or project == UNRESTRICTED:
            raise Refused(
                f"raftreg_restrictions.{zone}: {project!r} is not a project ID. Give one ID per item, in quotes."
            )
    return sorted(_with_keystone_forms(set(value)))


def _with_keystone_forms(projects: set[str]) -> set[str]:
    """Add Keystone's form of each UUID that has dashes or capitals, unless the list would become too long.

    `raftreg zone restrict` does the same, so a plan without these forms would differ from the registry at every run.
    """
    bare = (project.replace("-", "").lower() for project in projects)
    extended = projects | {project for project in bare if re.fullmatch("[0-9a-f]{32}", project)}
    return extended if len(extended) <= PROJECTS_MAX else projects


def apply(restriction: Restriction, config: str, *, is_dry_run: bool) -> dict[str, Any]:
    """Set or lift a restriction if the registry's list differs, and return the task's result. Raises Refused.

    `config` is the cluster's directory. A new zone is registered first.
    """
    zone = restriction["zone"]
    projects = restriction["projects"]
    connection = f"--config={config}"
    zones = run_raftreg("zone", "list", connection)["zones"]
    before = zones.get(zone, {}).get("restriction", {}).get("projects")
    if before == projects:
        return {"changed": False}
    diff = {"before": {zone: before or UNRESTRICTED}, "after": {zone: projects or UNRESTRICTED}}
    if is_dry_run:
        return {"changed": True, "diff": diff}
    if zone not in zones:
        run_raftreg("zone", "add", zone, connection)
    if projects is None:
        result = run_raftreg("zone", "unrestrict", zone, connection)
    else:
        options = [f"--project={project}" for project in projects]
        result = run_raftreg("zone", "restrict", zone, *options, connection)
    return {"changed": result["changed"], "warnings": result["warnings"], "diff": diff}
