"""Checks the variable raftreg_restrictions, adds the zones to the registry, and sets their lists of projects."""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping, Sequence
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


def find_first_zone(zones: Collection[str], restrictions: Sequence[Restriction], existing: Collection[str]) -> str:
    """Return the new zone that needs no entry because it is the registry's first, or "". Raises Refused for any other
    new zone without an entry.

    `zones` are those of the inventory, and `existing` those of the registry. A zone is the first only if the registry
    has none and all other zones have an entry, so the order of the inventory decides nothing.
    """
    undecided = sorted(set(zones) - set(existing) - {restriction["zone"] for restriction in restrictions})
    if not undecided:
        return ""
    if len(undecided) == 1 and not existing:
        return undecided[0]
    zone = undecided[-1]
    exception = "" if existing else " Only one of them, the registry's first zone, may stay without an entry."
    raise Refused(
        f"raftreg_restrictions does not say which projects these new zones serve: {', '.join(undecided)}.{exception} "
        f"With `raftreg_restrictions: {{{zone}: [PROJECT_ID, ...]}}`, a zone gets only the public images and those of "
        f"these projects. With `{{{zone}: {UNRESTRICTED}}}`, its gateways can read and delete the images and backups "
        "of all projects."
    )


def apply(
    zones: Collection[str], restrictions: Sequence[Restriction], config: str, *, is_dry_run: bool
) -> dict[str, Any]:
    """Add the new `zones` to the registry, set the lists that differ, and return the task's result. Raises Refused.

    `config` is the cluster's directory.
    """
    connection = f"--config={config}"
    rows = run_raftreg("zone", "list", connection)["zones"]
    before = {zone: row.get("restriction", {}).get("projects") for zone, row in rows.items()}
    commands = []
    after = dict(before)
    warnings = []
    if first := find_first_zone(zones, restrictions, rows):
        # Without an option, so that the registry refuses it if another zone has been added meanwhile.
        commands.append(["add", first])
        after[first] = None
        if len(zones) > 1:
            warnings.append(f"{first} has no entry in raftreg_restrictions: as the first zone, it serves all projects.")
    for restriction in restrictions:
        zone = restriction["zone"]
        after[zone] = restriction["projects"]
        options = [f"--project={project}" for project in restriction["projects"] or ()]
        if zone not in rows:
            commands.append(["add", zone, *(options or ["--all-projects"])])
        elif before[zone] != after[zone]:
            commands.append(["restrict" if options else "unrestrict", zone, *options])
    if not is_dry_run:
        for command in commands:
            warnings += run_raftreg("zone", *command, connection).get("warnings", [])
    diff = {"before": _readable(before), "after": _readable(after)}
    return {"changed": bool(commands), "warnings": warnings, "diff": diff}


def _readable(lists: Mapping[str, list[str] | None]) -> dict[str, list[str] | str]:
    return {zone: UNRESTRICTED if projects is None else projects for zone, projects in lists.items()}
