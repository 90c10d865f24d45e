"""`raftreg compact`: removes old changes from the changefeed."""

from __future__ import annotations

import argparse

from raftreg.cli.connection import Commands, add_command, call_registry, count, duration_s, print_result
from raftreg.cli.progress import bar

_EXAMPLES = """\
  raftreg compact --age 7d
  raftreg compact --floor 1200000
"""


def add(commands: Commands, summary: str) -> None:
    parser = add_command(
        commands,
        "compact",
        summary,
        _compact,
        description="The registry does this automatically, by number and age of changes. Images are not affected. "
        "A consumer of the changefeed that has not read the removed changes must read all images again.",
        examples=_EXAMPLES,
    )
    which = parser.add_mutually_exclusive_group(required=True)
    which.add_argument("--floor", type=count, metavar="REVISION", help="the lowest revision to keep")
    which.add_argument(
        "--age", type=duration_s, metavar="AGE", help="keep changes newer than this: seconds, or 90m, 12h, 7d"
    )


def _compact(arguments: argparse.Namespace) -> int:
    with bar("removing changes") as progress:
        floor = call_registry(
            arguments, lambda client: client.compact(floor=arguments.floor, age_s=arguments.age, progress=progress)
        )
    return print_result(arguments, {"floor": floor}, f"the changefeed starts at revision {floor}")
