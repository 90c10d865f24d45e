"""`raftreg zone retire`: retires a zone permanently, and reports the effects on images, servers and rules."""

from __future__ import annotations

import argparse
from typing import TypedDict

from raftreg.cli import unregistered
from raftreg.cli.connection import DONE, Commands, add_command, call_registry, print_json, rows_table
from raftreg.cli.progress import bar
from raftreg.cli.server import age, collect, is_current, servers_table
from raftreg.client.client import Client
from raftreg.service.printing import print_table
from raftreg.state.schema import LostImage, Rule, ServerReport
from raftreg.state.servers.verdicts import EXEMPT

# A longer table takes minutes to print. --json has all images.
LOST_SHOWN_MAX = 1000
_SERVERS_SHOWN_MAX = 20
_HOLDERS_SHOWN_MAX = 10
_LOST_COLUMNS = ("number", "uuid", "name", "owner", "size")
_DESCRIPTION = """\
Retire a zone permanently. This can't be undone, and the zone's name can't be used again: try --dry-run first.

The registry refuses the zone's gateways from now on. Its images get a new home zone, and its copies are removed from
all images. Images without a copy in another zone are listed. A zone that has such an image pinned in its cache, or has
prefetched it, registers it as a copy automatically after the retirement. The other images stay without data: an
unpinned cache entry is not a copy.

The command reports which servers are recoverable, and which replication rules end. If the command is interrupted, run
it again.

After a restore of the registry, other zones may hold images of this zone that the registry has lost. They register
these images again once the zone is retired. If the registry has lost the zone too, run `raftreg zone add` first.
"""


class Report(TypedDict):
    """The result of `raftreg zone retire`, as --json prints it.

    - The counts cover only this run; `lost` also has the images of earlier, interrupted runs.
    - `servers`: the zone's servers.
    - `exposed`: the number of other zones' servers whose recovery point was replicated only to this zone.
    - `rules`: the effect on each affected replication rule, by name.
    - `listed`: whether any image names this zone in its `listed_in`.
    - `unregistered`: by zone, the number of images that it holds and the registry lacks; None if not known yet.
    - `held_by`: by UUID of a `lost` base image, the first other zones that report holding it.
    - `unreachable`: the zones in `held_by` that are unreachable, and are counted by their last report.
    """

    zone: str
    new_home: str
    dry_run: bool
    was_live: bool
    rehomed: int
    copies_removed: int
    lost: list[LostImage]
    servers: list[ServerReport]
    exposed: int
    rules: dict[str, str]
    listed: bool
    unregistered: dict[str, int | None]
    held_by: dict[str, list[str]]
    unreachable: list[str]


def add(verbs: Commands) -> None:
    retire = add_command(
        verbs,
        "retire",
        "retire a zone permanently, and give its images a new home zone",
        _retire,
        description=_DESCRIPTION,
    )
    retire.add_argument("zone", metavar="ZONE", help="the zone to retire")
    retire.add_argument("--new-home", required=True, metavar="ZONE", help="the new home zone of its images")
    retire.add_argument("--dry-run", action="store_true", help="only print the report; works for a live zone too")
    retire.add_argument("--force", action="store_true", help="retire the zone even if it is live")


def _retire(arguments: argparse.Namespace) -> int:
    report = call_registry(arguments, lambda client: _run(client, arguments))
    if arguments.json:
        print_json(report)
    else:
        _print(report)
    return DONE


async def _run(client: Client, arguments: argparse.Namespace) -> Report:
    name = arguments.zone
    new_home = arguments.new_home
    zone = await client.zone(name)
    report: Report = {
        "zone": name,
        "new_home": new_home,
        "dry_run": arguments.dry_run,
        "was_live": zone["live"],
        "rehomed": 0,
        "copies_removed": 0,
        "lost": [],
        "servers": [],
        "exposed": 0,
        "rules": {},
        "listed": False,
        "unregistered": {},
        "held_by": {},
        "unreachable": [],
    }
    zones = await client.zones()
    rules = (await client.rules())["rules"]
    ended = {name, *(other for other, row in zones.items() if "retired" in row)}
    effects = {rule: _effect(sums["rule"], name, new_home, ended) for rule, sums in rules.items()}
    report["rules"] = {rule: effect for rule, effect in effects.items() if effect}
    report["listed"] = bool((await client.list_images(listed_in=name, limit=1))["images"])
    report["exposed"] = (await client.servers(only_in=name, limit=1))["sums"]["servers"]
    if not arguments.dry_run and "retired" not in zone:
        # Retire first, so that the zone can't add images that the report would miss.
        zone = await client.retire_zone(name, new_home, force=arguments.force)
    if arguments.dry_run:
        report["unregistered"] = await unregistered.counts(client, name) or {}
    else:
        with bar("other zones register the images that they hold"):
            report["unregistered"] = await unregistered.wait_for_registration(client, name)
    parts = await _add_image_effects(client, report)
    report["held_by"] = held_by = await _holders(client, report)
    holders = {holder for names in held_by.values() for holder in names}
    report["unreachable"] = [other for other in sorted(holders) if not (await client.zone(other))["live"]]
    with bar("reading the servers"):
        report["servers"] = (await collect(client, None, zones=[name]))["servers"]
    if not arguments.dry_run:
        with bar(f"retiring zone {name}") as progress:
            steps = 0
            while zone["retired"]["next_number"] is not None:
                zone = await client.retire_zone(name, new_home)
                steps += 1
                progress(steps, parts)
    return report


def _effect(rule: Rule, zone: str, new_home: str, ended: set[str]) -> str | None:
    """Describe how retiring `zone` affects the --from or --to of a replication rule; None if it affects neither.

    `ended` are all retired zones, including this one.
    """
    sources = rule.get("from_zones")
    targets = rule.get("to_zones", ())
    if sources and zone in sources and ended.issuperset(sources):
        return f"ends: it covers no new backup, also not of the servers that you restore in {new_home}"
    if sources and zone in sources and new_home not in sources:
        return f"won't cover the servers that you restore in {new_home}"
    if zone in targets and (sources is None or new_home in sources):
        return f"copies to {new_home} instead, which doesn't protect that zone's own servers"
    if zone in targets:
        return f"copies to {new_home} instead"
    if targets == [new_home] and sources is None:
        return f"won't cover the servers that you restore in {new_home}, since it copies to that zone"
    return None


async def _add_image_effects(client: Client, report: Report) -> int:
    """Add all pages of the registry's retirement preview to `report`, and return the number of pages."""
    first: int | None = 1
    parts = 0
    with bar("reading the images"):
        while first is not None:
            part = await client.retirement_report(report["zone"], report["new_home"], first)
            report["rehomed"] += part["rehomed"]
            report["copies_removed"] += part["copies_removed"]
            report["lost"] += part["lost"]
            first = part["next"]
            parts += 1
    return parts


async def _holders(client: Client, report: Report) -> dict[str, list[str]]:
    lost = {image["uuid"] for image in report["lost"]}
    holders = {}
    for image in (await client.distribution(names=_HOLDERS_SHOWN_MAX))["images"]:
        others = [zone for zone in image["held"]["names"] if zone != report["zone"]]
        if image["uuid"] in lost and others:
            holders[image["uuid"]] = others
    return holders


def _print(report: Report) -> None:
    zone = report["zone"]
    lost = report["lost"]
    print(f"images with the new home {report['new_home']}: {report['rehomed']}")
    print(f"copies in {zone} that are removed from images: {report['copies_removed']}")
    print(f"images without a copy in another zone: {len(lost)}")
    if lost:
        print_table(rows_table(_LOST_COLUMNS, lost[:LOST_SHOWN_MAX]))
        if len(lost) > LOST_SHOWN_MAX:
            print(f"and {len(lost) - LOST_SHOWN_MAX} more: use --json, or `raftreg image lost`")
        print(
            f"These images are not deleted. If the disks of {zone} still work, `zonegw queue export` there saves "
            "their data."
        )
        print("A zone that has pinned or prefetched such an image registers it as a copy after the retirement.")
        for uuid, zones in report["held_by"].items():
            print(f"zones that report holding {uuid} include {', '.join(zones)}")
        if report["unreachable"]:
            print(f"Unreachable, and counted as they last reported: {', '.join(report['unreachable'])}.")
    if report["listed"]:
        print(
            "Other zones list the backups that they hold. To list this zone's other images there too, run "
            f"`raftreg image globalize --zone {zone}`."
        )
    _print_servers(report)
    for note in unregistered.notes(report["unregistered"]):
        print(note)
    for name, effect in report["rules"].items():
        print(f"rule {name} {effect}")
    if not report["dry_run"]:
        print(f"zone {zone} is retired")
    elif report["was_live"]:
        print(f"dry run: nothing was changed. Zone {zone} is live: stop its gateways first, or use --force")
    else:
        print("dry run: nothing was changed")


def _print_servers(report: Report) -> None:
    zone = report["zone"]
    servers = report["servers"]
    exempt = sum(server["state"] in EXEMPT and not server["restorable"] for server in servers)
    servers = [server for server in servers if server["state"] not in EXEMPT or server["restorable"]]
    without_backup = sum(not (server["newest"] or server["copy"]) for server in servers)
    restorable = [server for server in servers if server["restorable"]]
    oldest = f", the oldest from {age(max(server['age_s'] or 0 for server in restorable))} ago" if restorable else ""
    if problematic := [server for server in servers if server["notes"] or not is_current(server)]:
        print("These servers are not recoverable, or not from their newest backup, or have a note:")
        print_table(servers_table(sorted(problematic, key=lambda server: server["restorable"])[:_SERVERS_SHOWN_MAX]))
    if servers:
        print(
            f"`raftreg server list --zone {zone}` lists all servers; `raftreg server show ID` shows a recovery point."
        )
    print(f"servers of {zone} that can be restored in another zone: {len(restorable)}{oldest}")
    print(
        f"servers of {zone} that have backups but can't be restored: {len(servers) - len(restorable) - without_backup}"
    )
    if without_backup:
        print(f"servers of {zone} without a usable backup: {without_backup}")
    if exempt:
        print(f"deleted or excluded servers of {zone} that won't be restored: {exempt}")
    if report["exposed"]:
        print(f"servers of other zones that lose their only copy: {report['exposed']}")
