"""The list of projects that a zone may serve: its choice for a new zone, `raftreg zone restrict` and `unrestrict`."""

import argparse
import re
from collections.abc import Mapping
from typing import Any

from raftreg import errors
from raftreg.cli.connection import DONE, Commands, add_command, call_registry, print_json, print_warnings, rows_table
from raftreg.cli.unreachable_zones import find_unreachable
from raftreg.client.client import Client
from raftreg.model.restrictions import PROJECTS_MAX, RestrictedZone, intersection, projects_of
from raftreg.service import mistakes
from raftreg.service.command_line.confirmation import confirm, declare_irreversible
from raftreg.service.human_values import counted, first_names
from raftreg.service.project_ids import admitted_ids
from raftreg.state.schema import Image, Zone

_IMAGES_SHOWN_MAX = 20
_DESCRIPTION = """\
Restrict a zone to a list of projects, so that a stolen gateway exposes no others. The list replaces the previous one.

The zone then reads only public and community images, those that its projects own or are members of, and those that a
rule copies there. It changes only its projects' images, and publishes none. The registry and all other zones enforce
this. A new zone gets its list from `raftreg zone add` or `raftreg gateway add`.

The zone drops its cached data of all other images. If such an image has its copies only in unreachable zones, the cache
may have the last one, and the command needs a confirmation or --yes.

See docs/guide/edges.md.
"""
_CHOICE = """\
zone {zone} is new and not the registry's first, so choose the projects that it serves:
  --project ID    only these projects, and public images; repeat it for each. `raftreg project list` shows the IDs.
                  Choose this for an edge site: a stolen gateway then exposes no other project.
  --all-projects  the gateway can read and delete the images and backups of every project.
                  Choose this for a guarded site that serves all customers, or is their recovery site.
`raftreg zone restrict` and `raftreg zone unrestrict` change the choice later."""


def add(verbs: Commands) -> None:
    restrict = add_command(verbs, "restrict", "restrict a zone to a list of projects", _set, description=_DESCRIPTION)
    restrict.add_argument("zone", metavar="ZONE", help="the zone's name")
    _add_project(restrict, required=True)
    _add_exact(restrict)
    restrict.add_argument(
        "--force",
        action="store_true",
        help="accept unreachable gateways, if the registry asks for that",
    )
    declare_irreversible(restrict)
    unrestrict = add_command(verbs, "unrestrict", "give a restricted zone access to all projects again", _set)
    unrestrict.add_argument("zone", metavar="ZONE", help="the zone's name")
    unrestrict.set_defaults(project=None, force=False)


def add_choice(parser: argparse.ArgumentParser) -> None:
    """Add the options that choose the projects of a new zone. `register_zone` reads them."""
    choice = parser.add_mutually_exclusive_group()
    _add_project(choice, required=False)
    choice.add_argument(
        "--all-projects",
        action="store_true",
        help="let the zone read and change the images and backups of all projects; the first zone's default",
    )
    _add_exact(parser)


def _add_project(parser: argparse._ActionsContainer, *, required: bool) -> None:
    parser.add_argument(
        "--project",
        action="append",
        required=required,
        type=_project_id,
        metavar="ID",
        help="the ID of a project that the zone serves, as `raftreg project list` shows it; repeat it for each project",
    )


def _add_exact(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--exact", action="store_true", help="don't add Keystone's form of an ID that has dashes or capitals"
    )


async def register_zone(client: Client, arguments: argparse.Namespace, **fields: Any) -> Zone:
    """Register `arguments.zone` with the chosen projects. Raises ZoneNotAdded, which explains the choice."""
    projects = _chosen_projects(arguments)
    if projects is None and not arguments.all_projects:
        zones = await client.zones()
        if zones and arguments.zone not in zones:  # a leader of the previous release would not refuse it
            raise errors.ZoneNotAdded(_CHOICE.format(zone=arguments.zone))
    zone = await client.register_zone(arguments.zone, projects=projects, all_projects=arguments.all_projects, **fields)
    if empty := [project for project in projects or () if not (await client.project(project))["images"]]:
        print_warnings([f"these projects own no image, so check that they are IDs and not names: {first_names(empty)}"])
    return zone


def _chosen_projects(arguments: argparse.Namespace) -> list[str] | None:
    projects: list[str] | None = arguments.project
    if projects is None or arguments.exact:
        return projects
    with mistakes.printed("raftreg"):
        return admitted_ids("--project", projects, fits=lambda ids: len(set(ids)) <= PROJECTS_MAX)


def _project_id(text: str) -> str:
    if not re.fullmatch(r"[^\s,]+", text):
        raise argparse.ArgumentTypeError(f"{text!r} is not one project ID: repeat --project for each project")
    return text


def _set(arguments: argparse.Namespace) -> int:
    projects = _chosen_projects(arguments)
    if projects is not None:
        _confirm_narrowing(arguments, projects)
    done = call_registry(
        arguments, lambda client: client.restrict_zone(arguments.zone, projects, force=arguments.force)
    )
    if arguments.json:
        print_json(done)
        return DONE
    state = "not restricted" if arguments.project is None else f"restricted to {describe(done['zone'])}"
    print(f"zone {arguments.zone} is {state}{'' if done['changed'] else ', as before'}")
    print_warnings(done["warnings"])
    return DONE


def _confirm_narrowing(arguments: argparse.Namespace, projects: list[str]) -> None:
    if images := call_registry(arguments, lambda client: _endangered_images(client, arguments.zone, projects)):
        confirm(
            arguments,
            f"Zone {arguments.zone} will drop what it has cached of these images, whose copies are all in unreachable "
            "zones. To keep such data, pin them there first: `zonegw cache pin UUID`.",
            rows_table(("uuid", "name", "owner"), images[:_IMAGES_SHOWN_MAX]),
            "and more: see `raftreg image lost`" if len(images) > _IMAGES_SHOWN_MAX else None,
        )


async def _endangered_images(client: Client, name: str, projects: list[str]) -> list[Image]:
    """Return the first images that a new list of projects takes from a zone, and whose copies are all unreachable."""
    zones = await client.zones()
    if name not in zones or not zones[name]["gateways"] or "retired" in zones[name]:
        return []
    old_projects = projects_of(zones[name])
    others = {other: zone for other, zone in zones.items() if other != name}
    if intersection(old_projects, sorted(set(projects))) == old_projects or not find_unreachable(others)["count"]:
        return []
    before = RestrictedZone.of(name, old_projects)
    after = RestrictedZone(name, frozenset(projects))
    images: list[Image] = []
    marker = None
    while True:
        page = await client.list_images(lost=True, marker=marker)
        for image in page["images"]:
            holders = {location["zone"] for location in image["locations"] if location["status"] == "active"}
            is_taken = (before is None or before.may_read(image)) and not after.may_read(image)
            if is_taken and holders and name not in holders:  # a gateway spares the data of an image without copies
                images.append(image)
        marker = page["next"]
        if marker is None or len(images) > _IMAGES_SHOWN_MAX:
            return images


def describe(zone: Zone) -> str | None:
    """Return the projects of a restricted zone as text, or None for an unrestricted zone."""
    projects = projects_of(zone)
    if projects is None:
        return None
    origin = " (recovered from a gateway after a restore)" if "recovered" in zone["restriction"] else ""
    return (", ".join(projects) or "no project") + origin


def count_projects(zone: Zone) -> str:
    """Return the zone's reach in a few words, such as "all projects" or "3 projects"."""
    projects = projects_of(zone)
    return "all projects" if projects is None else counted(len(projects), "project")


def summarize(zones: Mapping[str, Zone]) -> list[str]:
    """Return lines for operators that name the restricted zones, and the lists to confirm after a restore."""
    restricted = [name for name, zone in zones.items() if projects_of(zone) is not None and "retired" not in zone]
    recovered = [name for name in restricted if "recovered" in zones[name]["restriction"]]
    lines = []
    if restricted:
        lines.append(f"restricted zones: {first_names(restricted)}; `raftreg zone show ZONE` lists the projects")
    if recovered:
        lines.append(
            f"gateways have recovered the restrictions of {first_names(recovered)} after a restore: check the "
            "lists, and confirm them with `raftreg zone restrict`"
        )
    return lines
