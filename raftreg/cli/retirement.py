"""`raftreg zone retire`: shows what a zone's retirement loses, and after a confirmation retires it permanently."""

from __future__ import annotations

import argparse
import sys
from typing import NamedTuple

from raftreg import errors
from raftreg.cli import unregistered
from raftreg.cli.connection import AT_RISK, DONE, Commands, add_command, call_registry, print_result
from raftreg.cli.progress import bar
from raftreg.cli.retirement_report import (
    LOST_SHOWN_MAX,
    Report,
    describe,
    describe_unknown_writes,
    known_losses,
    new_losses,
    read_report,
)
from raftreg.client.client import Client
from raftreg.service.command_line.confirmation import confirm, declare_irreversible
from raftreg.state.schema import Zone

_DESCRIPTION = """\
Retire a zone permanently. This can't be undone: the zone can never return, and its name can't be used again.

The command first reports which images have no copy in another zone, which servers are recoverable, and which
replication rules end. Then it needs a confirmation or --yes, unless the zone never had a gateway and nothing is lost.
A silent zone may only be partitioned, and hold acknowledged writes that no report can show.

The registry refuses the zone's gateways from then on. Its images get a new home zone, its copies are removed from all
images, and the rules that end are deleted. A zone that has cached or prefetched an image without another copy makes
that a copy automatically. If the command is interrupted, run it again: it continues without a question.

After a restore of the registry, other zones may hold images of this zone that the registry has lost. They register
these images again once the zone is retired. If the registry has lost the zone too, run `raftreg zone add` first.
"""


class _Preview(NamedTuple):
    """What is known before a retirement. `unknown_writes` is the warning of writes that the `report` can't show."""

    zone: Zone
    report: Report
    unknown_writes: str | None

    @property
    def loses_anything(self) -> bool:
        return bool(self.unknown_writes or known_losses(self.report) or self.report["exposed"])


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
    declare_irreversible(retire)


def _retire(arguments: argparse.Namespace) -> int:
    if arguments.dry_run:
        return _dry_run(arguments)
    accepted = _get_consent(arguments)
    report = call_registry(arguments, lambda client: _carry_out(client, arguments, accepted))
    parts = list(describe(report))
    if accepted and accepted.loses_anything and sys.stdout.isatty():  # the tables are on the screen already
        parts = [part for part in parts if isinstance(part, str)]
    late = [f"also lost, after the first report: {loss}" for loss in report["unannounced"][:LOST_SHOWN_MAX]]
    print_result(arguments, report, *parts, *late, f"zone {report['zone']} is retired")
    return AT_RISK if late and not arguments.yes else DONE


def _dry_run(arguments: argparse.Namespace) -> int:
    zone, report, unknown_writes = call_registry(arguments, lambda client: _preview(client, arguments))
    outcome = "dry run: nothing was changed"
    if zone["live"]:
        outcome += f". Zone {zone['zone']} is live: stop its gateways first, or use --force"
    return print_result(arguments, report, *describe(report), unknown_writes, outcome)


async def _preview(client: Client, arguments: argparse.Namespace) -> _Preview:
    zone = await client.zone(arguments.zone)
    not_registered = await unregistered.counts(client, arguments.zone) or {}
    report, _ = await read_report(client, zone, arguments.new_home, not_registered)
    return _Preview(zone, report, None if "retired" in zone else await describe_unknown_writes(client, zone))


async def _preview_if_due(client: Client, arguments: argparse.Namespace) -> _Preview | None:
    """Preview a retirement that is about to begin, or return None if it has begun. Raises ZoneLive without --force."""
    zone = await client.zone(arguments.zone)
    if "retired" in zone:
        return None
    if zone["live"] and not arguments.force:
        raise errors.ZoneLive(
            f"zone {arguments.zone} is live; stop its gateways and wait until its lease has lapsed, or use --force"
        )
    return await _preview(client, arguments)


def _get_consent(arguments: argparse.Namespace) -> _Preview | None:
    """Show what the retirement loses, and return that once the user has accepted it; None if it has begun already.

    A question may stay open for hours. So the report is read again after the answer, and if more would be lost now, or
    the zone was back meanwhile, the user is asked again.
    """
    shown = call_registry(arguments, lambda client: _preview_if_due(client, arguments))
    notice = None
    while shown is not None and shown.loses_anything:
        confirm(arguments, notice, *describe(shown.report), shown.unknown_writes, answer=arguments.zone)
        if arguments.yes:
            break
        latest = call_registry(arguments, lambda client: _preview_if_due(client, arguments))
        if latest and latest.zone["since"] == shown.zone["since"] and not new_losses(shown.report, latest.report):
            break
        notice = f"Zone {arguments.zone} has changed since that report, and is not retired yet. This is the new report:"
        shown = latest
    return shown


async def _carry_out(client: Client, arguments: argparse.Namespace, accepted: _Preview | None) -> Report:
    """Begin or continue the retirement, delete the rules that end with it, and return the final report."""
    name = arguments.zone
    new_home = arguments.new_home
    zone = await client.zone(name)
    if "retired" not in zone:
        # Retire first, so that the zone can't add images that the final report would miss.
        zone = await client.retire_zone(name, new_home, force=arguments.force)
    with bar("other zones register the images that they hold"):
        not_registered = await unregistered.wait_for_registration(client, name)
    report, pages = await read_report(client, zone, new_home, not_registered)
    report["dry_run"] = False
    if accepted:
        report["was_live"] = accepted.zone["live"]
        report["unannounced"] = new_losses(accepted.report, report)
        report["exposed"] = max(report["exposed"], accepted.report["exposed"])  # the registry has begun to recount them
    with bar(f"retiring zone {name}") as progress:
        steps = 0
        while zone["retired"]["next_number"] is not None:
            zone = await client.retire_zone(name, new_home)
            steps += 1
            progress(steps, pages)
    # The rules go last: while they cover an image, it records the retired zone as its origin.
    for rule_name, sums in (await client.rules())["rules"].items():
        if sums["rule"] == report["ended_rules"].get(rule_name):
            await client.set_rule(rule_name, None)
    return report
