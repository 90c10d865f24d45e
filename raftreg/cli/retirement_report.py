"""The report of `raftreg zone retire`: what a retirement does to images, servers and rules, and what it loses."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import TypedDict

from raftreg import errors
from raftreg.cli import rule_words, unregistered
from raftreg.cli.connection import format_time, rows_table
from raftreg.cli.progress import bar
from raftreg.cli.server import age, collect, is_current, servers_table
from raftreg.client.client import Client
from raftreg.service.printing import PlainTable
from raftreg.state.schema import LostImage, Rule, ServerReport, Zone
from raftreg.state.servers.verdicts import EXEMPT

# A longer table takes minutes to print. --json has all images.
LOST_SHOWN_MAX = 1000
_SERVERS_SHOWN_MAX = 20
_HOLDERS_SHOWN_MAX = 10
_LOST_COLUMNS = ("number", "uuid", "name", "owner", "size")

Part = PlainTable | str


class Report(TypedDict):
    """The result of `raftreg zone retire`, as --json prints it.

    - The counts cover only this run; `lost` also has the images of earlier, interrupted runs.
    - `servers`: the zone's servers.
    - `exposed`: the number of other zones' servers whose recovery point was replicated only to this zone.
    - `rules`: the effect on each affected replication rule, by name.
    - `ended_rules`: the rules that the retirement deletes, by name.
    - `listed`: whether any image names this zone in its `listed_in`.
    - `unregistered`: by zone, the number of images that it holds and the registry lacks; None if not known yet.
    - `held_by`: by UUID of a `lost` base image, the first other zones that report holding it.
    - `unreachable`: the zones in `held_by` that are unreachable, and are counted by their last report.
    - `unannounced`: the losses that arose between the report before the retirement and the retirement itself.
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
    ended_rules: dict[str, Rule]
    listed: bool
    unregistered: dict[str, int | None]
    held_by: dict[str, list[str]]
    unreachable: list[str]
    unannounced: list[str]


async def read_report(
    client: Client, zone: Zone, new_home: str, not_registered: unregistered.Counts
) -> tuple[Report, int]:
    """Read what retiring `zone` does, or has left to do. Return that, and the most steps that the retirement takes.

    Raises the refusals of the retirement, except ZoneLive.
    """
    name = zone["zone"]
    report: Report = {
        "zone": name,
        "new_home": new_home,
        "dry_run": True,
        "was_live": zone["live"],
        "rehomed": 0,
        "copies_removed": 0,
        "lost": [],
        "servers": [],
        "exposed": (await client.servers(only_in=name, limit=1))["sums"]["servers"],
        "rules": {},
        "ended_rules": {},
        "listed": bool((await client.list_images(listed_in=name, limit=1))["images"]),
        "unregistered": not_registered,
        "held_by": {},
        "unreachable": [],
        "unannounced": [],
    }
    pages = await _add_image_effects(client, report)
    zones = await client.zones()
    report["held_by"] = await _holders(client, report)
    holders = {holder for names in report["held_by"].values() for holder in names}
    report["unreachable"] = [other for other in sorted(holders) if not zones[other]["live"]]
    with bar("reading the servers"):
        report["servers"] = (await collect(client, None, zones=[name]))["servers"]
    successors = _successors(zones, name, new_home)
    for rule_name, sums in (await client.rules())["rules"].items():
        rule = sums["rule"]
        if ending := _ending(rule, name, successors):
            report["rules"][rule_name] = ending
            report["ended_rules"][rule_name] = rule
        elif effect := _effect(rule, name, new_home):
            report["rules"][rule_name] = effect
    return report, pages


async def _add_image_effects(client: Client, report: Report) -> int:
    """Add all pages of the registry's retirement preview to `report`, and return the number of pages."""
    pages = 0
    first: int | None = 1
    with bar("reading the images"):
        while first is not None:
            part = await client.retirement_report(report["zone"], report["new_home"], first)
            report["rehomed"] += part["rehomed"]
            report["copies_removed"] += part["copies_removed"]
            report["lost"] += part["lost"]
            first = part["next"]
            pages += 1
    return pages


async def _holders(client: Client, report: Report) -> dict[str, list[str]]:
    lost = {image["uuid"] for image in report["lost"]}
    holders = {}
    for image in (await client.distribution(names=_HOLDERS_SHOWN_MAX))["images"]:
        others = [zone for zone in image["held"]["names"] if zone != report["zone"]]
        if image["uuid"] in lost and others:
            holders[image["uuid"]] = others
    return holders


# Rules.


def _successors(zones: Mapping[str, Zone], retiring: str, new_home: str) -> dict[str, str]:
    """Map each zone to the zone that stands for it after this retirement. A zone that stays stands for itself."""
    new_homes = {name: zone["retired"]["new_home"] for name, zone in zones.items() if "retired" in zone}
    new_homes[retiring] = new_home
    successors = {}
    for name in zones:
        successor = name
        while successor in new_homes:
            successor = new_homes[successor]
        successors[name] = successor
    return successors


def _ending(rule: Rule, zone: str, successors: Mapping[str, str]) -> str | None:
    """Describe why a rule that names `zone` can copy no new image once that is retired; None if it can."""
    targets = rule.get("to_zones", ())
    if zone not in (*rule.get("from_zones", ()), *targets):
        return None
    sources = {name for name in rule.get("from_zones", successors) if successors.get(name, name) == name}
    if not sources:
        return f"ends: it covers no new backup, also not of the servers that you restore in {successors[zone]}"
    if targets and len(sources | {successors.get(name, name) for name in targets}) == 1:
        return f"ends: it has no other zone left to which it can copy the images of {min(sources)}"
    return None


def _effect(rule: Rule, zone: str, new_home: str) -> str | None:
    """Describe how retiring `zone` affects the --from or --to of a rule that stays; None if it affects neither."""
    sources = rule.get("from_zones")
    targets = rule.get("to_zones", ())
    if zone in targets and (sources is None or new_home in sources):
        return (
            f"copies to {new_home} instead, which doesn't protect that zone's own servers: their copies count as "
            "missing until you set the rule again with another --to"
        )
    if sources and zone in sources and new_home not in sources:
        return f"won't cover the servers that you restore in {new_home}"
    if zone in targets:
        return f"copies to {new_home} instead"
    if targets == [new_home] and sources is None:
        return f"won't cover the servers that you restore in {new_home}, since it copies to that zone"
    return None


# Losses.


def known_losses(report: Report) -> set[str]:
    """Return a phrase for each image, and each server of the zone, that the registry knows to be lost with it."""
    images = {f"the data of image {image['uuid']}" for image in report["lost"]}
    unrecoverable = (server for server in report["servers"] if not (server["restorable"] or server["state"] in EXEMPT))
    return images | {f"server {server['server']!r}, which can't be restored" for server in unrecoverable}


def new_losses(before: Report, after: Report) -> list[str]:
    """Return a phrase for each loss that the report `after` has, and `before` lacks."""
    losses = sorted(known_losses(after) - known_losses(before))
    if (more := after["exposed"] - before["exposed"]) > 0:
        losses.append(f"the only copy of further servers of other zones: {more}")
    return losses


async def describe_unknown_writes(client: Client, zone: Zone) -> str | None:
    """Warn that the zone may hold writes which the registry has not seen; None if it never had a gateway.

    A stopped zone looks like a partitioned one. After a restore, the registry may have lost the zone's gateways too.
    """
    name = zone["zone"]
    activity = None
    with suppress(errors.Unavailable):
        activity = (await client.request("GET", "overview"))["activity"]
    if not (zone["gateways"] or zone["live"] or activity is None or activity["epoch"] > 1):
        return None
    if zone["live"]:
        warning = f"Zone {name} is live, and accepts writes until it is retired."
    else:
        warning = (
            f"Zone {name} has been silent since {format_time(zone['since'])}. If it is only partitioned, it still "
            "accepts writes."
        )
    last = next((row["report"] for row in (activity["zones"] if activity else ()) if row["zone"] == name), None)
    if last:
        warning += f" It last reported {last['queue_depth']} pending and {last['parked']} parked writes."
    return (
        f"{warning} Writes that the registry has not seen are not in this report. They are lost, unless you export "
        "them from the zone's disks. A retired zone stops serving its tenants, and can never return."
    )


# Text.


def describe(report: Report) -> Iterator[Part]:
    """Yield the lines and tables of the report, for people."""
    zone = report["zone"]
    yield f"images with the new home {report['new_home']}: {report['rehomed']}"
    yield f"copies in {zone} that are removed from images: {report['copies_removed']}"
    yield from _describe_lost(report)
    if report["listed"]:
        yield (
            "Other zones list the backups that they hold. To list this zone's other images there too, run "
            f"`raftreg image globalize --zone {zone}`."
        )
    yield from _describe_servers(report)
    yield from unregistered.notes(report["unregistered"])
    for name, effect in report["rules"].items():
        yield f"rule {name} {effect}"
        if rule := report["ended_rules"].get(name):
            yield f"The retirement deletes rule {name}; its copies stay. Its options: {rule_words.as_options(rule)}"


def _describe_lost(report: Report) -> Iterator[Part]:
    lost = report["lost"]
    yield f"images without a copy in another zone: {len(lost)}"
    if not lost:
        return
    yield rows_table(_LOST_COLUMNS, lost[:LOST_SHOWN_MAX])
    if len(lost) > LOST_SHOWN_MAX:
        yield f"and {len(lost) - LOST_SHOWN_MAX} more: use --json, or `raftreg image lost`"
    yield (
        f"These images are not deleted. If the disks of {report['zone']} still work, `zonegw queue export` there saves "
        "their data."
    )
    yield (
        "A zone that has cached or prefetched such an image makes that a copy after the retirement. "
        "`raftreg image lost` then shows what is left."
    )
    for uuid, zones in report["held_by"].items():
        yield f"zones that report holding {uuid} include {', '.join(zones)}"
    if report["unreachable"]:
        yield f"Unreachable, and counted as they last reported: {', '.join(report['unreachable'])}."


def _describe_servers(report: Report) -> Iterator[Part]:
    zone = report["zone"]
    servers = report["servers"]
    exempt = sum(server["state"] in EXEMPT and not server["restorable"] for server in servers)
    servers = [server for server in servers if server["state"] not in EXEMPT or server["restorable"]]
    without_backup = sum(not (server["newest"] or server["copy"]) for server in servers)
    restorable = [server for server in servers if server["restorable"]]
    oldest = f", the oldest from {age(max(server['age_s'] or 0 for server in restorable))} ago" if restorable else ""
    if problematic := [server for server in servers if server["notes"] or not is_current(server)]:
        table = servers_table(sorted(problematic, key=lambda server: server["restorable"])[:_SERVERS_SHOWN_MAX])
        table.title = "These servers are not recoverable, or not from their newest backup, or have a note:"
        yield table
    if servers:
        yield f"`raftreg server list --zone {zone}` lists all servers; `raftreg server show ID` shows a recovery point."
    unrestorable = len(servers) - len(restorable) - without_backup
    yield f"servers of {zone} that can be restored in another zone: {len(restorable)}{oldest}"
    yield f"servers of {zone} that have backups but can't be restored: {unrestorable}"
    if without_backup:
        yield f"servers of {zone} without a usable backup: {without_backup}"
    if exempt:
        yield f"deleted or excluded servers of {zone} that won't be restored: {exempt}"
    if report["exposed"]:
        yield f"servers of other zones that lose their only copy: {report['exposed']}"
