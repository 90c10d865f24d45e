"""`raftreg zone retire`: ends a zone for good."""

from __future__ import annotations

import argparse
from typing import TypedDict

from raftreg.cli.connection import DONE, Commands, add_command, ask, print_json, rows_table
from raftreg.cli.progress import bar
from raftreg.client.client import Client
from raftreg.service.printing import print_table
from raftreg.state.schema import LostImage

# A longer table takes minutes to print. --json has all images.
LOST_SHOWN_MAX = 1000
_LOST_COLUMNS = ("number", "uuid", "name", "owner", "size")
_DESCRIPTION = """\
End a zone for good. This can't be undone, and the zone's name can't be used again: try --dry-run first.

The registry refuses the zone's gateways from now on. Its images get the new home, and its copies are removed from all
images. Images without a copy in another zone are listed and stay without data; a cache is not a copy. If the command is
interrupted, run it again. It needs feature level 2 (`raftreg level raise`).
"""


class Report(TypedDict):
    """The output. The counts are those of this run; `lost` also has the images of earlier, interrupted runs."""

    zone: str
    new_home: str
    dry_run: bool
    was_live: bool
    rehomed: int
    copies_removed: int
    lost: list[LostImage]


def add(verbs: Commands) -> None:
    retire = add_command(
        verbs, "retire", "end a zone for good, and give its images a new home", _retire, description=_DESCRIPTION
    )
    retire.add_argument("zone", metavar="ZONE")
    retire.add_argument("--new-home", required=True, metavar="ZONE", help="the home of its images from now on")
    retire.add_argument("--dry-run", action="store_true", help="only print the report, also for a live zone")
    retire.add_argument("--force", action="store_true", help="even if the zone is live")


def _retire(arguments: argparse.Namespace) -> int:
    report = ask(arguments, lambda client: _run(client, arguments))
    if arguments.json:
        print_json(report)
    else:
        _print(report)
    return DONE


async def _run(client: Client, arguments: argparse.Namespace) -> Report:
    name, new_home = arguments.zone, arguments.new_home
    zone = await client.zone(name)
    report: Report = {
        "zone": name, "new_home": new_home, "dry_run": arguments.dry_run, "was_live": zone["live"], "rehomed": 0,
        "copies_removed": 0, "lost": [],
    }  # fmt: skip
    if not arguments.dry_run and "retired" not in zone:
        # Before the report, so that the zone can't add images that it lacks.
        zone = await client.retire_zone(name, new_home, force=arguments.force)
    parts = await _fill(client, report)
    if not arguments.dry_run:
        with bar(f"retiring zone {name}") as progress:
            steps = 0
            while zone["retired"]["next_number"] is not None:
                zone = await client.retire_zone(name, new_home)
                steps += 1
                progress(steps, parts)
    return report


async def _fill(client: Client, report: Report) -> int:
    """Add all parts of the registry's report; return how many there were."""
    first: int | None = 1
    parts = 0
    with bar("reading the images"):
        while first is not None:
            part = await client.retirement_report(report["zone"], report["new_home"], first)
            report["rehomed"] += part["rehomed"]
            report["copies_removed"] += part["copies_removed"]
            report["lost"] += part["lost"]
            first, parts = part["next"], parts + 1
    return parts


def _print(report: Report) -> None:
    zone, lost = report["zone"], report["lost"]
    print(f"images with the new home {report['new_home']}: {report['rehomed']}")
    print(f"copies in {zone} that are removed from images: {report['copies_removed']}")
    print(f"images without a copy in another zone: {len(lost)}")
    if lost:
        print_table(rows_table(_LOST_COLUMNS, lost[:LOST_SHOWN_MAX]))
        if len(lost) > LOST_SHOWN_MAX:
            print(f"and {len(lost) - LOST_SHOWN_MAX} more: use --json, or `raftreg image lost`")
        print(f"They are not deleted. If the disks of {zone} still work, `zonegw queue export` there saves their data.")
    if not report["dry_run"]:
        print(f"zone {zone} is retired")
    elif report["was_live"]:
        print(f"dry run: nothing was changed. Zone {zone} is live: stop its gateways first, or use --force")
    else:
        print("dry run: nothing was changed")
