"""`raftreg id`: allocates unique, increasing IDs for use outside the registry."""

from __future__ import annotations

import argparse

from raftreg.cli.connection import Commands, add_command, add_key, add_noun, call_registry, count, print_result

_EXAMPLES = """\
  raftreg id allocate
  raftreg id allocate --count 1000 --json
"""


def add(commands: Commands, summary: str) -> None:
    verbs = add_noun(commands, "id", summary, _EXAMPLES)
    allocate = add_command(
        verbs,
        "allocate",
        "allocate IDs that are higher than all earlier ones",
        _allocate,
        description="Print the first and the last ID. IDs and image numbers share one counter, so no image gets these "
        "IDs.",
    )
    allocate.add_argument(
        "--count", type=count, default=1, metavar="N", help="the number of IDs to allocate, up to 65536; default 1"
    )
    add_key(allocate, default="none")


def _allocate(arguments: argparse.Namespace) -> int:
    first, last = call_registry(arguments, lambda client: client.allocate_ids(arguments.count, key=arguments.key))
    return print_result(arguments, {"first": first, "last": last}, str(first) if first == last else f"{first} {last}")
